//! Writes events in a handler's transaction.

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use outbox_core::{AsEvent, Envelope, Event, EventId, Headers, Payload, PayloadError};
use outbox_pg::unstable::EventTrace;
use outbox_pg::{Cancellation, EnqueueError, Outbox};
use sqlx::PgTransaction;
use tokio::sync::Mutex;

use crate::span::shared_header;

/// The W3C headers that tie events to one trace.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];

/// The service's own outbox, in a handler's transaction. Created by [`Context::outbox`](crate::Context::outbox).
///
/// Its methods are those of [`outbox_pg::Writer`]. Concurrent calls run one after the other.
///
/// An event without its own `traceparent` continues the trace of the event that is being handled. In a batch handler,
/// it inherits only the trace headers that all events of the slice share.
#[derive(Debug)]
pub struct HandlerOutbox<'a> {
    pub(crate) outbox: &'a Outbox,
    pub(crate) tx: &'a Mutex<PgTransaction<'static>>,
    /// The events that are being handled, whose trace headers new events inherit.
    pub(crate) causes: &'a [Envelope],
}

impl HandlerOutbox<'_> {
    /// Writes an event and returns its ID.
    ///
    /// # Errors
    /// Fails if the event is invalid, the outbox is not migrated or the database fails.
    pub async fn enqueue<E: Event + ?Sized>(&self, event: &E) -> Result<EventId, EnqueueError> {
        let inherited = inherited(self.causes);
        let mut tx = self.tx.lock().await;
        self.outbox.in_transaction(&mut tx).enqueue(&Traced { event, inherited: &inherited }).await
    }

    /// Writes owned, borrowed or boxed events in as few statements as possible, and returns their IDs in the same
    /// order.
    ///
    /// # Errors
    /// See [`outbox_pg::Writer::enqueue_many`].
    pub fn enqueue_many<E: AsEvent<Via>, Via>(
        &self,
        events: impl IntoIterator<Item = E>,
    ) -> impl Future<Output = Result<Vec<EventId>, EnqueueError>> {
        // If the future held an iterator with a closure, the compiler could not prove that a handler is `Send`.
        let events: Vec<E> = events.into_iter().collect();

        async move {
            let inherited = inherited(self.causes);
            let mut traced = Vec::with_capacity(events.len());
            for event in &events {
                traced.push(Traced { event: E::as_event(event), inherited: &inherited });
            }

            let mut tx = self.tx.lock().await;
            self.outbox.in_transaction(&mut tx).enqueue_many::<()>(traced).await
        }
    }

    /// Schedules an event for `delay` after the current database time.
    ///
    /// # Errors
    /// See [`outbox_pg::Writer::enqueue_in`].
    pub async fn enqueue_in<E: Event + ?Sized>(&self, delay: Duration, event: &E) -> Result<EventId, EnqueueError> {
        let inherited = inherited(self.causes);
        let mut tx = self.tx.lock().await;
        self.outbox.in_transaction(&mut tx).enqueue_in(delay, &Traced { event, inherited: &inherited }).await
    }

    /// Schedules an event for `due`.
    ///
    /// # Errors
    /// See [`outbox_pg::Writer::enqueue_at`].
    pub async fn enqueue_at<E: Event + ?Sized>(&self, due: SystemTime, event: &E) -> Result<EventId, EnqueueError> {
        let inherited = inherited(self.causes);
        let mut tx = self.tx.lock().await;
        self.outbox.in_transaction(&mut tx).enqueue_at(due, &Traced { event, inherited: &inherited }).await
    }

    /// Cancels a scheduled event.
    ///
    /// # Errors
    /// See [`outbox_pg::Writer::cancel`].
    pub async fn cancel(&self, event_id: EventId) -> Result<Cancellation, EnqueueError> {
        let mut tx = self.tx.lock().await;
        self.outbox.in_transaction(&mut tx).cancel(event_id).await
    }
}

/// Returns the trace headers that new events inherit from their causes.
fn inherited(causes: &[Envelope]) -> Headers {
    // If a span is active, the writer adds that span's `traceparent` and `tracestate`, which make the handler the new
    // event's parent. Only the baggage is then inherited.
    let names: &[&str] = if EventTrace::has_local_span() { &["baggage"] } else { &TRACE_HEADERS };

    let mut headers = Headers::default();
    for &name in names {
        if let Some(value) = shared_header(causes, name) {
            headers.insert(name.to_owned(), value.to_owned());
        }
    }
    headers
}

/// An event with the trace headers that its causes share.
struct Traced<'a, E: ?Sized> {
    event: &'a E,
    inherited: &'a Headers,
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner event's")]
impl<E: Event + ?Sized> Event for Traced<'_, E> {
    fn aggregate_type(&self) -> Cow<'_, str> {
        self.event.aggregate_type()
    }

    fn aggregate_id(&self) -> Cow<'_, str> {
        self.event.aggregate_id()
    }

    fn event_type(&self) -> Cow<'_, str> {
        self.event.event_type()
    }

    fn payload(&self) -> Result<Payload, PayloadError> {
        self.event.payload()
    }

    fn headers(&self) -> Headers {
        let mut headers = self.event.headers();

        let has_own_trace = headers.keys().any(|name| name.eq_ignore_ascii_case("traceparent"));
        if !has_own_trace {
            headers.extend(self.inherited.clone());
        }
        headers
    }

    fn event_id(&self) -> Option<EventId> {
        self.event.event_id()
    }
}
