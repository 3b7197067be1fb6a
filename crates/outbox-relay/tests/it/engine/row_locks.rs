//! Another session holds row locks on published events. Only those events are affected.

use std::sync::Arc;

use outbox_core::ErrorKind;
use outbox_fixtures::tier::workload;
use outbox_testkit::memory::{Call, MemoryPublisher, MemoryStore, MemoryTransaction, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, ROUTE, SECOND, assert_once_in_order, config, dead_lettering, elapse, insert, run, settled,
};

fn lock(store: &MemoryStore, ids: impl IntoIterator<Item = i64>) -> MemoryTransaction {
    let mut session = store.begin();
    ids.into_iter().for_each(|id| session.lock(id));
    session
}

#[tokio::test(start_paused = true)]
async fn locked_event_does_not_delay_others_and_is_deleted_once_unlocked() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    let mut config = config();
    (config.window, config.batch_size) = (20, 10);
    insert(&store, (0..10).map(|n| n % 3));
    let session = lock(&store, [1, 5]);
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    insert(&store, (0..5_000).map(|n| n % 100));
    store.wait_until(|view| view.pending() == 2).await;
    assert!(begun.elapsed() < 5 * SECOND, "{:?}", begun.elapsed());
    running.status(|status| status.locked == 2).await;
    assert_eq!(running.health.status().not_ready(), None);
    let settles = store.calls(Call::Settle);
    elapse(60 * SECOND).await;
    let settles = store.calls(Call::Settle) - settles;
    assert!((50..=61).contains(&settles), "{settles} statements in a minute");
    session.rollback();
    settled(&store).await;
    running.status(|status| status.locked == 0).await;
    assert_once_in_order(&store, &publisher, 5_010);
    running.stop().await;
}

/// With more locked events than the window holds, the route reports not ready until the locks are released.
#[tokio::test(start_paused = true)]
async fn relay_is_not_ready_while_its_window_is_full_of_events_with_locked_rows() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let mut config = config();
    config.window = 20;
    insert(&store, 0..100);
    let session = lock(&store, 1..=50);
    let running = run(config, &store, &publisher);
    let full = "database: 20 sent events can't be deleted and fill the in-flight window: another session has locked them, or the database rejects the deletion";
    running.status(|status| status.not_ready().as_deref() == Some(full)).await;
    assert_eq!(publisher.delivered().len(), 20, "the window still bounds duplicates after a crash");
    session.rollback();
    settled(&store).await;
    running.status(|status| status.not_ready().is_none()).await;
    assert_once_in_order(&store, &publisher, 100);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_leaves_locked_events_for_the_next_run() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let all = insert(&store, 0..10);
    let (brief, session) = (lock(&store, [2]), lock(&store, [1]));
    let running = run(config(), &store, &publisher);
    store.wait_until(|view| view.pending() == 2).await;
    let asked = Instant::now();
    running.request_shutdown();
    elapse(2 * SECOND).await;
    brief.rollback();
    running.stop().await;
    assert!(asked.elapsed() < 7 * SECOND, "{:?}", asked.elapsed());
    assert_eq!(
        store.view(|view| (view.ids(), view.owner(ROUTE))),
        (vec![1], None),
        "shutdown waited for the brief lock"
    );

    let publisher = Arc::new(MemoryPublisher::new());
    let next = run(config(), &store, &publisher);
    publisher.wait_for(1).await;
    session.rollback();
    settled(&store).await;
    assert_eq!(publisher.delivered_ids(), [all[0].id]);
    next.stop().await;
}

/// A rebalance does not wait for row locks. The bucket's next owner publishes the locked events again.
#[tokio::test(start_paused = true)]
async fn rebalance_releases_buckets_that_have_locked_events() {
    let store = MemoryStore::new();
    let (first, second) = (Arc::new(MemoryPublisher::new()), Arc::new(MemoryPublisher::new()));
    insert(&store, 0..1_000);
    let session = lock(&store, 1..=1_000);
    let running = run(config(), &store, &first);
    first.wait_for(1_000).await;
    let (other, joined) = (store.another_relay(), Instant::now());
    let newcomer = run(config(), &other, &second);
    newcomer.status(|status| status.buckets == 32).await;
    assert!(joined.elapsed() < 20 * SECOND, "{:?}", joined.elapsed());
    insert(&store, 0..1_000);
    store.wait_until(|view| view.pending() == 1_000).await;
    session.rollback();
    settled(&store).await;
    let again = second.delivered_ids().iter().filter(|id| **id <= 1_000).count();
    assert_eq!(first.delivered().len() + second.delivered().len(), 2_000 + again);
    first.view(|view| assert_eq!((view.copies(), view.inversions().len()), (0, 0)));
    second.view(|view| assert_eq!((view.copies(), view.inversions().len()), (0, 0)));
    running.stop().await;
    newcomer.stop().await;
}

/// An open `UPDATE outbox.retries` blocks write-backs only for the rows that it locks. The events queued behind such a
/// row, here more than one batch, must not displace other aggregates.
#[tokio::test(start_paused = true)]
async fn locked_retry_row_delays_only_its_aggregate() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, nth| match (&*event.aggregate_id, nth) {
        ("1" | "2", 1 | 2) => Scripted::fail(ErrorKind::Failed),
        ("3", _) => Scripted::fail(ErrorKind::Rejected),
        _ => Scripted::Confirm,
    }));
    let mut config = dead_lettering();
    (config.retry_initial, config.retry_max, config.max_batch_bytes) = (SECOND, SECOND, 1024);
    let backlog = workload(80, 150, 300);
    insert(&store, [1].repeat(backlog));
    let running = run(config, &store, &publisher);
    store.wait_until(|view| view.retry(1).is_some()).await;
    let session = lock(&store, [1]);
    running.status(|status| status.locked == 1).await;
    insert(&store, [2, 2, 3, 4]);
    store.wait_until(|view| view.pending() == backlog).await;
    assert_eq!(store.view(|view| view.retry(1).map(|row| row.attempts)), Some(1));
    session.rollback();
    settled(&store).await;
    publisher.view(|view| assert_eq!((view.copies(), view.inversions().len()), (0, 0)));
    store.view(|view| assert_eq!((view.retries().len(), view.dead_letters().len()), (0, 1)));
    running.status(|status| status.locked == 0).await;
    running.stop().await;
}

/// In crash recovery, each event waits for earlier deletions, except for those of locked rows.
#[tokio::test(start_paused = true)]
async fn crash_recovery_does_not_wait_for_locked_events() {
    let store = MemoryStore::new();
    insert(&store, 0..30);
    for _ in 0..2 {
        let publisher = Arc::new(MemoryPublisher::new().with_latency(100 * SECOND));
        let running = run(config(), &store, &publisher);
        running.status(|status| status.owner).await;
        running.kill().await;
        store.end_leases(ROUTE);
    }
    let session = lock(&store, [1, 2]);
    let publisher = Arc::new(MemoryPublisher::new());
    let (running, begun) = (run(config(), &store, &publisher), Instant::now());
    store.wait_until(|view| view.pending() == 2).await;
    assert!(begun.elapsed() < 5 * SECOND, "{:?}", begun.elapsed());
    session.rollback();
    settled(&store).await;
    assert_eq!(publisher.delivered().len(), 30);
    running.stop().await;
}
