//! Several events of one aggregate per publish call.

use std::sync::Arc;

use outbox_core::ErrorKind;
use outbox_fixtures::tier::workload;
use outbox_relay::OnDead;
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};

use crate::engine::fixture::{MILLI, SECOND, assert_once_in_order, config, elapse, insert, run, settled};

fn batching(max_run: usize) -> MemoryPublisher {
    MemoryPublisher::new().with_ordered_batches(max_run).with_latency(10 * MILLI)
}

#[tokio::test(start_paused = true)]
async fn busy_aggregate_is_published_in_large_batches_without_starving_other_aggregates() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(batching(usize::MAX)));
    let hot = workload(16_000, 30_000, 30_000);
    insert(&store, std::iter::repeat_n("hot", hot));
    let cold = insert(&store, ["cold"])[0].id;
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, hot + 1);
    let calls = publisher.view(|view| view.publishes());
    assert!(calls <= 60, "{calls} calls");
    let position = publisher.delivered_ids().iter().position(|id| *id == cold).unwrap();
    assert!(position < 15_000, "the cold event waited for {position} others");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn events_left_unsent_by_an_ordered_batch_are_sent_next_without_backoff() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(batching(3)));
    insert(&store, std::iter::repeat_n("a", 300));
    let (running, started) = (run(config(), &store, &publisher), tokio::time::Instant::now());
    publisher.wait_for(300).await;
    assert!(started.elapsed() < 110 * 10 * MILLI, "{:?}", started.elapsed());
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 300);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn blocked_event_is_not_overtaken_within_a_batch() {
    let script = |event: &outbox_core::Envelope, _| match event.id {
        5 => Scripted::fail(ErrorKind::Rejected),
        _ => Scripted::Confirm,
    };
    let (store, publisher) = (MemoryStore::new(), Arc::new(batching(usize::MAX).with_script(script)));
    insert(&store, ["a"; 10]);
    let running = run(config().with_on_dead(OnDead::Block), &store, &publisher);
    elapse(60 * SECOND).await;
    assert_eq!(publisher.delivered_ids(), [1, 2, 3, 4]);
    assert!(store.view(|view| view.retry(5).is_some_and(|row| row.blocked)));
    running.stop().await;
}
