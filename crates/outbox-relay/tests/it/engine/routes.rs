//! Several routes in one relay: event matching and isolation between destinations.

use std::collections::BTreeSet;
use std::sync::Arc;

use outbox_core::{ErrorKind, NewEvent, Payload, PublishError, Publisher, StoreErrorKind};
use outbox_fixtures::tier::{is_full, workload};
use outbox_relay::{Filter, Relay, RelayHealth, RouteConfig, RunError};
use outbox_testkit::memory::{Call, Delivered, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::engine::fixture::{MILLI, SECOND, elapse};

fn of(aggregate_type: &str, aggregate_id: impl ToString, event_type: &str) -> NewEvent {
    NewEvent::new(aggregate_type, aggregate_id.to_string(), event_type, Payload::raw_json("{}"))
}

fn config(name: &str, aggregate_types: &[&str]) -> RouteConfig {
    let filter = Filter::default().aggregate_types(aggregate_types.iter().copied()).expect("patterns");
    let mut config = RouteConfig::new(name).with_filter(filter);
    config.full_sweep_interval = 24 * 3600 * SECOND;
    config
}

fn to(publisher: &Arc<MemoryPublisher>) -> Arc<dyn Publisher> {
    Arc::<MemoryPublisher>::clone(publisher)
}

struct Running {
    health: RelayHealth,
    shutdown: CancellationToken,
    task: JoinHandle<Result<(), RunError>>,
}

fn run(store: &MemoryStore, routes: Vec<(RouteConfig, Arc<dyn Publisher>)>) -> Running {
    let mut relay = Relay::builder(Arc::new(store.clone()));
    for (config, publisher) in routes {
        relay = relay.publish(config, publisher);
    }
    let relay = relay.build().expect("valid configs");
    let (health, shutdown) = (relay.health(), CancellationToken::new());
    Running { health, shutdown: shutdown.clone(), task: tokio::spawn(relay.run(shutdown.cancelled_owned())) }
}

impl Running {
    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.expect("run does not panic").expect("the run succeeds");
    }
}

fn assert_all_of(publisher: &MemoryPublisher, aggregate_type: &str, events: usize) {
    publisher.view(|view| {
        let kinds: BTreeSet<_> = view.delivered().iter().map(|event| event.aggregate_type.as_str()).collect();
        assert_eq!(kinds, BTreeSet::from([aggregate_type]));
        assert_eq!((view.delivered().len(), view.copies(), view.inversions().len()), (events, 0, 0));
    });
}

#[tokio::test(start_paused = true)]
async fn each_event_goes_to_its_route() {
    let store = MemoryStore::new();
    let (carts, rest) = (Arc::new(MemoryPublisher::new()), Arc::new(MemoryPublisher::new()));
    for number in 0..400 {
        store.insert(&of(["cart", "order"][number % 2], number % 7, "changed"));
    }
    let running = run(&store, vec![(config("carts", &["cart"]), to(&carts)), (config("rest", &[]), to(&rest))]);
    store.wait_until(|view| view.pending() == 0).await;
    assert_all_of(&carts, "cart", 200);
    assert_all_of(&rest, "order", 200);
    assert_eq!(running.health.unrouted(), None);
    running.stop().await;
    assert_eq!((store.view(|view| view.owner("carts")), store.view(|view| view.owner("rest"))), (None, None));
}

