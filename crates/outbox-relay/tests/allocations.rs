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
    Promotion, PublishError, PublishReport, Publisher, ReadBatch, ReadRequest, Receipt, Renewal, RetryState, Routes,
    Selection, Store, StoreError, SweepPage, WriteBack, WriteBackStatus,
};
use outbox_relay::{Ordering, Route, RouteConfig};
use outbox_testkit::memory::MemoryStore;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

/// Allowed allocations per 1,000 events: one per event for its aggregate's queue, plus the amortized cost of reads,
/// batches and settles.
const MOST_FOR_1000: u64 = 1_100;

/// Runs a future without counting its allocations.
async fn aside<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|context| {
        let mut polled = Poll::Pending;
        opt_out(|| polled = work.as_mut().poll(context));
        polled
    })
    .await
}

#[derive(Debug)]
struct Aside<T>(T);

type Answer<T> = Result<T, StoreError>;

#[async_trait]
impl Store for Aside<MemoryStore> {
    async fn acquire(&self, route: &Selection, lease: Duration) -> Answer<Acquisition> {
        aside(self.0.acquire(route, lease)).await
    }

    async fn take_more(&self, ownership: &Ownership) -> Answer<Acquisition> {
        aside(self.0.take_more(ownership)).await
    }

    async fn renew(&self, ownership: &Ownership, condition: &Condition) -> Answer<Renewal> {
        aside(self.0.renew(ownership, condition)).await
    }

    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> Answer<()> {
        aside(self.0.give_back(ownership, buckets)).await
    }

    async fn release(&self, ownership: &Ownership) -> Answer<()> {
        aside(self.0.release(ownership)).await
    }

    async fn open_lane(&self, ownership: &Ownership) -> Answer<Box<dyn Lane>> {
        Ok(Box::new(Aside(aside(self.0.open_lane(ownership)).await?)))
    }

    async fn open_unrouted_lane(&self, routes: &Routes) -> Answer<Box<dyn Lane>> {
        aside(self.0.open_unrouted_lane(routes)).await
    }

    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> Answer<Vec<i64>> {
        aside(self.0.settle(route, confirmed)).await
    }

    async fn promote(&self, route: &str) -> Answer<Promotion> {
        aside(self.0.promote(route)).await
    }

    async fn write_back(&self, ownership: &Ownership, changes: &[WriteBack]) -> Answer<Vec<WriteBackStatus>> {
        aside(self.0.write_back(ownership, changes)).await
    }

    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> Answer<()> {
        aside(self.0.forget_deaths(ownership, buckets)).await
    }

    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> Answer<Vec<RetryState>> {
        aside(self.0.retry_states(route, waiting)).await
    }
}

#[async_trait]
impl Lane for Aside<Box<dyn Lane>> {
    async fn read(&mut self, request: ReadRequest) -> Answer<ReadBatch> {
        aside(self.0.read(request)).await
    }

    async fn sweep(&mut self, after: i64) -> Answer<SweepPage> {
        aside(self.0.sweep(after)).await
    }

    fn turn_to(&mut self, buckets: Buckets, gained: Buckets) {
        self.0.turn_to(buckets, gained);
    }
}

/// A publisher that acknowledges every event immediately.
#[derive(Debug)]
struct Confirms;

#[async_trait]
impl Publisher for Confirms {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("anywhere")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        aside(async {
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
            let route = Route::new(config, Arc::new(Aside(store.clone())), Arc::new(Confirms)).expect("a valid config");
            let running = tokio::spawn(route.run(shutdown.clone().cancelled_owned()));
            aside(store.wait_until(|view| view.pending() == 0)).await;
            shutdown.cancel();
            running.await.expect("run does not panic").expect("run succeeds");
        });
    });
    counted.count_total
}

#[test]
fn allocations_per_event_stay_within_budget() {
    for ordering in [Ordering::Aggregate, Ordering::None] {
        // Subtracting two runs cancels out the cost of startup and shutdown.
        let thousandths = (allocations(ordering, 30_000) - allocations(ordering, 10_000)) / 20;
        println!("{ordering:?}: {thousandths} allocations for 1000 events");
        assert!(thousandths <= MOST_FOR_1000, "{ordering:?}: {thousandths} allocations for 1000 events");
    }
}
