//! Events that crash the relay. A crash is simulated by aborting the task, which releases no leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{CallMode, Capabilities, ErrorKind, NewEvent, Payload, PublishError, RequestLimits, StoreErrorKind};
use outbox_relay::{OnDead, Ordering, RouteConfig};
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted, StoreView};
use tokio::sync::watch;

use crate::engine::fixture::{ROUTE, SECOND, assert_no_retries_or_dead_letters, config, elapse, insert, run, settled};

/// A publisher that hangs on this aggregate's events and signals the test, which then kills the relay.
pub(crate) fn crashing_publisher(aggregate: &'static str) -> (Arc<MemoryPublisher>, watch::Receiver<usize>) {
    let (on_crash, deaths) = watch::channel(0);
    let publisher = MemoryPublisher::new().with_script(move |event, _| {
        if event.aggregate_id == aggregate {
            on_crash.send_modify(|count| *count += 1);
            return Scripted::hold(&Hold::new(), Scripted::Confirm);
        }
        Scripted::Confirm
    });
    (Arc::new(publisher), deaths)
}

/// Restarts the relay after each crash, like a supervisor, until `is_over` holds. Returns the number of crashes.
async fn supervise(
    config: &RouteConfig,
    store: &MemoryStore,
    publisher: &Arc<MemoryPublisher>,
    deaths: &mut watch::Receiver<usize>,
    is_over: impl Fn(&StoreView<'_>) -> bool,
) -> usize {
    for crashes in 0..20 {
        let running = run(config.clone(), store, publisher);
        tokio::select! {
            changed = deaths.changed() => changed.expect("the publisher is alive"),
            () = store.wait_until(&is_over) => {
                running.stop().await;
                return crashes;
            }
        }
        running.kill().await;
        // The next relay can take over only after the lease has expired.
        store.end_leases(ROUTE);
        elapse(SECOND).await;
    }
    panic!("20 crashes: {:?}", store.view(|view| view.retries()));
}

pub(crate) fn short_lease() -> RouteConfig {
    let mut config = config();
    config.lease = 3 * SECOND;
    config
}

#[tokio::test(start_paused = true)]
async fn crashing_event_is_dead_lettered_and_others_are_delivered() {
    for ordering in [Ordering::Aggregate, Ordering::None] {
        let store = MemoryStore::new();
        let (publisher, mut deaths) = crashing_publisher("killer");
        insert(&store, ["a", "b", "killer", "c", "a"]);
        let mut config = short_lease().with_on_dead(OnDead::Continue);
        config.ordering = ordering;
        let over = |view: &StoreView<'_>| view.pending() == 0;
        let crashes = supervise(&config, &store, &publisher, &mut deaths, over).await;
        assert!((4..=5).contains(&crashes), "{crashes} crashes");
        store.view(|view| {
            let [dead] = view.dead_letters() else { panic!("{:?}", view.dead_letters()) };
            assert_eq!((dead.envelope.id, dead.attempts, dead.kind.as_str()), (3, 0, "crash"));
            assert!(dead.reason.contains("3 relays in a row"), "{}", dead.reason);
            assert_eq!(view.retries(), [], "no other event has a retry row");
            assert_eq!(view.deaths(ROUTE), 0);
        });
        publisher.view(|view| assert!(view.inversions().is_empty()));
        let mut arrived = publisher.delivered_ids();
        arrived.sort_unstable();
        arrived.dedup();
        assert_eq!(arrived, [1, 2, 4, 5]);
    }
}

// The crashing event is the 300th of its aggregate. A crash leaves earlier events acknowledged but not deleted, more of
// them than the next relay loads at first.
#[tokio::test(start_paused = true)]
async fn event_that_crashes_the_relay_is_dead_lettered_even_behind_hundreds_of_events_of_its_aggregate() {
    const CRASHING_ID: i64 = 300;
    let store = MemoryStore::new();
    let (on_crash, mut deaths) = watch::channel(0);
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| {
        if event.id == CRASHING_ID {
            on_crash.send_modify(|count| *count += 1);
            return Scripted::hold(&Hold::new(), Scripted::Confirm);
        }
        Scripted::Confirm
    }));
    insert(&store, ["a"].repeat(600));
    let over = |view: &StoreView<'_>| view.pending() == 0;
    let crashes = supervise(&short_lease().with_on_dead(OnDead::Continue), &store, &publisher, &mut deaths, over).await;
    assert!(crashes <= 5, "{crashes} crashes");
    store.view(|view| {
        assert_eq!(view.dead_letters().iter().map(|dead| dead.envelope.id).collect::<Vec<_>>(), [CRASHING_ID]);
        assert_eq!((view.retries(), view.deaths(ROUTE)), (Vec::new(), 0));
    });
    publisher.view(|view| assert_eq!(view.inversions(), []));
}

