//! The [`Publisher`] through which the relay calls the handlers, each in a transaction.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use outbox_core::{Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt};
use outbox_pg::Outbox;
use outbox_pg::inbox::LocalQueue;
use outbox_relay::HandlerError;
use sqlx::{AssertSqlSafe, Connection as _, PgPool};
use tokio::time::timeout;
use tracing::Instrument as _;

use crate::context::Context;
use crate::handler::Handlers;

/// SQLSTATE prefixes that mean an outage: a failed connection, a full disk, too many connections, a shutdown, and a
/// read-only server after a failover. Other codes of these classes can be caused by one statement.
const OUTAGE_STATES: [&str; 5] = ["0800", "53100", "53300", "57P", "25006"];

pub(crate) struct Dispatcher<S> {
    pub(crate) handlers: Handlers<S>,
    pub(crate) state: Arc<S>,
    pub(crate) pool: PgPool,
    pub(crate) queue: LocalQueue,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) concurrency: usize,
    pub(crate) timeout: Duration,
}

impl<S: Send + Sync + 'static> Dispatcher<S> {
    async fn handle(&self, event: &Envelope) -> Outcome {
        let failed = |detail: String| PublishError::new(ErrorKind::Failed, detail);
        // Only another version of the consumer queues such an event. It may get the event after a rolling update.
        let handler = self.handlers.get(&event.aggregate_type, &event.event_type);
        let handler =
            handler.ok_or_else(|| failed("this version of the consumer has no handler for the event".to_owned()))?;
        let begin =
            include_str!("handler_begin.sql").replace("{limit_ms}", &(2 * self.timeout).as_millis().to_string());
        let tx = self.pool.begin_with(AssertSqlSafe(begin)).await.map_err(|error| unavailable(&error))?;
        let mut cx =
            Context { tx, event: event.clone(), outbox: Arc::clone(&self.outbox), state: Arc::clone(&self.state) };
        let call = async {
            let undecodable =
                |error: outbox_core::wire::Unreadable| PublishError::new(ErrorKind::Rejected, error.to_string());
            handler(&mut cx).map_err(undecodable)?.await.map_err(classify)
        };
        match timeout(self.timeout, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(handled)) => handled?,
            Ok(Err(panic)) => {
                let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
                return Err(failed(format!("the handler panicked: {}", text.unwrap_or("no message"))));
            }
            Err(_) => return Err(failed(format!("the handler did not return within {:?}", self.timeout))),
        }
        // This statement also fails if the handler ignored an SQL error, after which COMMIT would silently roll back.
        if !self.queue.complete(&mut cx.tx, event).await.map_err(|error| classify(error.into()))? {
            return Ok(Receipt::duplicate());
        }
        // If the response is lost, the retry finds that the event is gone.
        cx.tx.commit().await.map_err(|error| classify(error.into()))?;
        Ok(Receipt::confirmed())
    }
}

/// An outage of the database uses no attempt. Any other error uses one, unless the handler classified it.
fn classify(error: HandlerError) -> PublishError {
    let error = match error.downcast::<PublishError>() {
        Ok(classified) => return *classified,
        Err(error) => error,
    };
    let causes = || std::iter::successors(Some(&*error as &(dyn Error + 'static)), |&error| error.source());
    let is_outage = |error: &&sqlx::Error| match error {
        sqlx::Error::Database(error) => {
            error.code().is_some_and(|code| OUTAGE_STATES.iter().any(|state| code.starts_with(state)))
        }
        other => matches!(
            other,
            sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::PoolTimedOut | sqlx::Error::PoolClosed
        ),
    };
    if let Some(outage) = causes().filter_map(|cause| cause.downcast_ref::<sqlx::Error>()).find(is_outage) {
        return unavailable(outage);
    }
    let detail = causes().map(ToString::to_string).fold("the handler failed".to_owned(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    });
    PublishError::new(ErrorKind::Failed, detail)
}

fn unavailable(error: &sqlx::Error) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the handlers' database is unavailable: {error}"))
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
        Cow::Borrowed(&event.event_type)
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
        let ping = async { self.pool.acquire().await?.ping().await };
        Box::pin(ping).await.map_err(|error| unavailable(&error))
    }

    async fn close(&self) {}
}

impl<S> fmt::Debug for Dispatcher<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatcher").field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}
