//! Normal delivery: each event arrives once and in order, using few store calls.

use std::sync::Arc;

use outbox_core::{Capabilities, ErrorKind};
use outbox_relay::Ordering;
use outbox_testkit::memory::{Call, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{MILLI, SECOND, assert_once_in_order, config, elapse, event, insert, run, settled};

#[tokio::test(start_paused = true)]
async fn ten_thousand_events_arrive_once_and_in_order() {
    for capabilities in [Capabilities::CAUTIOUS, Capabilities::CAUTIOUS.keeping_order_in_batch()] {
        let store = MemoryStore::new();
        let publisher = Arc::new(MemoryPublisher::new().with_capabilities(capabilities).with_latency(2 * MILLI));
        insert(&store, (0..5_000).map(|n| n % 100));
        let running = run(config(), &store, &publisher);
        for batch in 0..50 {
            insert(&store, (0..100).map(|n| (n * 7 + batch) % 100));
            elapse(3 * MILLI).await;
        }
        settled(&store).await;
        assert_once_in_order(&store, &publisher, 10_000);
        let overlaps = publisher.view(|view| view.overlaps());
        assert!(
            capabilities.keeps_order_in_batch || overlaps == 0,
            "{overlaps} events were sent while a predecessor was in flight"
        );
        assert_eq!(running.health.counters().published, 10_000);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn delivery_uses_the_expected_number_of_store_calls() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    insert(&store, 0..1_500);
    let running = run(config(), &store, &publisher);
    publisher.wait_for(1_500).await;
    let calls = |call| store.calls(call);
    // 1,500 events take two reads of at most 1,000. The second reaches the end of the backlog, so there is no third.
    assert_eq!(calls(Call::Read), 2);
    settled(&store).await;
    assert_eq!([calls(Call::Acquire), calls(Call::OpenLane), calls(Call::Renew)], [1, 1, 1]);
    assert_eq!(calls(Call::Settle), 2);
    assert_eq!([calls(Call::WriteBack), calls(Call::RetryStates), calls(Call::Sweep), calls(Call::Release)], [0; 4]);
    // The events of each read are published in one call.
    assert_eq!(publisher.view(|view| view.publishes()), 2);
    assert_eq!(publisher.checks(), 1);
    running.stop().await;
    assert_eq!([store.calls(Call::Release), store.calls(Call::Renew)], [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn idle_route_delivers_within_one_poll_interval() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config(), &store, &publisher);
    elapse(10 * SECOND).await;
    let reads = store.calls(Call::Read);
    assert!((180..=230).contains(&reads), "{reads} reads in 200 intervals");
    for n in 0..20 {
        let inserted = Instant::now();
        insert(&store, [n]);
        publisher.wait_for(n + 1).await;
        assert!(inserted.elapsed() <= 60 * MILLI, "took {:?}", inserted.elapsed());
        settled(&store).await;
        assert!(inserted.elapsed() <= 160 * MILLI, "deleted after {:?}", inserted.elapsed());
    }
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn late_commit_is_delivered_before_its_successor() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config(), &store, &publisher);
    let mut late = store.begin();
    let first = late.insert(&event("a"));
    let others = insert(&store, (0..50).map(|n| format!("b{n}")));
    settled(&store).await;
    elapse(10 * SECOND).await;
    late.commit();
    let committed = Instant::now();
    let next = insert(&store, ["a"]);
    settled(&store).await;
    assert!(committed.elapsed() < SECOND);
    assert_once_in_order(&store, &publisher, 52);
    assert_eq!(publisher.delivered_ids()[50..], [first.id, next[0].id]);
    assert!(first.id < others[0].id);
    let counters = running.health.counters();
    assert_eq!([counters.late_look_back, counters.late_full_sweep], [1, 0]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn commit_with_lower_ids_follows_a_delivered_event_of_its_aggregate() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config(), &store, &publisher);

    let mut late = store.begin();
    let late_ids = ["a", "a"].map(|aggregate| late.insert(&event(aggregate)).id);
    let first = insert(&store, ["a"]);
    settled(&store).await;
    late.commit();
    let last = insert(&store, ["a"]);
    settled(&store).await;

    assert_eq!(publisher.delivered_ids(), [first[0].id, late_ids[0], late_ids[1], last[0].id]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn window_limits_events_in_flight() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(20 * MILLI));
    insert(&store, 0..500);
    let mut config = config();
    (config.window, config.batch_size) = (30, 8);
    let running = run(config, &store, &publisher);
    settled(&store).await;
    assert_eq!(publisher.view(|view| view.most_in_flight()), 30);
    assert_once_in_order(&store, &publisher, 500);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn event_exceeding_all_byte_limits_is_sent_in_its_own_batch() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    insert(&store, (0..30).map(|n| n % 10));
    let mut config = config();
    (config.window_bytes, config.max_batch_bytes, config.queue_bytes) = (1, 1, 1);
    let running = run(config, &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 30);
    assert_eq!(publisher.view(|view| view.most_in_flight()), 1);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unordered_route_delivers_later_events_while_an_earlier_one_awaits_its_retry() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    publisher.set_script(|event, nth| match (event.id, nth) {
        (1, 1) => Scripted::fail(ErrorKind::Failed),
        _ => Scripted::Confirm,
    });
    insert(&store, ["a"; 40]);
    let mut config = config();
    (config.ordering, config.retry_initial, config.retry_max) = (Ordering::None, 5 * SECOND, 5 * SECOND);
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    publisher.wait_for(39).await;
    assert!(begun.elapsed() < SECOND);
    settled(&store).await;
    assert!(begun.elapsed() >= 5 * SECOND);
    assert_eq!(publisher.delivered_ids().last(), Some(&1));
    assert_eq!(publisher.view(|view| view.copies()), 0);
    running.stop().await;
}
