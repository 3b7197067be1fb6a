//! An event that is refused without using an attempt leaves the groups, so that it does not keep failing them.

use std::borrow::Cow;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use outbox_core::{
    CallMode, Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, Receipt, RequestLimits,
};
use outbox_testkit::memory::MemoryStore;
use tokio::time::Instant;

use crate::engine::fixture::{MILLI, SECOND, assert_no_attempts_used, config, elapse, insert, run, settled};

const REFUSED: &str = "refused";

/// Singles out the event of the aggregate [`REFUSED`] in each call that has it.
#[derive(Debug, Default)]
struct Receiver {
    /// A consumer's batch handler defers the call's other events. A webhook acknowledges them.
    is_handler: bool,
    /// The length of each call with that event.
    refused_calls: Mutex<Vec<usize>>,
}

fn batched_requests() -> RequestLimits {
    let mut limits = RequestLimits::new(8);
    limits.events_per_request = Some(100);
    limits
}

#[async_trait]
impl Publisher for Receiver {
    fn capabilities(&self) -> Capabilities {
        let limits = batched_requests();
        let calls =
            if self.is_handler { CallMode::Handlers(limits.with_per_topic(8)) } else { CallMode::Requests(limits) };
        Capabilities::CAUTIOUS.with_calls(calls)
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("placed")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        elapse(10 * MILLI).await;
        let has_refused = events.iter().any(|event| event.aggregate_id == REFUSED);
        if has_refused {
            self.refused_calls.lock().unwrap().push(events.len());
        }

        let outcome = |event: &Envelope| match (event.aggregate_id == REFUSED, self.is_handler) {
            (true, true) => Err(PublishError::new(ErrorKind::Unavailable, "down").with_topic("placed")),
            (true, false) => Err(PublishError::new(ErrorKind::Throttled, "429")),
            (false, true) if has_refused => Err(PublishError::deferred()),
            (false, _) => Ok(Receipt::confirmed()),
        };
        events.iter().map(outcome).collect()
    }

    fn accepts_ordered_batches(&self, _: &Envelope) -> bool {
        true
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

#[tokio::test(start_paused = true)]
async fn refused_event_is_sent_alone_while_the_others_drain() {
    for is_handler in [false, true] {
        let (store, receiver) = (MemoryStore::new(), Arc::new(Receiver { is_handler, ..Receiver::default() }));
        insert(&store, [REFUSED]);
        insert(&store, 0..30);
        let running = run(config(), &store, &receiver);

        for order in 30..60 {
            elapse(SECOND).await;
            insert(&store, [order]);
        }
        elapse(10 * SECOND).await;
        assert_eq!(store.view(|view| view.ids()), [1], "{is_handler}");
        assert_no_attempts_used(&store);

        let calls = receiver.refused_calls.lock().unwrap().clone();
        assert!(calls[0] > 1 && calls.len() > 1 && calls[1..].iter().all(|length| *length == 1), "{calls:?}");
        running.stop().await;
    }
}

/// A webhook with batches, whose endpoint accepts one request every 3 s.
#[derive(Debug, Default)]
struct RateLimited {
    accepted_at: Mutex<Option<Instant>>,
}

#[async_trait]
impl Publisher for RateLimited {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_calls(CallMode::Requests(batched_requests()))
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("url")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        elapse(10 * MILLI).await;

        let mut accepted_at = self.accepted_at.lock().unwrap();
        if accepted_at.is_some_and(|at| at.elapsed() < 3 * SECOND) {
            return PublishReport::all_failed(events.len(), &PublishError::new(ErrorKind::Throttled, "429"));
        }
        *accepted_at = Some(Instant::now());
        events.iter().map(|_| Ok(Receipt::confirmed())).collect()
    }

    fn accepts_ordered_batches(&self, _: &Envelope) -> bool {
        true
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

#[tokio::test(start_paused = true)]
async fn rate_limit_gets_full_batches() {
    for aggregates in [10, 1_000] {
        let store = MemoryStore::new();
        insert(&store, (0..1_000).map(|n| n % aggregates));
        let (running, started) = (run(config(), &store, &Arc::new(RateLimited::default())), Instant::now());

        settled(&store).await;
        assert!(started.elapsed() < 60 * SECOND, "{:?} for {aggregates} aggregates", started.elapsed());
        running.stop().await;
    }
}