/// Three destinations are unavailable, throttled and misconfigured for an hour. The fourth keeps its speed, and memory
/// use stays bounded.
#[tokio::test(start_paused = true)]
async fn failing_routes_do_not_slow_a_healthy_route() {
    let store = MemoryStore::new();
    let refusing = |kind: ErrorKind| {
        Arc::new(MemoryPublisher::new().with_script(move |event, _| {
            let error = PublishError::new(kind, "no");
            Scripted::Fail(if kind == ErrorKind::Misconfigured {
                error.with_topic(&event.aggregate_type)
            } else {
                error
            })
        }))
    };
    let kinds = [("down", ErrorKind::Unavailable), ("slow", ErrorKind::Throttled), ("lost", ErrorKind::Misconfigured)];
    let healthy = Arc::new(MemoryPublisher::new());
    let mut routes: Vec<(RouteConfig, Arc<dyn Publisher>)> = Vec::new();
    for (name, kind) in kinds {
        let mut config = config(name, &[name]);
        (config.queue_events, config.window, config.batch_size) = (100, 50, 50);
        routes.push((config, refusing(kind)));
    }
    routes.push((config("well", &["well"]), to(&healthy)));
    for number in 0..4_000 {
        store.insert(&of(["down", "slow", "lost", "well"][number % 4], number % 600, "changed"));
    }
    let running = run(&store, routes);
    let begun = Instant::now();
    healthy.wait_for(1_000).await;
    assert!(begun.elapsed() < SECOND, "the healthy route took {:?}", begun.elapsed());
    let parts = workload(1, 2, 6);
    for part in 1..=parts {
        // Even the 30 s of the test's short form are enough for the failing routes' backoff to reach its 2 s maximum.
        elapse(SECOND * if is_full() { 600 } else { 30 }).await;
        let (inserted, before) = (Instant::now(), 1_000 + (part - 1) * 100);
        for number in 0..400 {
            store.insert(&of(["down", "slow", "lost", "well"][number % 4], number % 600, "changed"));
        }
        healthy.wait_for(before + 100).await;
        assert!(inserted.elapsed() < 200 * MILLI, "in part {part} it took {:?}", inserted.elapsed());
        for route in &running.health.routes()[..3] {
            let gauges = route.gauges();
            let held = gauges.in_flight + gauges.waiting;
            assert!(held <= 151, "{} holds {held} events", route.name());
            assert!(gauges.spilled_aggregates <= 600, "{}", route.name());
            assert!(route.status().not_ready().is_some(), "{} is failing but reports ready", route.name());
        }
        assert_eq!(running.health.routes()[3].status().not_ready(), None);
    }
    assert_all_of(&healthy, "well", 1_000 + parts * 100);
    // Acknowledged events are deleted in groups.
    elapse(SECOND).await;
    let pending = 3_000 + parts * 300;
    store.view(|view| assert_eq!((view.retries().len(), view.dead_letters().len(), view.pending()), (0, 0, pending)));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn hanging_publisher_does_not_block_other_routes() {
    let store = MemoryStore::new();
    let hold = Hold::new();
    let held = hold.clone();
    let hanging = Arc::new(MemoryPublisher::new().with_script(move |_, _| Scripted::hold(&held, Scripted::Confirm)));
    let healthy = Arc::new(MemoryPublisher::new());
    let running = run(&store, vec![(config("hangs", &["a"]), hanging), (config("well", &[]), to(&healthy))]);
    for number in 0..2_000 {
        store.insert(&of(["a", "b"][number % 2], number, "changed"));
    }
    healthy.wait_for(1_000).await;
    assert!(running.health.routes()[0].gauges().in_flight > 0);
    hold.release();
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unrouted_event_is_kept_and_reported() {
    let store = MemoryStore::new();
    let orders = Arc::new(MemoryPublisher::new());
    let running = run(&store, vec![(config("orders", &["order"]), to(&orders))]);
    let first = store.insert(&of("stock", 1, "counted"));
    let second = store.insert(&of("stock", 2, "counted"));
    for number in 0..50 {
        store.insert(&of("order", number, "changed"));
    }
    orders.wait_for(50).await;
    elapse(20 * SECOND).await;
    let reported = || running.health.unrouted().map(|event| (event.id, event.event_id, event.event_type));
    let counted = "counted".to_owned();
    assert_eq!(reported(), Some((first.id, first.event_id, counted.clone())));
    assert_eq!(running.health.routes()[0].status().not_ready(), None, "unrouted events do not affect readiness");
    let (reads, lanes) = (store.calls(Call::Read), store.calls(Call::OpenLane));
    elapse(100 * SECOND).await;
    let polls = 100_000 / 45;
    assert!(store.calls(Call::Read) - reads < polls + 30, "the scan for unrouted events is infrequent");
    assert_eq!(store.calls(Call::OpenLane), lanes);
    // Deleting the reported event reveals the next one, until none is left.
    store.delete_event(first.id);
    elapse(20 * SECOND).await;
    assert_eq!(reported(), Some((second.id, second.event_id, counted)));
    store.delete_event(second.id);
    elapse(20 * SECOND).await;
    assert_eq!(reported(), None);
    let late = store.insert(&of("stock", 3, "counted"));
    elapse(20 * SECOND).await;
    assert_eq!(reported().map(|(id, ..)| id), Some(late.id));
    assert_eq!(store.view(|view| view.ids()), [late.id], "never dropped");
    running.stop().await;
}

/// The scan continues after an outage and starts over after a database restart.
#[tokio::test(start_paused = true)]
async fn scan_for_unrouted_events_survives_database_outage_and_restart() {
    let store = MemoryStore::new();
    let orders = Arc::new(MemoryPublisher::new());
    let running = run(&store, vec![(config("orders", &["order"]), orders)]);
    let first = store.insert(&of("stock", 1, "counted"));
    elapse(20 * SECOND).await;
    store.set_down(StoreErrorKind::Unavailable);
    elapse(5 * SECOND).await;
    store.set_up();
    elapse(30 * SECOND).await;
    assert_eq!(running.health.unrouted().map(|event| event.id), Some(first.id));
    store.restart();
    elapse(30 * SECOND).await;
    assert_eq!(running.health.unrouted().map(|event| event.id), Some(first.id));
    running.stop().await;
}

/// In a rolling update that changes the routes, the new relay is ready but on standby until the last old relay stops.
/// No event is duplicated or left behind.
#[tokio::test(start_paused = true)]
async fn relay_with_changed_routes_waits_for_old_relays_to_stop() {
    let store = MemoryStore::new();
    let old: [_; 2] = std::array::from_fn(|_| Arc::new(MemoryPublisher::new()));
    let new: [_; 2] = std::array::from_fn(|_| Arc::new(MemoryPublisher::new()));
    let relay = |store: &MemoryStore, first: &[&str], publishers: &[Arc<MemoryPublisher>; 2]| {
        let [first_to, second_to] = publishers.clone();
        run(store, vec![(config("first", first), first_to), (config("rest", &[]), second_to)])
    };
    let before = relay(&store, &["cart"], &old);
    let wave =
        |from: usize| (from..from + 300).map(|n| store.insert(&of(["cart", "order", "bag"][n % 3], n % 40, "changed")));
    assert_eq!(wave(0).count(), 300);
    store.wait_until(|view| view.pending() == 0).await;
    let after = relay(&store.another_relay(), &["cart", "bag"], &new);
    elapse(30 * SECOND).await;
    for route in after.health.routes() {
        let status = route.status();
        assert!(!status.owner && status.not_ready().is_none(), "{status:?}");
        let difference = status.standby.expect("the standby reason is reported");
        assert_eq!(
            difference,
            r#"`first` matches aggregate_type = ["cart", "bag"] instead of aggregate_type = ["cart"]"#
        );
    }
    assert_eq!(wave(300).count(), 300);
    store.wait_until(|view| view.pending() == 0).await;
    assert_eq!(new.iter().map(|publisher| publisher.view(|view| view.delivered().len())).sum::<usize>(), 0);
    before.stop().await;
    assert_eq!(wave(600).count(), 300);
    store.wait_until(|view| view.pending() == 0).await;
    assert!(after.health.routes().iter().all(|route| route.status().owner && route.status().standby.is_none()));
    let all = |publishers: &[Arc<MemoryPublisher>; 2]| {
        let counts = publishers.iter().map(|publisher| publisher.view(|view| (view.delivered().len(), view.copies())));
        counts.collect::<Vec<_>>()
    };
    assert_eq!((all(&old), all(&new)), (vec![(200, 0), (400, 0)], vec![(200, 0), (100, 0)]));
    let is_bag = |event: &Delivered| event.aggregate_type == "bag";
    assert_eq!(new[0].view(|view| view.delivered().iter().filter(|event| is_bag(event)).count()), 100);
    after.stop().await;
}

/// One task moves due scheduled events to the outbox every two seconds, and each event then goes to its own route.
#[tokio::test(start_paused = true)]
async fn scheduled_events_go_to_their_routes_when_they_are_due() {
    let store = MemoryStore::new();
    let (carts, rest) = (Arc::new(MemoryPublisher::new()), Arc::new(MemoryPublisher::new()));
    for number in 0..50 {
        store.schedule(&of(["cart", "order"][number % 2], number % 3, "expired"), 100 * SECOND);
    }
    let running = run(&store, vec![(config("carts", &["cart"]), to(&carts)), (config("rest", &[]), to(&rest))]);
    elapse(99 * SECOND).await;
    assert!((48..=50).contains(&store.calls(Call::Promote)), "{} promotion calls", store.calls(Call::Promote));
    assert_eq!(store.view(|view| (view.scheduled(), view.settled())), (50, 0));
    elapse(4 * SECOND).await;
    assert_all_of(&carts, "cart", 25);
    assert_all_of(&rest, "order", 25);

    // A failing promotion, caused by a missing privilege for example, does not delay ordinary events.
    (0..10).for_each(|_| store.script(Call::Promote, Fault::Refuse(StoreErrorKind::Unprepared)));
    let refused = store.calls(Call::Promote);
    store.schedule(&of("cart", 1, "expired"), SECOND);
    store.insert(&of("cart", 1, "changed"));
    carts.wait_for(26).await;
    elapse(40 * SECOND).await;
    assert_eq!(store.view(|view| view.scheduled()), 1);
    assert!(store.calls(Call::Promote) - refused <= 9, "failed promotions back off");
    carts.wait_for(27).await;
    running.stop().await;
}

/// Moving due scheduled events to the outbox can be slow because of a large batch, a slow database or a paused process.
/// The next `promote` call must still run on time.
#[tokio::test(start_paused = true)]
async fn slow_promotion_does_not_delay_the_next_one() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    let running = run(&store, vec![(config("default", &[]), to(&publisher))]);
    store.schedule(&of("cart", 1, "expired"), SECOND);
    store.script(Call::Promote, Fault::Delay(4 * SECOND));
    publisher.wait_for(1).await;
    store.schedule(&of("cart", 2, "expired"), SECOND);
    elapse(4 * SECOND).await;
    assert_eq!(publisher.view(|view| view.delivered().len()), 2, "after a slow promotion of one event");
    store.script(Call::Promote, Fault::Delay(20 * SECOND));
    elapse(23 * SECOND).await;
    store.schedule(&of("cart", 3, "expired"), MILLI);
    elapse(6 * SECOND).await;
    assert_eq!(publisher.view(|view| view.delivered().len()), 3, "after a slow, empty promotion");
    running.stop().await;
}

/// A relay must not stay up with a dead route. If one route panics, the others shut down gracefully.
#[tokio::test(start_paused = true)]
async fn panicked_route_stops_the_relay_with_an_error() {
    let store = MemoryStore::new();
    let (first, second) = (Arc::new(MemoryPublisher::new()), Arc::new(MemoryPublisher::new()));
    // The first route makes the first `Acquire` call, so it is the one that panics.
    store.script(Call::Acquire, Fault::Panic);
    let running = run(&store, vec![(config("first", &["a"]), first), (config("second", &[]), to(&second))]);
    let ended = running.task.await.expect("the panic is caught");
    let error = ended.expect_err("a core task died").to_string();
    assert!(error.starts_with("route `first` ended: it panicked"), "{error}");
    assert!(running.health.routes()[1].status().ended && second.view(|view| view.closed()));
    assert!(!running.shutdown.is_cancelled(), "the relay does not cancel the caller's token");
    assert_eq!(store.view(|view| view.owner("second")), None, "the route was released");
}

#[test]
fn builder_reports_errors_of_all_routes_together() {
    let publisher = || Arc::new(MemoryPublisher::new());
    let mut zero = config("a", &["x"]);
    (zero.window, zero.batch_size) = (0, 0);
    let build = |configs: Vec<RouteConfig>| {
        let mut relay = Relay::builder(Arc::new(MemoryStore::new()));
        for config in configs {
            relay = relay.publish(config, publisher());
        }
        relay.build().map(|_| ()).map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    let all = build(vec![zero, config("b", &[]), config("b", &["y"])]).unwrap_err();
    let expected = [
        "route[0].window: must be at least 1, got 0",
        "route[0].batch_size: must be at least 1, got 0",
        "route[2].name: `b` is the name of an earlier route",
        "route[2].match: is unreachable: `b` takes everything that it matches",
    ];
    assert_eq!(all, expected);
    assert_eq!(build(Vec::new()).unwrap_err(), ["route: at least one route is required"]);
}
