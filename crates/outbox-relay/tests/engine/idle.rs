//! Runs until idle: what they send, what they leave, and what they wait for.

use std::sync::Arc;

use outbox_core::{ErrorKind, Publisher, StoreErrorKind};
use outbox_relay::{Filter, HandlerPublisher, Relay, Rest, RouteConfig};
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::killers::{killing, short_lease};
use crate::rig::{ROUTE, SECOND, assert_once_in_order, config, elapse, event, insert, run};

fn relay(store: &MemoryStore, publisher: &Arc<impl Publisher>) -> Relay {
    let publisher = Arc::clone(publisher);
    Relay::builder(Arc::new(store.clone())).route(config(), publisher).build().expect("a valid config")
}

async fn drain(store: &MemoryStore, publisher: &Arc<impl Publisher>) -> Rest {
    relay(store, publisher).run_until_idle(std::future::pending()).await.expect("it ends well")
}

#[tokio::test(start_paused = true)]
async fn everything_is_sent_and_the_route_given_back() {
    let store = MemoryStore::new();
    for events in [0, 1, 5_000] {
        let publisher = Arc::new(MemoryPublisher::new());
        insert(&store, (0..events).map(|n| n % 700));
        let begun = Instant::now();
        assert_eq!(drain(&store, &publisher).await, Rest::Idle);
        assert_once_in_order(&store, &publisher, events);
        assert!(begun.elapsed() < SECOND, "{events} events took {:?}", begun.elapsed());
        assert!(publisher.view(|view| view.closed()));
    }
}

/// A timer starts it every minute, and an event kills the process. It comes to a verdict all the same.
#[tokio::test(start_paused = true)]
async fn an_event_that_kills_run_after_run_is_found() {
    let store = MemoryStore::new();
    insert(&store, ["killer", "killer", "good"]);
    let (publisher, mut deaths) = killing("killer");
    for _ in 0..10 {
        let route =
            Relay::builder(Arc::new(store.clone())).route(short_lease(), Arc::<MemoryPublisher>::clone(&publisher));
        tokio::select! {
            changed = deaths.changed() => changed.expect("the publisher is there"),
            rest = route.build().expect("a valid config").run_until_idle(std::future::pending()) => {
                assert_eq!(rest.expect("it ends well"), Rest::Idle);
                assert_eq!(store.view(|view| view.pending()), 0, "it left nothing that could go");
            }
        }
        store.end_leases(ROUTE);
        elapse(60 * SECOND).await;
    }
    assert_eq!(store.view(|view| (view.pending(), view.dead_letters().len())), (0, 2));
}

/// A right on the table `scheduled` is missing, say: that is told, and what can go goes.
#[tokio::test(start_paused = true)]
async fn scheduled_events_that_can_not_be_moved_keep_nobody() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    (0..1_000).for_each(|_| store.script(Call::Promote, Fault::Refuse(StoreErrorKind::Unprepared)));
    insert(&store, ["a"]);
    let begun = Instant::now();
    assert_eq!(drain(&store, &publisher).await, Rest::Idle);
    assert!(publisher.delivered().len() == 1 && begun.elapsed() < SECOND, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn what_waits_for_its_time_or_a_person_stays() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, _| match event.aggregate_id.as_str() {
        "fails" => Scripted::fail(ErrorKind::Failed),
        "bad" => Scripted::fail(ErrorKind::Rejected),
        _ => Scripted::Confirm,
    }));
    insert(&store, ["fails", "fails", "bad", "good"]);
    store.schedule(&event("due"), SECOND);
    elapse(2 * SECOND).await;
    store.schedule(&event("not due"), 3600 * SECOND);
    let begun = Instant::now();
    assert_eq!(drain(&store, &publisher).await, Rest::Idle);
    assert!(begun.elapsed() < SECOND, "it took {:?}", begun.elapsed());
    let arrived: Vec<String> = publisher.delivered().into_iter().map(|event| event.aggregate_id).collect();
    assert_eq!(arrived.len(), 2, "{arrived:?}");
    assert!(arrived.contains(&"good".to_owned()) && arrived.contains(&"due".to_owned()), "{arrived:?}");
    store.view(|view| {
        assert_eq!((view.ids(), view.scheduled(), view.dead_letters().len()), (vec![1, 2], 1, 1));
        assert_eq!(view.retry(1).map(|row| row.attempts), Some(1));
    });
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_is_away_is_waited_for_until_asked_to_stop() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    publisher.set_down();
    insert(&store, ["a"]);
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay(&store, &publisher).run_until_idle(stop.clone().cancelled_owned()));
    elapse(60 * SECOND).await;
    assert!(!running.is_finished());
    stop.cancel();
    assert_eq!(running.await.expect("no panic").expect("it ends well"), Rest::Stopped);

    let publisher = Arc::new(MemoryPublisher::new());
    publisher.set_down();
    let running = tokio::spawn(relay(&store, &publisher).run_until_idle(std::future::pending()));
    elapse(60 * SECOND).await;
    publisher.set_up();
    assert_eq!(running.await.expect("no panic").expect("it ends well"), Rest::Idle);
    assert_once_in_order(&store, &publisher, 1);
}

