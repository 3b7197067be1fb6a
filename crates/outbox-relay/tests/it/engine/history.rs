//! Failed history inserts may lose history rows, but never affect delivery.

use std::sync::Arc;

use outbox_core::StoreErrorKind;
use outbox_testkit::memory::{Call, Fault, MemoryPublisher, MemoryStore};
use tokio::time::Instant;

use crate::engine::fixture::{MILLI, SECOND, assert_once_in_order, config, elapse, insert, run, settled};

/// Makes the next `settles` settle calls fail on their history insert.
fn refuse(store: &MemoryStore, settles: usize) {
    (0..settles).for_each(|_| store.script(Call::Settle, Fault::Refuse(StoreErrorKind::HistoryRefused)));
}

#[tokio::test(start_paused = true)]
async fn events_are_deleted_without_a_history_copy_after_history_inserts_fail_for_30_seconds() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    refuse(&store, 1_000);
    let running = run(config(), &store, &publisher);
    let begun = Instant::now();
    insert(&store, (0..100).map(|n| n % 10));
    publisher.wait_for(100).await;
    elapse(20 * SECOND).await;
    assert_eq!(store.view(|view| view.pending()), 100, "the history insert is still being retried");
    assert_eq!(running.health.status().not_ready(), None, "history failures do not affect readiness");
    settled(&store).await;
    assert!(begun.elapsed() < 35 * SECOND, "{:?}", begun.elapsed());
    assert_eq!(running.health.counters().history_lost, 100);
    assert_once_in_order(&store, &publisher, 100);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn brief_history_failure_loses_no_history() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    refuse(&store, 20);
    let running = run(config(), &store, &publisher);
    insert(&store, 0..500);
    settled(&store).await;
    assert_eq!(running.health.counters().history_lost, 0);
    assert_eq!(store.calls(Call::SettleWithoutHistory), 0);
    assert_once_in_order(&store, &publisher, 500);
    running.stop().await;
}

/// Events waiting for a history insert use at most half of the window, and shutdown does not wait for them.
#[tokio::test(start_paused = true)]
async fn history_failures_delay_neither_delivery_nor_shutdown() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    refuse(&store, 100_000);
    let mut config = config();
    (config.window, config.batch_size) = (20, 10);
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    insert(&store, (0..5_000).map(|n| n % 100));
    publisher.wait_for(5_000).await;
    assert!(begun.elapsed() < 5 * SECOND, "{:?}", begun.elapsed());
    let health = running.health.clone();
    running.stop().await;
    assert!(begun.elapsed() < 6 * SECOND, "{:?}", begun.elapsed());
    assert_eq!(health.counters().history_lost, 5_000);
    assert_once_in_order(&store, &publisher, 5_000);
}