// The suspected event is deferred, so other aggregates are delivered first, even those with higher IDs.
#[tokio::test(start_paused = true)]
async fn other_events_are_delivered_before_the_crashing_event_is_dead_lettered() {
    let store = MemoryStore::new();
    let (publisher, mut deaths) = crashing_publisher("killer");
    insert(&store, ["killer", "killer"]);
    let others = insert(&store, (0..50).map(|n| n % 10));
    let config = short_lease().with_on_dead(OnDead::Continue);
    let only_crashing_events_left = |view: &StoreView<'_>| view.pending() == 2;
    let crashes = supervise(&config, &store, &publisher, &mut deaths, only_crashing_events_left).await;
    assert!(crashes <= 3, "{crashes} crashes before the other events were delivered");
    store.view(|view| {
        assert_eq!(view.retries().iter().map(|row| row.id).collect::<Vec<_>>(), [1], "its successor was never sent");
        assert_eq!(view.dead_letters(), []);
    });
    let mut times = BTreeMap::new();
    publisher.view(|view| {
        assert_eq!(view.inversions(), []);
        others.iter().for_each(|event| *times.entry(view.times(event.event_id)).or_insert(0) += 1);
    });
    assert!(times.keys().all(|times| (1..=4).contains(times)), "{times:?}");
    // The aggregate's second event also crashes the relay, and the two are dead-lettered separately.
    let over = |view: &StoreView<'_>| view.pending() == 0;
    let (publisher, mut deaths) = crashing_publisher("killer");
    supervise(&config, &store, &publisher, &mut deaths, over).await;
    let dead = store.view(|view| view.dead_letters().iter().map(|dead| dead.envelope.id).collect::<Vec<_>>());
    assert_eq!(dead, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn crashing_event_is_blocked_under_the_block_policy() {
    let store = MemoryStore::new();
    let (publisher, mut deaths) = crashing_publisher("killer");
    insert(&store, ["killer", "a", "killer"]);
    let mut config = short_lease();
    config.on_dead = OnDead::Block;
    let blocked = |view: &StoreView<'_>| view.retry(1).is_some_and(|row| row.blocked) && view.pending() == 2;
    let crashes = supervise(&config, &store, &publisher, &mut deaths, blocked).await;
    assert!((4..=5).contains(&crashes), "{crashes} crashes");
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config, &store, &publisher);
    elapse(60 * SECOND).await;
    assert_eq!(publisher.view(|view| view.publishes()), 0, "neither the blocked event nor its successor is sent");
    assert!(store.unblock(1));
    settled(&store).await;
    assert_eq!(publisher.delivered_ids(), [1, 3]);
    running.stop().await;
    assert_no_retries_or_dead_letters(&store);
}

/// Crashes the relay twice without delivering anything, so that the next run starts in crash recovery.
pub(crate) fn crash_twice(config: &RouteConfig, store: &MemoryStore) -> impl Future<Output = ()> {
    let (config, store) = (config.clone(), store.clone());
    async move {
        let publisher =
            Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::hold(&Hold::new(), Scripted::Confirm)));
        for deaths in 1..=2 {
            let running = run(config.clone(), &store, &publisher);
            running.status(|status| status.owner).await;
            running.kill().await;
            store.end_leases(ROUTE);
            assert_eq!(store.view(|view| view.deaths(ROUTE)), deaths - 1, "a crash is counted at the next takeover");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_publish_during_crash_recovery_counts_as_an_attempt_and_not_as_a_crash() {
    let store = MemoryStore::new();
    insert(&store, ["a"]);
    let config = short_lease();
    crash_twice(&config, &store).await;
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, nth| match nth {
        1 => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    }));
    let running = run(config, &store, &publisher);
    store.wait_until(|view| view.retry(1).is_some_and(|row| (row.attempts, row.crashes) == (1, 0))).await;
    settled(&store).await;
    running.stop().await;
    assert_no_retries_or_dead_letters(&store);
}

