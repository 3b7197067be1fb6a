//! The [`Publisher`] through which the relay calls the handlers, each in a transaction.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Backoff, Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt,
};
use outbox_pg::inbox::{HandlerPool, LocalQueue};
use outbox_pg::{EventTrace, Outbox};
use outbox_relay::source::Admission as _;
use outbox_relay::{HandlerError, WAITING_FOR_HANDLER};
use sqlx::PgTransaction;
use tokio::time::{Instant, sleep, timeout};
use tracing::field::Empty;
use tracing::{Instrument as _, Span};

use crate::admission::TypeRecord;
use crate::chain::Chain;
use crate::context::Context;
use crate::failure::{classify, incomplete, is_conflict, outage, unavailable};
use crate::registry::Chains;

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
    pub(crate) name: String,
    pub(crate) chains: Chains<S>,
    pub(crate) state: Arc<S>,
    pub(crate) pool: HandlerPool,
    pub(crate) types: Arc<TypeRecord>,
    pub(crate) named: Statements,
    /// For connections through a transaction pooler.
    pub(crate) unnamed: Statements,
    pub(crate) concurrency: usize,
}

impl<S: Send + Sync + 'static> Dispatcher<S> {
    /// Creates the span of one call. Without trace propagation it is a root, because the relay's span never ends.
    fn span(&self, event: &Envelope) -> Span {
        macro_rules! handle_span {
            ($($start:tt)*) => {
                tracing::info_span!(
                    $($start)*,
                    consumer = self.name.as_str(),
                    event_id = %event.event_id,
                    event_type = event.event_type.as_str(),
                    attempt = event.attempt,
                    traceparent = event.header("traceparent"),
                    otel.kind = EventTrace::IS_ENABLED.then_some("consumer"),
                    otel.status_code = Empty,
                    error.kind = Empty,
                )
            };
        }
        if EventTrace::IS_ENABLED { handle_span!("handle") } else { handle_span!(parent: None, "handle") }
    }

    async fn handle(&self, event: &Envelope) -> Outcome {
        let Some(chain) = self.chains.get(&event.aggregate_type, &event.event_type) else {
            return Box::pin(self.wait_for_handler(event)).await;
        };
        let started = Instant::now();
        let outcome = Box::pin(self.attempt(chain, event)).await;
        chain.calls.record(&outcome, started.elapsed());
        outcome.map_err(|error| match error.max_attempts().or(chain.options.max_attempts) {
            Some(attempts) => error.with_max_attempts(attempts),
            None => error,
        })
    }

    /// Runs the event's transaction, and repeats it after a conflict.
    async fn attempt(&self, chain: &Arc<Chain<S>>, event: &Envelope) -> Outcome {
        let (started, mut conflicts) = (Instant::now(), 0);
        loop {
            let (tx, host) = self.pool.begin_limited(2 * chain.timeout).await.map_err(unavailable)?;
            let statements = if host.is_pooled() { &self.unnamed } else { &self.named };
            let call = Box::pin(self.call(chain, event, tx, statements));
            let error = match host.unless_replaced(call).await.map_err(unavailable)? {
                Ok(receipt) => return Ok(receipt),
                Err(error) => error,
            };
            if outage(&error).is_some() {
                host.report_outage();
            }
            conflicts += 1;
            if !is_conflict(&error) || conflicts > CONFLICT_RETRIES || started.elapsed() > CONFLICT_WINDOW {
                return Err(classify(error, &chain.topic));
            }
            sleep(CONFLICT_BACKOFF.jittered(conflicts, fastrand::f64())).await;
        }
    }

    async fn call(
        &self,
        chain: &Arc<Chain<S>>,
        event: &Envelope,
        tx: PgTransaction<'static>,
        Statements { queue, outbox }: &Statements,
    ) -> Result<Receipt, HandlerError> {
        let mut cx = Context { tx, event: event.clone(), outbox: Arc::clone(outbox), state: Arc::clone(&self.state) };
        let deadline = Instant::now() + chain.timeout;
        if let Err(error) = chain.run(&mut cx, deadline).await {
            if Instant::now() >= deadline {
                // A statement may still be running. Keeping the slot until the server ends it prevents this type's next
                // events from taking the connections of other types.
                drop(timeout(chain.timeout, cx.tx.rollback()).await);
            }
            return Err(error);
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

    /// The relay passes one event per call, so a slow handler delays no other aggregate. No type gets every
    /// connection, unless it is the only one.
    fn capabilities(&self) -> Capabilities {
        let total = self.concurrency;
        let per_type = if self.types.handled().len() == 1 { total } else { (total * 3 / 4).max(1) };
        Capabilities::CAUTIOUS.with_max_requests(total).with_max_requests_per_topic(per_type).with_handlers_as_topics()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match self.chains.get(&event.aggregate_type, &event.event_type) {
            Some(chain) => Cow::Borrowed(&chain.topic),
            // Waiting for a handler must not hold back the same event type of other aggregate types.
            None => Cow::Owned(format!("{}/{}", event.aggregate_type, event.event_type)),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        for (index, event) in events.iter().enumerate() {
            let trace = EventTrace::of(event);
            let span = trace.in_scope(|| self.span(event));
            // If a filter disables the span, those of the handler still continue the trace.
            let outcome = trace.around(Box::pin(self.handle(event)).instrument(span.clone())).await;
            if let Err(error) = &outcome {
                span.record("otel.status_code", "error").record("error.kind", error.kind().as_str());
            }
            report.set(index, outcome);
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
