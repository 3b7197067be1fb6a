//! Publishers that panic, omit an outcome or fail part of a batch.

use std::sync::Arc;

use outbox_core::{Capabilities, ErrorKind};
use outbox_relay::{DestinationState, Ordering};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{SECOND, assert_no_retries_or_dead_letters, config, dead_lettering, insert, run, settled};

#[tokio::test(start_paused = true)]
async fn only_the_event_that_makes_the_publisher_panic_uses_attempts() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, _| match event.aggregate_id.as_str() {
        "7" => Scripted::Panic,
        _ => Scripted::Confirm,
    }));
    insert(&store, (0..60).map(|n| n % 20));
    let mut config = dead_lettering();
    config.max_attempts = 3;
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    store.wait_until(|view| view.pending() == 3).await;
    assert!(begun.elapsed() < SECOND, "other events waited {:?}", begun.elapsed());
    let copies = publisher.view(|view| view.copies());
    assert!(copies <= 20, "{copies} duplicates");
    settled(&store).await;
    publisher.view(|view| {
        assert_eq!(view.inversions(), []);
        assert_eq!(view.delivered().len() - view.copies(), 57);
        assert!(view.copies() <= copies + 20, "an identified poison event is sent alone: {}", view.copies());
    });
    store.view(|view| {
        let dead: Vec<_> = view.dead_letters().iter().map(|dead| (dead.attempts, dead.kind.as_str())).collect();
        assert_eq!(dead, [(3, "failed"); 3]);
        assert!(view.dead_letters().iter().all(|dead| dead.reason.contains("panicked: as the test says")));
    });
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn missing_outcome_counts_as_unconfirmed() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, nth| match (event.id, nth) {
        (2, 1) => Scripted::Forget,
        _ => Scripted::Confirm,
    }));
    insert(&store, ["a", "b", "c"]);
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    assert_eq!(publisher.delivered_ids(), [1, 3, 2]);
    assert_no_retries_or_dead_letters(&store);
    running.stop().await;
}

// Successors of a failed event are skipped, and their outcomes must not count against the destination.
#[tokio::test(start_paused = true)]
async fn events_skipped_after_an_earlier_failure_do_not_open_the_circuit_breaker() {
    for ordering in [Ordering::Aggregate, Ordering::None] {
        let store = MemoryStore::new();
        let in_order = Capabilities::CAUTIOUS.keeping_order_in_batch();
        let publisher = MemoryPublisher::new().with_capabilities(in_order).with_script(|event, nth| match event.id {
            1 if nth <= 2 => Scripted::fail(ErrorKind::Failed),
            _ => Scripted::Confirm,
        });
        let publisher = Arc::new(publisher);
        insert(&store, ["a", "a", "b", "a", "a", "b"]);
        let mut config = config();
        (config.ordering, config.retry_initial, config.retry_max) = (ordering, 5 * SECOND, 5 * SECOND);
        let running = run(config, &store, &publisher);
        let begun = Instant::now();
        store.wait_until(|view| view.retry(1).is_some()).await;
        insert(&store, ["c"]);
        publisher.wait_until(|view| view.delivered().iter().any(|event| event.id == 7)).await;
        assert!(begun.elapsed() < SECOND);
        settled(&store).await;
        assert_eq!(publisher.checks(), 1, "only the first probe: the breaker stayed closed");
        assert_eq!(running.health.status().destination, DestinationState::Up);
        publisher.view(|view| {
            assert_eq!((view.delivered().len(), view.copies()), (7, 0));
            assert!(ordering == Ordering::None || view.inversions().is_empty());
        });
        running.stop().await;
    }
}
