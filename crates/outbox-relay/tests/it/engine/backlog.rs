//! Backlogs that exceed the in-memory queue, including those behind stuck aggregates.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use outbox_core::{CallMode, Capabilities, ErrorKind, Payload, PublishError, RequestLimits};
use outbox_fixtures::tier::workload;
use outbox_relay::Ordering;
use outbox_testkit::memory::{Call, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{MILLI, SECOND, assert_once_in_order, config, elapse, event, insert, run, settled};

// A stuck aggregate must not starve the others, and its cost must not grow with its backlog.
#[tokio::test(start_paused = true)]
async fn stuck_aggregate_with_a_deep_backlog_does_not_starve_others() {
    let deep: usize = workload(1_000, 2_000, 5_000);
    let store = MemoryStore::new();
    let recovered = Arc::new(AtomicBool::new(false));
    let is_recovered = Arc::clone(&recovered);
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| {
        let broken = event.aggregate_id == "a" && !is_recovered.load(Relaxed);
        if broken { Scripted::fail(ErrorKind::Failed) } else { Scripted::Confirm }
    }));
    insert(&store, ["a"].repeat(deep));
    insert(&store, (0..2_000).map(|n| n % 200));
    let mut config = config();
    (config.max_attempts, config.retry_initial, config.retry_max) = (1_000, 5 * SECOND, 10 * SECOND);
    let poll = config.poll_interval;
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    publisher.wait_for(2_000).await;
    assert!(begun.elapsed() < SECOND, "the others waited {:?}", begun.elapsed());
    elapse(60 * SECOND).await;
    let inserted = Instant::now();
    insert(&store, ["z"]);
    publisher.wait_for(2_001).await;
    assert!(inserted.elapsed() < 2 * poll, "z waited {:?}", inserted.elapsed());
    let (gauges, spilled) = (running.health.gauges(), running.health.counters().spilled);
    assert!(gauges.waiting <= 64 && gauges.spilled_aggregates == 1);
    assert!(spilled < deep as u64 + 500, "a stuck aggregate must not be reread repeatedly: {spilled:?}");

    let (reads, healed) = (store.calls(Call::Read), Instant::now());
    recovered.store(true, Relaxed);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, deep + 2_001);
    let reads = store.calls(Call::Read) - reads;
    let polls = u64::try_from(healed.elapsed().as_millis() / 40).unwrap();
    assert!(reads <= polls + 250, "expected 48 events per read: {reads} reads, {polls} of them polls");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn waiting_events_stay_within_the_queue_limit() {
    for ordering in [Ordering::Aggregate, Ordering::None] {
        let store = MemoryStore::new();
        let recovered = Arc::new(AtomicBool::new(false));
        let is_recovered = Arc::clone(&recovered);
        let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| {
            if is_recovered.load(Relaxed) { Scripted::Confirm } else { Scripted::fail(ErrorKind::Failed) }
        }));
        insert(&store, (0..400).map(|n| n % 50));
        let mut config = config();
        (config.ordering, config.queue_events, config.max_attempts) = (ordering, 10, 1_000);
        config.retry_max = 20 * SECOND;
        config.full_sweep_interval = SECOND;
        let running = run(config, &store, &publisher);
        for _ in 0..100 {
            elapse(300 * MILLI).await;
            let waiting = running.health.gauges().waiting;
            assert!(waiting <= 10, "{waiting} events wait in memory");
        }
        assert!(running.health.counters().spilled >= 300);
        let reads = store.calls(Call::Read);
        assert!(reads < 5_000, "{reads} reads in 30 s");
        recovered.store(true, Relaxed);
        settled(&store).await;
        publisher.view(|view| {
            assert_eq!((view.delivered().len(), view.copies()), (400, 0));
            assert!(ordering == Ordering::None || view.inversions().is_empty());
        });
        assert_eq!(running.health.counters().late_full_sweep, 0);
        assert_eq!(running.health.gauges().spilled_aggregates, 0);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn paused_topic_backlog_is_not_reread_repeatedly() {
    let store = MemoryStore::new();
    let recovered = Arc::new(AtomicBool::new(false));
    let is_recovered = Arc::clone(&recovered);
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| {
        if event.aggregate_type == "order" || is_recovered.load(Relaxed) {
            return Scripted::Confirm;
        }
        Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("invoice"))
    }));
    for n in 0..3_000 {
        let invoice = outbox_core::NewEvent::new("invoice", n.to_string(), "sent", Payload::raw_json("{}"));
        store.insert(&invoice);
    }
    let mut config = config();
    config.queue_events = 100;
    let running = run(config, &store, &publisher);
    elapse(SECOND).await;
    let (spilled, begun) = (running.health.counters().spilled, Instant::now());
    while begun.elapsed() < 50 * SECOND {
        store.insert(&event("o"));
        elapse(SECOND).await;
    }
    let again = running.health.counters().spilled - spilled;
    assert_eq!(again, 0, "events of the paused topic were read again");
    assert!(running.health.gauges().waiting <= 101);
    recovered.store(true, Relaxed);
    let healed = Instant::now();
    settled(&store).await;
    assert!(healed.elapsed() < 5 * SECOND, "took {:?}", healed.elapsed());
    publisher.view(|view| assert_eq!((view.delivered().len(), view.copies()), (3_050, 0)));
    running.stop().await;
}

