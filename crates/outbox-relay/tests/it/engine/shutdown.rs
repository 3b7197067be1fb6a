//! Graceful shutdown: waiting for acknowledgements, settling events and releasing leases.

use std::sync::Arc;

use outbox_core::{ErrorKind, StoreErrorKind};
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    ROUTE, SECOND, assert_once_in_order, config, dead_lettering, elapse, insert, run, settled,
};

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_acknowledgements_then_settles_the_events_and_releases_the_route() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(3 * SECOND));
    insert(&store, (0..300).map(|n| n % 200));
    let running = run(config(), &store, &publisher);
    publisher.wait_for(200).await;
    let asked = Instant::now();
    running.stop().await;
    assert!((2 * SECOND..4 * SECOND).contains(&asked.elapsed()), "took {:?}", asked.elapsed());
    store.view(|view| {
        assert_eq!((view.settled(), view.pending()), (200, 100));
        assert_eq!(view.owner(ROUTE), None);
    });
    assert!(publisher.view(|view| view.closed()));
    let publisher = Arc::new(MemoryPublisher::new());
    let next = run(config(), &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 100);
    next.stop().await;
}

#[tokio::test(start_paused = true)]
async fn hanging_broker_delays_shutdown_only_by_the_grace_period() {
    let store = MemoryStore::new();
    let hold = Hold::new();
    let never = hold.clone();
    let publisher = MemoryPublisher::new().with_script(move |event, _| match event.id {
        1 => Scripted::hold(&never, Scripted::Confirm),
        _ => Scripted::Confirm,
    });
    let publisher = Arc::new(publisher);
    let mut config = config();
    (config.shutdown_grace, config.publish_timeout) = (4 * SECOND, 100 * SECOND);
    insert(&store, ["a", "a"]);
    let running = run(config, &store, &publisher);
    hold.reached().await;
    insert(&store, ["b"]);
    store.wait_until(|view| view.pending() == 2).await;
    let asked = Instant::now();
    running.stop().await;
    assert!((4 * SECOND..5 * SECOND).contains(&asked.elapsed()), "took {:?}", asked.elapsed());
    assert_eq!(store.view(|view| view.owner(ROUTE)), None);
    assert_eq!(publisher.view(|view| view.in_flight()), 0, "the call was dropped");
}

#[tokio::test(start_paused = true)]
async fn hanging_call_keeps_only_its_own_bucket_from_the_other_relay_during_shutdown() {
    let store = MemoryStore::new();
    let (own_store, hold) = (store.another_relay(), Hold::new());
    let answer = hold.clone();
    let hanging = Arc::new(MemoryPublisher::new().with_script(move |_, _| Scripted::hold(&answer, Scripted::Confirm)));
    let working = Arc::new(MemoryPublisher::new());
    let leaving = run(config(), &own_store, &hanging);
    leaving.status(|status| status.buckets == 64).await;
    let staying = run(config(), &store, &working);
    staying.status(|status| status.buckets == 32).await;

    // Find an aggregate of the relay that leaves.
    let mut stuck = 0;
    loop {
        insert(&store, [stuck]);
        elapse(2 * SECOND).await;
        if hanging.view(|view| view.in_flight()) > 0 {
            break;
        }
        stuck += 1;
    }
    let before = working.delivered_ids().len();

    leaving.request_shutdown();
    let successor = insert(&store, [stuck])[0].id;
    insert(&store, 1_000..1_200);
    elapse(5 * SECOND).await;
    assert_eq!(staying.health.status().buckets, 63);
    assert!(working.delivered_ids().len() - before >= 190);
    assert!(!working.delivered_ids().contains(&successor));

    hold.release();
    leaving.stop().await;
    settled(&store).await;
    assert_eq!((hanging.delivered_ids().len(), working.delivered_ids().len() - before), (1, 201));
    staying.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_during_a_database_outage() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let hold = Hold::new();
    store.script(Call::Settle, Fault::HoldBefore(hold.clone()));
    insert(&store, ["a"]);
    let running = run(config(), &store, &publisher);
    hold.reached().await;
    store.set_down(StoreErrorKind::Unavailable);
    let asked = Instant::now();
    running.stop().await;
    assert!(asked.elapsed() < 26 * SECOND, "took {:?}", asked.elapsed());
}

#[tokio::test(start_paused = true)]
async fn shutdown_before_acquiring_the_route_is_immediate() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    store.set_down(StoreErrorKind::Unavailable);
    let running = run(config(), &store, &publisher);
    running.status(|status| status.store_error.as_deref() == Some("refused by the test")).await;
    let asked = Instant::now();
    running.stop().await;
    assert!(asked.elapsed() < SECOND);
}

// An acquisition can succeed in the database even if its future is dropped.
#[tokio::test(start_paused = true)]
async fn shutdown_during_acquisition_releases_the_route() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    store.script(Call::Acquire, Fault::Delay(2 * SECOND));
    let running = run(config(), &store, &publisher);
    store.wait_until(|view| view.calls(Call::Acquire) == 1).await;
    running.stop().await;
    assert_eq!(store.view(|view| view.owner(ROUTE)), None);
    assert_eq!(store.calls(Call::Release), 1);
}

#[tokio::test(start_paused = true)]
async fn failures_during_shutdown_are_written_back() {
    let store = MemoryStore::new();
    let hold = Hold::new();
    let answer = hold.clone();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| match event.id {
        1 => Scripted::hold(&answer, Scripted::fail(ErrorKind::Failed)),
        2 => Scripted::fail(ErrorKind::Rejected),
        _ => Scripted::Confirm,
    }));
    insert(&store, ["a", "b", "c"]);
    let running = run(dead_lettering(), &store, &publisher);
    hold.reached().await;
    running.request_shutdown();
    elapse(SECOND).await;
    hold.release();
    running.stop().await;
    store.view(|view| {
        assert_eq!(view.ids(), [1]);
        assert_eq!(view.retry(1).map(|row| row.attempts), Some(1));
        assert_eq!(view.dead_letters().len(), 1);
        assert_eq!(view.owner(ROUTE), None);
    });
}
