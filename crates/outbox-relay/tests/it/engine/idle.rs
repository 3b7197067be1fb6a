//! `run_until_idle`: which events it publishes, which it leaves, and when it returns.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use outbox_core::{ErrorKind, PublishError, Publisher, StoreErrorKind};
use outbox_relay::{Filter, HandlerPublisher, OnDead, Relay, Rest, RouteConfig};
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::engine::crashing_events::{crashing_publisher, short_lease};
use crate::engine::fixture::{ROUTE, SECOND, assert_once_in_order, config, elapse, event, insert, run};

fn relay(store: &MemoryStore, publisher: &Arc<impl Publisher>) -> Relay {
    let publisher = Arc::clone(publisher);
    Relay::builder(Arc::new(store.clone())).publish(config(), publisher).build().expect("a valid config")
}

async fn drain(store: &MemoryStore, publisher: &Arc<impl Publisher>) -> Rest {
    relay(store, publisher).run_until_idle(std::future::pending()).await.expect("the run succeeds")
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_publishes_everything_and_closes_the_publisher() {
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

/// A timer starts the relay every minute. An event that crashes each run is still dead-lettered eventually.
#[tokio::test(start_paused = true)]
async fn event_that_crashes_every_run_until_idle_call_is_eventually_dead_lettered() {
    let store = MemoryStore::new();
    insert(&store, ["killer", "killer", "good"]);
    let (publisher, mut deaths) = crashing_publisher("killer");
    for _ in 0..10 {
        let route = Relay::builder(Arc::new(store.clone()))
            .publish(short_lease().with_on_dead(OnDead::Continue), Arc::<MemoryPublisher>::clone(&publisher));
        tokio::select! {
            changed = deaths.changed() => changed.expect("the publisher is alive"),
            rest = route.build().expect("a valid config").run_until_idle(std::future::pending()) => {
                assert_eq!(rest.expect("the run succeeds"), Rest::Idle);
                assert_eq!(store.view(|view| view.pending()), 0, "no publishable event remains");
            }
        }
        store.end_leases(ROUTE);
        elapse(60 * SECOND).await;
    }
    assert_eq!(store.view(|view| (view.pending(), view.dead_letters().len())), (0, 2));
}

/// If moving due scheduled events to the outbox fails, for example for lack of a privilege, other events are still
/// published.
#[tokio::test(start_paused = true)]
async fn failed_promotion_does_not_block_run_until_idle() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    (0..1_000).for_each(|_| store.script(Call::Promote, Fault::Refuse(StoreErrorKind::Unprepared)));
    insert(&store, ["a"]);
    let begun = Instant::now();
    assert_eq!(drain(&store, &publisher).await, Rest::Idle);
    assert!(publisher.delivered().len() == 1 && begun.elapsed() < SECOND, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_does_not_wait_for_retries_or_future_scheduled_events() {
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
        assert_eq!((view.ids(), view.scheduled(), view.dead_letters().len()), (vec![1, 2, 3], 1, 0));
        assert!(view.retry(3).is_some_and(|row| row.blocked));
        assert_eq!(view.retry(1).map(|row| row.attempts), Some(1));
    });
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_waits_for_an_event_whose_failure_used_no_attempt() {
    for (failures, expected, left) in [(1, Rest::Idle, 0), (u32::MAX, Rest::Stopped, 2)] {
        let store = MemoryStore::new();
        let calls = AtomicU32::new(0);
        let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| {
            if calls.fetch_add(1, Relaxed) < failures {
                Scripted::Fail(PublishError::new(ErrorKind::Failed, "500").ambiguous())
            } else {
                Scripted::Confirm
            }
        }));
        insert(&store, ["a", "a"]);
        assert_eq!(relay(&store, &publisher).run_until_idle(elapse(60 * SECOND)).await.unwrap(), expected);
        assert_eq!(store.view(|view| view.ids().len()), left);
    }
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_waits_for_an_unavailable_broker_until_shutdown() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    publisher.set_down();
    insert(&store, ["a"]);
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay(&store, &publisher).run_until_idle(stop.clone().cancelled_owned()));
    elapse(60 * SECOND).await;
    assert!(!running.is_finished());
    stop.cancel();
    assert_eq!(running.await.expect("no panic").expect("the run succeeds"), Rest::Stopped);

    let publisher = Arc::new(MemoryPublisher::new());
    publisher.set_down();
    let running = tokio::spawn(relay(&store, &publisher).run_until_idle(std::future::pending()));
    elapse(60 * SECOND).await;
    publisher.set_up();
    assert_eq!(running.await.expect("no panic").expect("the run succeeds"), Rest::Idle);
    assert_once_in_order(&store, &publisher, 1);
}

/// The late event has an ID below the cursor and commits after the read that reached the end of the outbox.
#[tokio::test(start_paused = true)]
async fn run_until_idle_publishes_an_event_that_commits_during_a_publish() {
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
    assert_eq!(running.await.expect("no panic").expect("the run succeeds"), Rest::Idle);
    assert_once_in_order(&store, &publisher, 2);
}

/// Each handler enqueues an event for the other route, so both routes go idle several times before the run ends.
#[tokio::test(start_paused = true)]
async fn run_until_idle_handles_events_enqueued_by_handlers() {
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
        .publish(only("ping"), passes_on(&store, "pong"))
        .publish(only("pong"), passes_on(&store, "ping"))
        .build()
        .expect("valid configs");
    assert_eq!(relay.run_until_idle(std::future::pending()).await.expect("the run succeeds"), Rest::Idle);
    store.view(|view| assert_eq!((view.pending(), view.settled()), (0, 21)));
}

#[tokio::test(start_paused = true)]
async fn run_until_idle_takes_over_from_a_crashed_relay_but_not_a_live_one() {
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
async fn run_until_idle_returns_without_publishing_the_events_of_a_paused_route() {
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