// Without a marker, an event that crashes the relay only as a probe would never be found.
#[tokio::test(start_paused = true)]
async fn suspect_that_probes_a_paused_topic_has_a_crash_marker() {
    let store = MemoryStore::new();
    insert(&store, ["a"]);
    crash_twice(&short_lease(), &store).await;
    let probe = Hold::new();
    let held = probe.clone();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, nth| match nth {
        1 => Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("order")),
        _ => Scripted::hold(&held, Scripted::Confirm),
    }));

    let running = run(short_lease(), &store, &publisher);
    probe.reached().await;
    assert_eq!(store.view(|view| view.retry(1).map(|row| row.crashes)), Some(1));

    probe.release();
    settled(&store).await;
    running.stop().await;
}

// The relay is shut down during crash recovery, and the broker does not respond within the grace period.
#[tokio::test(start_paused = true)]
async fn shutdown_during_crash_recovery_does_not_raise_the_crash_count_of_the_in_flight_event() {
    let store = MemoryStore::new();
    insert(&store, ["a", "b"]);
    let mut config = short_lease();
    config.shutdown_grace = 2 * SECOND;
    crash_twice(&config, &store).await;
    let hold = Hold::new();
    let held = hold.clone();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| Scripted::hold(&held, Scripted::Confirm)));
    let running = run(config, &store, &publisher);
    hold.reached().await;
    assert_eq!(store.view(|view| view.retries().len()), 1);
    running.stop().await;
    assert_no_retries_or_dead_letters(&store);
    assert_eq!(store.view(|view| view.deaths(ROUTE)), 0, "a clean release resets the crash count");
}

// Nothing is sent until the crash marker is stored. Its write can be fenced, lose its response or be rejected.
#[tokio::test(start_paused = true)]
async fn crash_recovery_records_an_event_as_in_flight_before_sending_it() {
    let store = MemoryStore::new();
    insert(&store, ["a", "b", "c"]);
    let config = short_lease();
    crash_twice(&config, &store).await;
    let hold = Hold::new();
    store.script(Call::WriteBack, Fault::Refuse(StoreErrorKind::Unavailable));
    store.script(Call::WriteBack, Fault::FailAfterWork(StoreErrorKind::Unavailable));
    store.script(Call::WriteBack, Fault::Refuse(StoreErrorKind::Failed));
    store.script(Call::WriteBack, Fault::HoldBefore(hold.clone()));
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config.clone(), &store, &publisher);
    hold.reached().await;
    assert_eq!(publisher.view(|view| view.publishes()), 0);
    // Another relay takes over while the first relay's write-back is held.
    let second = store.another_relay();
    store.end_leases(ROUTE);
    let taking_over = run(config, &second, &publisher);
    taking_over.status(|status| status.owner).await;
    hold.release();
    running.status(|status| !status.owner).await;
    settled(&store).await;
    assert_eq!(publisher.view(|view| view.copies()), 0, "the fenced relay sent nothing");
    assert_no_retries_or_dead_letters(&store);
    taking_over.stop().await;
    running.stop().await;
}

// After a database restart, the relay releases and reacquires the route, which does not count as a crash.
#[tokio::test(start_paused = true)]
async fn database_restart_during_crash_recovery_adds_no_crashes_or_attempts_to_events() {
    let store = MemoryStore::new();
    insert(&store, 0..40);
    let mut config = short_lease();
    config.window = 10;
    crash_twice(&config, &store).await;
    let publisher = Arc::new(MemoryPublisher::new().with_latency(Duration::from_millis(20)));
    let running = run(config, &store, &publisher);
    for so_far in [3, 6, 9] {
        publisher.wait_for(so_far).await;
        store.restart();
    }
    settled(&store).await;
    assert!((3..=10).contains(&store.calls(Call::WriteBack)), "{} crash marks", store.calls(Call::WriteBack));
    assert_no_retries_or_dead_letters(&store);
    assert_eq!(store.view(|view| view.deaths(ROUTE)), 0);
    publisher.view(|view| assert_eq!((view.inversions(), view.copies()), (vec![], 0)));
    running.stop().await;
}

// An event that keeps losing its acknowledgement still uses attempts during crash recovery.
#[tokio::test(start_paused = true)]
async fn repeatedly_unconfirmed_event_is_dead_lettered_during_crash_recovery() {
    let store = MemoryStore::new();
    insert(&store, ["a", "b"]);
    let mut config = short_lease().with_on_dead(OnDead::Continue);
    (config.max_attempts, config.retry_max, config.blame_after) = (3, SECOND, 10 * SECOND);
    crash_twice(&config, &store).await;
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, _| match event.id {
        1 => Scripted::fail(ErrorKind::Unconfirmed),
        _ => Scripted::Confirm,
    }));
    let running = run(config, &store, &publisher);
    settled(&store).await;
    store.view(|view| {
        let dead: Vec<_> = view.dead_letters().iter().map(|dead| (dead.envelope.id, dead.attempts)).collect();
        assert_eq!(dead, [(1, 3)]);
        assert_eq!(view.retries(), []);
    });
    running.stop().await;
}