/// A paused topic's backlog is rescanned at most once per minute, even if it spans many aggregates and exceeds a batch.
#[tokio::test(start_paused = true)]
async fn long_paused_topic_is_rescanned_at_most_once_per_minute() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| {
        Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("order"))
    }));
    insert(&store, (0..1_000).map(|n| n % 250));
    let mut config = config();
    (config.queue_events, config.batch_size, config.window) = (100, 50, 50);
    let running = run(config, &store, &publisher);
    elapse(10 * SECOND).await;
    let (reads, before) = (store.calls(Call::Read), running.health.counters().spilled);
    let minutes: u32 = workload(2, 4, 10);
    elapse(minutes * 60 * SECOND).await;
    let (reads, polls) = (store.calls(Call::Read) - reads, u64::from(minutes) * 60_000 / 47);
    let again = running.health.counters().spilled - before;
    let rescans = u64::from(minutes) + 1;
    assert!(again <= rescans * 1_000, "{again} events were read again in {minutes} minutes");
    assert!(reads <= polls + rescans * 50, "{reads} reads, {polls} of them polls");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_spread_over_fifty_aggregates_is_delivered_without_spilling() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new().with_latency(MILLI)));
    let events: usize = workload(2_000, 12_000, 20_000);
    insert(&store, (0..events).map(|n| n % 50));
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, events);
    assert_eq!(running.health.counters().spilled, 0);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn queued_backlog_of_slow_aggregates_does_not_starve_a_newer_aggregate() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new().with_latency(SECOND)));
    let events = workload(2_000, 9_000, 9_000);
    insert(&store, (0..events).map(|n| n % 25));
    let last = store.insert(&event("last"));
    let running = run(config(), &store, &publisher);
    elapse(2 * SECOND).await;
    assert!(publisher.delivered_ids().contains(&last.id));
    settled(&store).await;
    assert_once_in_order(&store, &publisher, events + 1);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn event_of_another_aggregate_does_not_wait_for_the_backlog_of_a_busy_aggregate() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new().with_latency(10 * MILLI)));
    insert(&store, ["hot"].repeat(1_000));
    let running = run(config(), &store, &publisher);
    publisher.wait_for(200).await;
    let new = store.insert(&event("new"));
    publisher.wait_for(300).await;
    assert!(publisher.delivered_ids().contains(&new.id));
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 1_001);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stuck_aggregate_does_not_make_the_others_spill() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI).with_script(|event, _| {
        if event.aggregate_id == "0" { Scripted::fail(ErrorKind::Failed) } else { Scripted::Confirm }
    }));
    let events: usize = workload(2_000, 12_000, 20_000);
    insert(&store, (0..events).map(|n| n % 50));
    let running = run(config(), &store, &publisher);
    let stuck = events / 50;
    publisher.wait_for(events - stuck).await;
    let spilled = running.health.counters().spilled;
    assert!(spilled <= stuck as u64, "{spilled} events were spilled, but the stuck aggregate has only {stuck}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn events_are_split_into_concurrent_batches_only_if_the_publisher_supports_pipelining() {
    for (capabilities, calls) in
        [(Capabilities::CAUTIOUS, 1), (Capabilities::CAUTIOUS.with_calls(CallMode::PipelinedBatches), 2)]
    {
        let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new().with_capabilities(capabilities)));
        insert(&store, 0..50);
        let running = run(config(), &store, &publisher);
        settled(&store).await;
        assert_once_in_order(&store, &publisher, 50);
        assert_eq!(publisher.view(|view| view.publishes()), calls);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn busy_broker_with_small_batches_gets_only_full_requests() {
    let calls = CallMode::Requests(RequestLimits::new(64).with_aggregates_per_request(10));
    let broker = MemoryPublisher::new().with_capabilities(Capabilities::CAUTIOUS.with_calls(calls));
    let publisher = Arc::new(broker.with_latency(100 * SECOND));
    let store = MemoryStore::new();
    let running = run(config().with_poll_interval(SECOND).with_publish_timeout(600 * SECOND), &store, &publisher);

    // The first 16 events go alone, the next ten share a request, and the last four wait for a response.
    for aggregate in 0..30 {
        insert(&store, [aggregate]);
        elapse(2 * SECOND).await;
    }
    assert_eq!(publisher.view(|view| (view.publishes(), view.delivered().len())), (17, 26));

    elapse(200 * SECOND).await;
    assert_once_in_order(&store, &publisher, 30);
    assert_eq!(publisher.view(|view| view.publishes()), 18);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn ordered_batch_takes_an_equal_share_of_events_from_each_aggregate() {
    let capabilities = Capabilities::CAUTIOUS.keeping_order_in_batch();
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new().with_capabilities(capabilities)));
    insert(&store, (0..10_000).map(|n| n % 50));
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 10_000);
    let delivered = publisher.delivered_ids();
    let span = |batch: &[i64]| batch.iter().max().unwrap() - batch.iter().min().unwrap() + 1;
    let spans: Vec<i64> = delivered.chunks(1_000).map(span).collect();
    assert_eq!(spans[0], 1_000, "the first batch has an equal share of every aggregate");
    assert!(spans.iter().any(|span| *span > 1_000), "after a full batch, two calls take half of the aggregates each");
    assert!(spans.iter().all(|span| *span <= 2_000), "no aggregate falls behind by more than a batch: {spans:?}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_backlog_of_100_aggregates_does_not_delay_another() {
    let store = MemoryStore::new();
    let webhook = MemoryPublisher::new()
        .with_capabilities(Capabilities::CAUTIOUS.with_calls(CallMode::Requests(RequestLimits::new(16))));
    let publisher = Arc::new(webhook.with_latency(50 * MILLI));
    insert(&store, (0..workload(4_000, 40_000, 40_000)).map(|n| n % 100));
    insert(&store, ["other"]);
    let running = run(config(), &store, &publisher);
    elapse(SECOND).await;
    assert!(publisher.delivered().iter().any(|event| event.aggregate_id == "other"));
    assert_eq!(publisher.view(|view| view.inversions().len()), 0);
    running.stop().await;
}
