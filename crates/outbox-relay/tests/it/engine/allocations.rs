//! Counts the engine's heap allocations, a measure that does not depend on the machine. Allocations of the store and
//! the publisher, including the events, are excluded; the boxed future of each call is counted.

use std::borrow::Cow;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use allocation_counter::{measure, opt_out};
use async_trait::async_trait;
use outbox_core::{
    Acquisition, Buckets, Capabilities, Condition, Confirmed, Envelope, EventId, Lane, NewEvent, Ownership, Payload,
    Promotion, PublishError, PublishReport, Publisher, ReadBatch, ReadRequest, Receipt, Renewal, RetryState,
    RouteReport, Routes, Selection, Store, StoreError, SweepPage, WriteBack, WriteBackStatus,
};
use outbox_fixtures::tier::workload;
use outbox_relay::{Ordering, Relay, RouteConfig};
use outbox_testkit::memory::MemoryStore;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

/// Allowed allocations per 1,000 events: one per event for its aggregate's queue, plus the amortized cost of reads,
/// batches and settles.
const MAX_PER_1000_EVENTS: u64 = 1_100;

/// Runs a future without counting its allocations.
async fn uncounted<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|context| {
        let mut polled = Poll::Pending;
        opt_out(|| polled = work.as_mut().poll(context));
        polled
    })
    .await
}

#[derive(Debug)]
struct Uncounted<T>(T);

type StoreResult<T> = Result<T, StoreError>;

#[async_trait]
impl Store for Uncounted<MemoryStore> {
    async fn acquire(&self, route: &Selection, lease: Duration, report: &RouteReport) -> StoreResult<Acquisition> {
        uncounted(self.0.acquire(route, lease, report)).await
    }

    async fn take_more(&self, ownership: &Ownership) -> StoreResult<Acquisition> {
        uncounted(self.0.take_more(ownership)).await
    }

    async fn renew(&self, ownership: &Ownership, condition: &Condition, report: &RouteReport) -> StoreResult<Renewal> {
        uncounted(self.0.renew(ownership, condition, report)).await
    }

    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> StoreResult<()> {
        uncounted(self.0.give_back(ownership, buckets)).await
    }

    async fn release(&self, ownership: &Ownership) -> StoreResult<()> {
        uncounted(self.0.release(ownership)).await
    }

    async fn open_lane(&self, ownership: &Ownership) -> StoreResult<Box<dyn Lane>> {
        Ok(Box::new(Uncounted(uncounted(self.0.open_lane(ownership)).await?)))
    }

    async fn open_unrouted_lane(&self, routes: &Routes) -> StoreResult<Box<dyn Lane>> {
        uncounted(self.0.open_unrouted_lane(routes)).await
    }

    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> StoreResult<Vec<i64>> {
        uncounted(self.0.settle(route, confirmed)).await
    }

    async fn promote(&self, route: &str) -> StoreResult<Promotion> {
        uncounted(self.0.promote(route)).await
    }

    async fn write_back(&self, ownership: &Ownership, changes: &[WriteBack]) -> StoreResult<Vec<WriteBackStatus>> {
        uncounted(self.0.write_back(ownership, changes)).await
    }

    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> StoreResult<()> {
        uncounted(self.0.forget_deaths(ownership, buckets)).await
    }

    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> StoreResult<Vec<RetryState>> {
        uncounted(self.0.retry_states(route, waiting)).await
    }
}

#[async_trait]
impl Lane for Uncounted<Box<dyn Lane>> {
    async fn read(&mut self, request: ReadRequest) -> StoreResult<ReadBatch> {
        uncounted(self.0.read(request)).await
    }

    async fn sweep(&mut self, after: i64) -> StoreResult<SweepPage> {
        uncounted(self.0.sweep(after)).await
    }

    fn set_buckets(&mut self, buckets: Buckets, gained: Buckets) {
        self.0.set_buckets(buckets, gained);
    }
}

/// A publisher that acknowledges every event immediately.
#[derive(Debug)]
struct AckingPublisher;

#[async_trait]
impl Publisher for AckingPublisher {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("anywhere")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        uncounted(async {
            let mut report = PublishReport::unfilled(events.len());
            (0..events.len()).for_each(|event| report.set(event, Ok(Receipt::confirmed())));
            report
        })
        .await
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

/// Counts the allocations of a route that starts, publishes `events` events and stops.
fn allocations(ordering: Ordering, events: usize) -> u64 {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    let counted = measure(|| {
        runtime.block_on(async {
            let mut config = RouteConfig::new("orders");
            config.ordering = ordering;
            let store = MemoryStore::new();
            opt_out(|| {
                for number in 0..events {
                    let aggregate = (number % 5_000).to_string();
                    store.insert(&NewEvent::new("order", aggregate, "order.placed", Payload::raw_json("{}")));
                }
            });
            let shutdown = CancellationToken::new();
            let relay = Relay::builder(Arc::new(Uncounted(store.clone())))
                .promoting_every(RouteConfig::MAX_DURATION)
                .publish(config, AckingPublisher)
                .build()
                .expect("a valid config");
            let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
            uncounted(store.wait_until(|view| view.pending() == 0)).await;
            shutdown.cancel();
            running.await.expect("run does not panic").expect("run succeeds");
        });
    });
    counted.count_total
}

#[test]
fn allocations_per_event_stay_within_budget() {
    for ordering in [Ordering::Aggregate, Ordering::None].into_iter().take(workload(1, 2, 2)) {
        // Subtracting two runs cancels out the cost of startup and shutdown.
        let per_1000_events = (allocations(ordering, 30_000) - allocations(ordering, 10_000)) / 20;
        println!("{ordering:?}: {per_1000_events} allocations for 1000 events");
        assert!(per_1000_events <= MAX_PER_1000_EVENTS, "{ordering:?}: {per_1000_events} allocations for 1000 events");
    }
}
