//! The [`Publisher`] through which the relay calls the handlers, each in a transaction.

use std::borrow::Cow;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use outbox_core::{
    Backoff, Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt,
};
use outbox_pg::Outbox;
use outbox_pg::inbox::{HandlerPool, LocalQueue};
use outbox_relay::source::Admission as _;
use outbox_relay::{HandlerError, WAITING_FOR_HANDLER};
use sqlx::PgTransaction;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use crate::admission::TypeRecord;
use crate::context::Context;
use crate::failure::{classify, incomplete, is_conflict, outage, unavailable};
use crate::handler::{Erased, HandlerResult, Handlers};

/// How often a transaction is repeated after a conflict before that uses an attempt.
const CONFLICT_RETRIES: u32 = 5;
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// No repetition starts later than this, so that the last one still ends within the route's timeout.
const CONFLICT_WINDOW: Duration = Duration::from_secs(5);

/// The statements that the consumer runs in a handler's transaction.
pub(crate) struct Statements {
    pub(crate) queue: LocalQueue,
    pub(crate) outbox: Arc<Outbox>,
}

pub(crate) struct Dispatcher<S> {
    pub(crate) handlers: Handlers<S>,
    pub(crate) state: Arc<S>,
    pub(crate) pool: HandlerPool,
    pub(crate) types: Arc<TypeRecord>,
    pub(crate) named: Statements,
    /// For connections through a transaction pooler.
    pub(crate) unnamed: Statements,
    pub(crate) concurrency: usize,
    pub(crate) timeout: Duration,
}

impl<S: Send + Sync + 'static> Dispatcher<S> {
    async fn handle(&self, event: &Envelope) -> Outcome {
        let Some(handlers) = self.handlers.get(&event.aggregate_type, &event.event_type) else {
            return Box::pin(self.wait_for_handler(event)).await;
        };
        let (started, mut conflicts) = (Instant::now(), 0);
        loop {
            let (tx, host) = self.pool.begin().await.map_err(unavailable)?;
            let statements = if host.is_pooled() { &self.unnamed } else { &self.named };
            let error = match self.call(handlers, event, tx, statements).await {
                Ok(receipt) => return Ok(receipt),
                Err(error) => error,
            };
            if outage(&error).is_some() {
                host.report_outage();
            }
            conflicts += 1;
            if !is_conflict(&error) || conflicts > CONFLICT_RETRIES || started.elapsed() > CONFLICT_WINDOW {
                return Err(classify(error));
            }
            sleep(CONFLICT_BACKOFF.jittered(conflicts, fastrand::f64())).await;
        }
    }

    async fn call(
        &self,
        handlers: &[Box<Erased<S>>],
        event: &Envelope,
        tx: PgTransaction<'static>,
        Statements { queue, outbox }: &Statements,
    ) -> Result<Receipt, HandlerError> {
        let failed = |detail: String| Err(PublishError::new(ErrorKind::Failed, detail).into());
        let mut cx = Context { tx, event: event.clone(), outbox: Arc::clone(outbox), state: Arc::clone(&self.state) };
        let call = async {
            for handler in handlers {
                handler(&mut cx).map_err(|error| PublishError::new(ErrorKind::Rejected, error.to_string()))?.await?;
            }
            HandlerResult::Ok(())
        };
        match timeout(self.timeout, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(handled)) => handled?,
            Ok(Err(panic)) => {
                let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
                return failed(format!("the handler panicked: {}", text.unwrap_or("no message")));
            }
            Err(_) => return failed(format!("the handler did not return within {:?}", self.timeout)),
        }
        // This statement also fails if the handler ignored an SQL error, after which COMMIT would silently roll back.
        if !queue.complete(&mut cx.tx, event).await.map_err(incomplete)? {
            return Ok(Receipt::duplicate());
        }
        // If the response is lost, the retry finds that the event is gone.
        cx.tx.commit().await?;
        Ok(Receipt::confirmed())
    }

    /// Holds an event that only another version handles, for as long as that version may still take it over.
    async fn wait_for_handler(&self, event: &Envelope) -> Outcome {
        let mut conn = self.pool.acquire().await.map_err(unavailable)?;
        let recorded = self.types.recorded(&mut conn).await.map_err(unavailable)?;
        let names = (&*event.aggregate_type, &*event.event_type);
        let (kind, detail) = match recorded.iter().find(|known| (&*known.aggregate_type, &*known.event_type) == names) {
            _ if self.types.is_retired(names) => (ErrorKind::Rejected, "the event's handler is retired"),
            Some(known) if known.is_live => {
                let error = PublishError::new(ErrorKind::Misconfigured, WAITING_FOR_HANDLER);
                return Err(error.with_topic(self.topic(event)).awaiting_handler());
            }
            Some(_) => (
                ErrorKind::Rejected,
                "no running version of the consumer has the handler; restore it and redrive, or `retire` the type",
            ),
            None => (ErrorKind::Failed, "this version of the consumer has no handler for the event"),
        };
        Err(PublishError::new(kind, detail).with_topic(self.topic(event)))
    }
}

#[async_trait]
impl<S: Send + Sync + 'static> Publisher for Dispatcher<S> {
    fn describe(&self) -> String {
        "Event handlers".to_owned()
    }

    /// The relay passes one event per call, so a slow handler delays no other aggregate.
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_max_requests(self.concurrency)
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match self.handlers.get(&event.aggregate_type, &event.event_type) {
            Some(_) => Cow::Borrowed(&event.event_type),
            // Waiting for a handler must not hold back the same event type of other aggregate types.
            None => Cow::Owned(format!("{}/{}", event.aggregate_type, event.event_type)),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        for (index, event) in events.iter().enumerate() {
            let (event_type, traceparent) = (&event.event_type, event.header("traceparent"));
            let span = tracing::info_span!("handle", event_id = %event.event_id, event_type, traceparent);
            report.set(index, Box::pin(self.handle(event)).instrument(span).await);
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.pool.begin().await.map_err(unavailable)?.0.rollback().await.map_err(unavailable)
    }

    async fn close(&self) {}
}

impl<S> fmt::Debug for Dispatcher<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatcher").field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}