// Each crashed relay restarts and rejoins the other. Crash counts are stored per bucket, so they survive rebalancing.
#[tokio::test(start_paused = true)]
async fn crashing_event_is_dead_lettered_when_relays_share_a_route() {
    for first in ["a", "killer"] {
        let store = MemoryStore::new();
        let (one, two) = (store.clone(), store.another_relay());
        let ((publisher, mut deaths), (other, mut other_deaths)) =
            (crashing_publisher("killer"), crashing_publisher("killer"));
        let config = short_lease().with_on_dead(OnDead::Continue);
        insert(&store, [first]);
        let (mut running, mut peer) = (run(config.clone(), &one, &publisher), run(config.clone(), &two, &other));
        elapse(10 * SECOND).await;
        insert(&store, (0..40).map(|n| if n == 20 { "killer".to_owned() } else { (n % 8).to_string() }));
        let mut crashes = 0;
        loop {
            tokio::select! {
                changed = deaths.changed() => {
                    changed.expect("the publisher is alive");
                    running.kill().await;
                    elapse(SECOND).await;
                    running = run(config.clone(), &one, &publisher);
                }
                changed = other_deaths.changed() => {
                    changed.expect("the publisher is alive");
                    peer.kill().await;
                    elapse(SECOND).await;
                    peer = run(config.clone(), &two, &other);
                }
                () = store.wait_until(|view| view.pending() == 0) => break,
            }
            crashes += 1;
            assert!(crashes < 15, "{crashes} crashes");
        }
        let crashing_events = if first == "killer" { 2 } else { 1 };
        assert!(
            (4 * crashing_events..=6 * crashing_events).contains(&crashes),
            "{crashes} crashes caused by {crashing_events} events"
        );
        store.view(|view| {
            let kinds: Vec<_> =
                view.dead_letters().iter().map(|dead| (dead.kind.as_str(), &*dead.envelope.aggregate_id)).collect();
            assert_eq!(kinds, vec![("crash", "killer"); crashing_events]);
            assert_eq!(view.retries(), []);
        });
        for publisher in [&publisher, &other] {
            publisher.view(|view| assert_eq!(view.inversions(), []));
        }
        running.stop().await;
        peer.stop().await;
    }
}

const HANDLERS: Capabilities = Capabilities::CAUTIOUS.with_calls(CallMode::Handlers(RequestLimits::new(8)));

#[tokio::test(start_paused = true)]
async fn search_covers_only_the_requests_that_can_have_been_running() {
    for (capabilities, tests) in
        [(Capabilities::CAUTIOUS.with_calls(CallMode::Requests(RequestLimits::new(8))), 8), (HANDLERS, 16)]
    {
        let store = MemoryStore::new();
        for number in 0..550 {
            let event_type = if number < 500 { "slow" } else { "quick" };
            store.insert(&NewEvent::new("order", number.to_string(), event_type, Payload::raw_json("1")));
        }
        crash_twice(&short_lease(), &store).await;
        let running = run(short_lease(), &store, &Arc::new(MemoryPublisher::new().with_capabilities(capabilities)));
        settled(&store).await;
        assert_eq!(store.calls(Call::WriteBack), tests, "one crash marker per test");
        running.stop().await;
        assert_no_retries_or_dead_letters(&store);
    }
}

#[tokio::test(start_paused = true)]
async fn search_widens_until_it_finds_the_crashing_event() {
    let store = MemoryStore::new();
    let (publisher, mut deaths) = crashing_publisher("300");
    let publisher = Arc::new(Arc::into_inner(publisher).unwrap().with_capabilities(HANDLERS));
    insert(&store, 0..600);
    let crashes = supervise(&short_lease().with_on_dead(OnDead::Continue), &store, &publisher, &mut deaths, |view| {
        view.pending() == 0
    })
    .await;
    assert!(crashes <= 8, "{crashes} crashes");
    store.view(|view| assert_eq!(view.dead_letters().iter().map(|dead| dead.envelope.id).collect::<Vec<_>>(), [301]));
}