/// Its id is below what was read, and its commit comes after the read that found nothing more.
#[tokio::test(start_paused = true)]
async fn what_commits_while_an_event_is_handled_is_sent_too() {
    let store = MemoryStore::new();
    let hold = Hold::new();
    let answer = hold.clone();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| match event.aggregate_id.as_str() {
        "slow" => Scripted::hold(&answer, Scripted::Confirm),
        _ => Scripted::Confirm,
    }));
    let mut late = store.begin();
    late.insert(&event("late"));
    insert(&store, ["slow"]);
    let running = tokio::spawn(relay(&store, &publisher).run_until_idle(std::future::pending()));
    hold.reached().await;
    elapse(SECOND).await;
    late.commit();
    hold.release();
    assert_eq!(running.await.expect("no panic").expect("it ends well"), Rest::Idle);
    assert_once_in_order(&store, &publisher, 2);
}

/// Each handler enqueues for the other route, so that each rests several times before it is over.
#[tokio::test(start_paused = true)]
async fn what_handlers_enqueue_for_other_routes_is_handled() {
    let store = MemoryStore::new();
    let passes_on = |store: &MemoryStore, to: &'static str| {
        let store = store.clone();
        Arc::new(HandlerPublisher::new(move |event| {
            let (store, left) = (store.clone(), event.aggregate_id.parse::<u32>());
            async move {
                if let Some(left) = left?.checked_sub(1) {
                    let next = outbox_core::Payload::raw_json("{}");
                    store.insert(&outbox_core::NewEvent::new(to, left.to_string(), "passed", next));
                }
                Ok(())
            }
        }))
    };
    let only = |kind| RouteConfig::new(kind).with_filter(Filter::default().aggregate_types([kind]).expect("a pattern"));
    store.insert(&outbox_core::NewEvent::new("ping", "20", "served", outbox_core::Payload::raw_json("{}")));
    let relay = Relay::builder(Arc::new(store.clone()))
        .route(only("ping"), passes_on(&store, "pong"))
        .route(only("pong"), passes_on(&store, "ping"))
        .build()
        .expect("valid configs");
    assert_eq!(relay.run_until_idle(std::future::pending()).await.expect("it ends well"), Rest::Idle);
    store.view(|view| assert_eq!((view.pending(), view.settled()), (0, 21)));
}

#[tokio::test(start_paused = true)]
async fn a_dead_relay_is_waited_for_and_a_live_one_keeps_its_share() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let dead = run(config(), &store.another_relay(), &publisher);
    dead.status(|status| status.owner).await;
    dead.kill().await;
    insert(&store, 0..100);
    let publisher = Arc::new(MemoryPublisher::new());
    assert_eq!(drain(&store, &publisher).await, Rest::Idle);
    assert_once_in_order(&store, &publisher, 100);

    let publisher = Arc::new(MemoryPublisher::new());
    let alive = run(config(), &store.another_relay(), &publisher);
    alive.status(|status| status.owner).await;
    let (begun, ours) = (Instant::now(), Arc::new(MemoryPublisher::new()));
    assert_eq!(drain(&store, &ours).await, Rest::Shared);
    assert!(begun.elapsed() < 60 * SECOND, "took {:?}", begun.elapsed());
    alive.stop().await;
}

#[tokio::test(start_paused = true)]
async fn paused_route_is_idle_and_keeps_its_events() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    insert(&store, 0..5_000);
    store.set_paused(ROUTE, true);
    assert_eq!(relay(&store, &publisher).run_until_idle(elapse(60 * SECOND)).await.unwrap(), Rest::Idle);
    assert!(publisher.delivered_ids().is_empty());
    store.set_paused(ROUTE, false);
    let publisher = Arc::new(MemoryPublisher::new());
    assert_eq!(drain(&store, &publisher).await, Rest::Idle);
    assert_once_in_order(&store, &publisher, 5_000);
}
