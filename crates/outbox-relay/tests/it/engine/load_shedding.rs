//! An endpoint that refuses excess requests gets as many as it can handle.

use std::borrow::Cow;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{CallMode, Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, RequestLimits};
use outbox_relay::DestinationState;
use outbox_testkit::memory::{Call, MemoryPublisher, MemoryStore};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::engine::fixture::{MILLI, SECOND, assert_once_in_order, config, elapse, insert, run, settled};

const WORK: Duration = Duration::from_millis(200);

/// A webhook with default settings, whose endpoint answers 429 while all its workers are busy.
#[derive(Debug)]
struct Endpoint {
    workers: Semaphore,
    handled: MemoryPublisher,
    refusals: AtomicU32,
    /// The URL has placeholders, so errors name their topic.
    is_template: bool,
    aggregates_per_request: usize,
    retry_after: Option<Duration>,
    refused_at: Mutex<Option<Instant>>,
}

impl Endpoint {
    fn new(workers: u32) -> Self {
        Self {
            workers: Semaphore::new(workers as usize),
            handled: MemoryPublisher::new().with_latency(WORK),
            refusals: AtomicU32::new(0),
            is_template: false,
            aggregates_per_request: 1,
            retry_after: None,
            refused_at: Mutex::default(),
        }
    }

    fn is_delayed(&self) -> bool {
        let refused_at = *self.refused_at.lock().unwrap();
        refused_at.zip(self.retry_after).is_some_and(|(at, delay)| at.elapsed() < delay)
    }
}

#[async_trait]
impl Publisher for Endpoint {
    fn capabilities(&self) -> Capabilities {
        let mut limits = RequestLimits::new(32).with_aggregates_per_request(self.aggregates_per_request);
        limits.per_topic = self.is_template.then_some(24);
        Capabilities::CAUTIOUS.with_calls(CallMode::Requests(limits))
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("url")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if self.is_delayed() {
            // The blocked event fails the test.
            let error = PublishError::new(ErrorKind::Rejected, "sent during Retry-After");
            return PublishReport::all_failed(events.len(), &error);
        }
        if let Ok(_worker) = self.workers.try_acquire() {
            return self.handled.publish(events).await;
        }
        elapse(2 * MILLI).await;
        self.refusals.fetch_add(1, Relaxed);
        *self.refused_at.lock().unwrap() = Some(Instant::now());
        let mut error = PublishError::new(ErrorKind::Throttled, "429");
        if let Some(delay) = self.retry_after {
            error = error.with_retry_delay(delay);
        }
        if self.is_template {
            error = error.with_topic("url").ambiguous();
        }
        PublishReport::all_failed(events.len(), &error)
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.is_delayed() { Err(PublishError::new(ErrorKind::Throttled, "Retry-After")) } else { Ok(()) }
    }

    async fn close(&self) {}
}

#[tokio::test(start_paused = true)]
async fn endpoint_runs_near_its_capacity_and_nothing_pauses() {
    for is_template in [false, true] {
        for workers in [1, 4, 16] {
            let (store, endpoint) = (MemoryStore::new(), Arc::new(Endpoint { is_template, ..Endpoint::new(workers) }));
            let events = 50 * workers;
            insert(&store, (0..events).map(|n| n % (events / 2)));
            let running = run(config(), &store, &endpoint);
            // The endpoint needs 10 s for the events, so 12.5 s is 0.8 of its capacity.
            for _ in 0..250 {
                elapse(50 * MILLI).await;
                assert_eq!(running.health.status().destination, DestinationState::Up, "{workers}, {is_template}");
            }
            assert_once_in_order(&store, &endpoint.handled, events as usize);
            assert!(endpoint.refusals.load(Relaxed) < 32 + events / 4, "{endpoint:?}");
            running.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broker_with_small_batches_gets_as_many_full_requests_as_it_accepts() {
    let store = MemoryStore::new();
    let endpoint = Arc::new(Endpoint { aggregates_per_request: 10, ..Endpoint::new(4) });
    insert(&store, (0..2_000).map(|n| n % 500));
    let running = run(config(), &store, &endpoint);

    // The endpoint needs 10 s for 200 full requests.
    elapse(15 * SECOND).await;
    assert_once_in_order(&store, &endpoint.handled, 2_000);
    let refusals = endpoint.refusals.load(Relaxed);
    assert!((1..32 + 100).contains(&refusals), "{refusals} refusals");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honoured_and_rarely_provoked() {
    for is_template in [false, true] {
        let store = MemoryStore::new();
        let endpoint = Arc::new(Endpoint { is_template, retry_after: Some(SECOND), ..Endpoint::new(4) });
        insert(&store, 0..600);
        let running = run(config(), &store, &endpoint);
        elapse(37 * SECOND).await;
        assert_once_in_order(&store, &endpoint.handled, 600);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn endpoint_that_refuses_everything_pauses_and_then_regains_its_concurrency() {
    let (store, endpoint) = (MemoryStore::new(), Arc::new(Endpoint::new(0)));
    insert(&store, 0..100);
    let running = run(config(), &store, &endpoint);
    for _ in 0..20 {
        elapse(SECOND).await;
        assert!(matches!(running.health.status().destination, DestinationState::Paused(_)));
    }
    assert!(endpoint.refusals.load(Relaxed) < 32 + 30, "{endpoint:?}");
    endpoint.workers.add_permits(32);
    settled(&store).await;
    assert_eq!(endpoint.handled.view(|view| view.most_in_flight()), 32);
    running.stop().await;
}

/// Between two successes, there is enough time for a relay with a fault to yield.
#[tokio::test(start_paused = true)]
async fn relay_whose_slow_endpoint_sheds_load_keeps_its_buckets() {
    let store = MemoryStore::new();
    let own_store = store.another_relay();
    let busy = Arc::new(Endpoint { handled: MemoryPublisher::new().with_latency(14 * SECOND), ..Endpoint::new(2) });
    let shedding = run(config().with_poll_interval(WORK), &own_store, &busy);
    let other = run(config().with_poll_interval(WORK), &store, &Arc::new(Endpoint::new(32)));
    elapse(15 * SECOND).await;
    insert(&store, 0..100);
    elapse(40 * SECOND).await;
    assert!(busy.refusals.load(Relaxed) > 0);
    assert_eq!((own_store.calls(Call::Release), shedding.health.status().buckets), (0, 32));
    shedding.stop().await;
    other.stop().await;
}
