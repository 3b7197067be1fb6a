//! In-process event handlers, for applications without a broker.

use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use outbox_core::unstable::{causes, join_causes, panic_text};
use outbox_core::{Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Default number of concurrent handler calls. Most handlers need a database connection, and a typical pool has 10.
const DEFAULT_CONCURRENCY: usize = 8;

/// Default timeout per event. Together with [`PERMIT_TIMEOUT`], it stays below a route's default `publish_timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an event waits for a concurrency permit. It then fails as `Throttled`, and the relay sends fewer at a time.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls an in-process function for each event instead of sending it to a broker.
///
/// Returning `Ok` confirms the event, so the handler must commit its effects first. Events can be redelivered, for
/// example after a crash; deduplicate with `outbox_pg::inbox`. Events are handled sequentially within an aggregate and
/// concurrently across aggregates.
///
/// | Handler | Result |
/// |---|---|
/// | returns `Ok` | published |
/// | returns an error or panics | uses one attempt; retried after a backoff |
/// | returns a [`PublishError`] | depends on its [kind](ErrorKind); `Unavailable` pauses all events, using no attempt |
/// | times out | the future is dropped and the event is `Unconfirmed` |
///
/// ```
/// use outbox_core::Envelope;
/// use outbox_relay::HandlerPublisher;
///
/// let billing = HandlerPublisher::new(|event: Envelope| async move {
///     if event.event_type == "order.placed" {
///         let order: serde_json::Value = serde_json::from_slice(event.payload.data())?;
///         println!("an invoice for {order}");
///     }
///     Ok(())
/// });
/// # let _ = billing;
/// ```
pub struct HandlerPublisher {
    handler: Box<dyn Fn(Envelope) -> HandlerFuture + Send + Sync>,
    permits: Arc<Semaphore>,
    timeout: Duration,
}

impl HandlerPublisher {
    /// Creates a publisher that calls `handler` for each event.
    pub fn new<F, H>(handler: F) -> Self
    where
        F: Fn(Envelope) -> H + Send + Sync + 'static,
        H: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let handler = Box::new(move |event| -> HandlerFuture { Box::pin(handler(event)) });
        Self { handler, permits: Arc::new(Semaphore::new(DEFAULT_CONCURRENCY)), timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the maximum number of concurrent calls, at least 1. Size it to the handler's connection pool. Default 8.
    #[must_use]
    pub fn with_concurrency(mut self, events: usize) -> Self {
        self.permits = Arc::new(Semaphore::new(events.clamp(1, Semaphore::MAX_PERMITS)));
        self
    }

    /// Sets the timeout per event. Default 10 s.
    ///
    /// Before its call, an event may wait up to 10 s for a concurrency permit. The two times together must be less than
    /// the route's [`publish_timeout`](crate::RouteConfig::publish_timeout). Keep timeouts inside the handler, such as
    /// a pool's `acquire_timeout`, shorter so that it can report an unavailable database.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn handle(&self, event: &Envelope, permit_deadline: Instant) -> Outcome {
        let _permit = self.acquire_permit(permit_deadline).await?;

        // The async block also catches a panic that occurs before the handler returns its future.
        let handling = AssertUnwindSafe(async { (self.handler)(event.clone()).await }).catch_unwind();

        // The handler's spans continue the event's trace. The code for that is part of the optional `outbox-pg`.
        #[cfg(feature = "postgres")]
        let handling = outbox_pg::unstable::EventTrace::of(event).around(handling);

        let Ok(finished) = tokio::time::timeout(self.timeout, handling).await else {
            let detail = format!("the handler did not return within {:?}", self.timeout);
            return Err(PublishError::new(ErrorKind::Unconfirmed, detail));
        };

        match finished {
            Ok(Ok(())) => Ok(Receipt::confirmed()),
            Ok(Err(error)) => Err(classify("handler", error)),
            Err(panic) => {
                Err(PublishError::new(ErrorKind::Failed, "the handler panicked")
                    .with_handler_error(panic_text(&*panic)))
            }
        }
    }

    async fn acquire_permit(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, PublishError> {
        match tokio::time::timeout_at(deadline, self.permits.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_closed)) => Err(PublishError::new(ErrorKind::Unavailable, "the publisher is closed")),
            Err(_elapsed) => {
                Err(PublishError::new(ErrorKind::Throttled, "the handler cannot keep up with incoming events"))
            }
        }
    }
}

impl fmt::Debug for HandlerPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerPublisher").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

#[async_trait]
impl Publisher for HandlerPublisher {
    fn describe(&self) -> String {
        "In-process handler".to_owned()
    }

    fn address(&self) -> Option<String> {
        Some("in-process handler".to_owned())
    }

    /// Promises no order within a batch and no deduplication.
    fn capabilities(&self) -> Capabilities {
        let longest = self.timeout.saturating_add(PERMIT_TIMEOUT);
        Capabilities::CAUTIOUS.with_publish_duration(longest, "timeout", "the handler's timeout + 10s permit wait")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let permit_deadline = Instant::now() + PERMIT_TIMEOUT;
        let outcomes = join_all(events.iter().map(|event| self.handle(event, permit_deadline))).await;
        outcomes.into_iter().collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.permits.is_closed() {
            return Err(PublishError::new(ErrorKind::Unavailable, "the publisher is closed"));
        }
        Ok(())
    }

    async fn close(&self) {
        self.permits.close();
    }
}

/// A handler failure. A [`PublishError`] is treated according to its kind, also if it is the `source` of another error
/// or inside a transparent one, such as `anyhow`'s. Any other error uses one attempt.
pub type HandlerError = Box<dyn Error + Send + Sync>;

type HandlerFuture = Pin<Box<dyn Future<Output = Result<(), HandlerError>> + Send>>;

/// Classifies the error of a handler or transform. Unless it is or wraps a [`PublishError`], it counts as a failed
/// attempt. Its text may quote the event, so probes and the relay's state do not get it.
pub(crate) fn classify(component: &str, error: HandlerError) -> PublishError {
    let summary = format!("the {component} failed");
    let error = match error.downcast::<PublishError>() {
        Ok(classified) => return classified.concealed(&summary),
        Err(error) => error,
    };

    // Any other error takes its kind from a wrapped `PublishError`.
    let classified = match PublishError::find_in(&*error) {
        Some(wrapped) => wrapped.with_detail(summary),
        None => PublishError::new(ErrorKind::Failed, summary),
    };
    classified.with_handler_error(join_causes(causes(&*error).map(ToString::to_string)))
}

#[cfg(test)]
mod tests;
