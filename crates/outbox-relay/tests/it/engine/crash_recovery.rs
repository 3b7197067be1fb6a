//! Relay crashes that no event caused must not dead-letter or penalize events.

use std::sync::Arc;

use outbox_core::ErrorKind;
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};

use crate::engine::crashing_events::{crash_twice, short_lease};
use crate::engine::fixture::{ROUTE, SECOND, assert_no_retries_or_dead_letters, elapse, insert, run, settled};

// After repeated `kill -9`, a crash is recorded only for the event in flight, and its acknowledgement clears the
// record.
#[tokio::test(start_paused = true)]
async fn crash_marker_is_written_for_the_in_flight_event_and_cleared_on_acknowledgement() {
    let store = MemoryStore::new();
    insert(&store, 0..20);
    let config = short_lease();
    crash_twice(&config, &store).await;
    let hold = Hold::new();
    let held = hold.clone();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, nth| match (event.id, nth) {
        (5, 1) => Scripted::hold(&held, Scripted::Confirm),
        _ => Scripted::Confirm,
    }));
    let running = run(config.clone(), &store, &publisher);
    hold.reached().await;
    store.view(|view| {
        let marked: Vec<_> = view.retries().iter().map(|row| (row.id, row.attempts, row.crashes)).collect();
        assert_eq!(marked, [(5, 0, 1)], "only the in-flight event is marked, before it is sent");
    });
    elapse(2 * SECOND).await;
    assert_eq!(publisher.delivered_ids(), [1, 2, 3, 4], "one at a time");
    running.kill().await;
    store.end_leases(ROUTE);
    let running = run(config, &store, &publisher);
    settled(&store).await;
    assert_eq!(publisher.delivered_ids().last(), Some(&5), "the suspect is sent last");
    assert_no_retries_or_dead_letters(&store);
    store.wait_until(|view| view.deaths(ROUTE) == 0).await;
    running.stop().await;
}

// Otherwise a crash before an acknowledged event is deleted would be counted against both that event and the next.
#[tokio::test(start_paused = true)]
async fn crash_recovery_settles_each_event_before_recording_the_next_as_in_flight() {
    let store = MemoryStore::new();
    insert(&store, 0..3);
    let config = short_lease();
    crash_twice(&config, &store).await;
    let (hold, publisher) = (Hold::new(), Arc::new(MemoryPublisher::new()));
    store.script(Call::Settle, Fault::HoldBefore(hold.clone()));
    let running = run(config, &store, &publisher);
    hold.reached().await;
    elapse(2 * SECOND).await;
    let marked = store.view(|view| view.retries().iter().map(|row| (row.id, row.crashes)).collect::<Vec<_>>());
    assert_eq!((marked, publisher.delivered_ids()), (vec![(1, 1)], vec![1]));
    hold.release();
    settled(&store).await;
    running.stop().await;
    assert_no_retries_or_dead_letters(&store);
}

#[tokio::test(start_paused = true)]
async fn crash_recovery_ends_after_one_window_of_events() {
    let store = MemoryStore::new();
    insert(&store, 0..30);
    let mut config = short_lease();
    config.window = 5;
    crash_twice(&config, &store).await;
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config, &store, &publisher);
    settled(&store).await;
    let publishes = publisher.view(|view| view.publishes());
    assert!((10..=20).contains(&publishes), "five single events, then full batches: {publishes}");
    assert_eq!(store.calls(Call::WriteBack), 5, "one crash mark per isolated event");
    store.wait_until(|view| view.deaths(ROUTE) == 0).await;
    running.stop().await;
    assert_no_retries_or_dead_letters(&store);
}

// A single crash does not start crash recovery. The only extra write resets the crash count.
#[tokio::test(start_paused = true)]
async fn single_crash_does_not_trigger_isolation() {
    let store = MemoryStore::new();
    insert(&store, 0..30);
    let publisher = Arc::new(MemoryPublisher::new());
    let config = short_lease();
    let running = run(config.clone(), &store, &publisher);
    running.status(|status| status.owner).await;
    running.kill().await;
    store.end_leases(ROUTE);
    let running = run(config, &store, &publisher);
    settled(&store).await;
    store.wait_until(|view| view.calls(Call::ForgetDeaths) == 1).await;
    assert_eq!((store.calls(Call::WriteBack), store.view(|view| view.deaths(ROUTE))), (0, 0));
    running.stop().await;
}

// A crash mark must be cleared as soon as the publish fails for a reason that is not the event's fault.
#[tokio::test(start_paused = true)]
async fn broker_outage_during_crash_recovery_does_not_raise_the_crash_count_of_any_event() {
    for kind in [ErrorKind::Unavailable, ErrorKind::Throttled, ErrorKind::Unconfirmed, ErrorKind::Misconfigured] {
        let store = MemoryStore::new();
        insert(&store, ["a", "a", "b"]);
        let config = short_lease();
        crash_twice(&config, &store).await;
        let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, nth| match nth {
            1..=4 => Scripted::fail(kind),
            _ => Scripted::Confirm,
        }));
        let running = run(config.clone(), &store, &publisher);
        publisher.wait_until(|view| view.publishes() >= 3).await;
        store.wait_until(|view| view.retries().is_empty()).await;
        running.stop().await;
        assert_no_retries_or_dead_letters(&store);
        let publisher = Arc::new(MemoryPublisher::new());
        let running = run(config, &store, &publisher);
        settled(&store).await;
        running.stop().await;
        assert_no_retries_or_dead_letters(&store);
        publisher.view(|view| assert_eq!(view.inversions(), [], "{kind:?}"));
    }
}

// The process crashes two seconds after each start, regardless of the events that it sends.
#[tokio::test(start_paused = true)]
async fn crash_loop_not_caused_by_an_event_creates_no_dead_letters() {
    let store = MemoryStore::new();
    let publisher =
        Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::hold(&Hold::new(), Scripted::Confirm)));
    insert(&store, ["a"]);
    for _ in 0..20 {
        let running = run(short_lease(), &store, &publisher);
        elapse(2 * SECOND).await;
        running.kill().await;
        store.end_leases(ROUTE);
        elapse(10 * SECOND).await;
    }
    let crashes = store.view(|view| view.retries().iter().map(|row| row.crashes).collect::<Vec<_>>());
    assert_eq!((crashes, store.view(|view| view.dead_letters().len())), (vec![1], 0));
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(short_lease(), &store, &publisher);
    settled(&store).await;
    assert_no_retries_or_dead_letters(&store);
    running.stop().await;
}
