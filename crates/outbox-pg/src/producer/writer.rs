//! Producer operations on one transaction.

use std::time::{Duration, SystemTime};

use outbox_core::{AsEvent, Event, EventId};
use outbox_producer::Producer;
use sqlx::PgConnection;

use super::driver::Sqlx;
use super::error::EnqueueError;
use crate::SchemaName;

/// Writes events in an open transaction. Created by [`Outbox::in_transaction`](crate::Outbox::in_transaction).
///
/// # Cancel safety
/// If a method's future is dropped, some or all of its changes may be in the transaction. Roll the transaction back.
#[derive(Debug)]
pub struct Writer<'a> {
    pub(super) producer: &'a Producer<Sqlx>,
    pub(super) schema: &'a SchemaName,
    pub(super) conn: &'a mut PgConnection,
    /// Whether the connection may keep named prepared statements.
    pub(super) uses_named_statements: bool,
}

impl Writer<'_> {
    /// Writes one event and returns its ID.
    ///
    /// # Errors
    /// Returns [`EnqueueError::Invalid`] before sending any SQL. Any other error aborts the transaction; roll back
    /// fully or to a savepoint.
    pub async fn enqueue<E: Event + ?Sized>(&mut self, event: &E) -> Result<EventId, EnqueueError> {
        self.producer
            .enqueue((&mut *self.conn, self.uses_named_statements), event)
            .await
            .map_err(|error| self.classify(error))
    }

    /// Writes owned, borrowed or boxed events and returns their IDs. Both follow input order.
    ///
    /// All events are validated and serialized first. Each statement then inserts up to 2,000 events or 8 MiB.
    ///
    /// # Errors
    /// See [`Writer::enqueue`].
    pub async fn enqueue_many<Via>(
        &mut self,
        events: impl IntoIterator<Item: AsEvent<Via>>,
    ) -> Result<Vec<EventId>, EnqueueError> {
        self.producer
            .enqueue_many((&mut *self.conn, self.uses_named_statements), events)
            .await
            .map_err(|error| self.classify(error))
    }

    /// Schedules an event for `due`. The returned event ID can be used to cancel it until then.
    ///
    /// When due, the event is ordered after all existing events of its aggregate. An aggregate's scheduled events are
    /// ordered by due time, then by insertion. A past time is treated as now. Consumers see the due time as the
    /// creation time.
    ///
    /// `due` is compared with the database clock. Use [`Writer::enqueue_in`] to avoid clock skew.
    ///
    /// While a scheduled event is being cancelled, or a constraint on `events` refuses it, its aggregate's later
    /// scheduled events wait.
    ///
    /// # Errors
    /// See [`Writer::enqueue`] and [`EnqueueError::TooLate`].
    pub async fn enqueue_at<E: Event + ?Sized>(&mut self, due: SystemTime, event: &E) -> Result<EventId, EnqueueError> {
        self.producer
            .enqueue_at((&mut *self.conn, self.uses_named_statements), due, event)
            .await
            .map_err(|error| self.classify(error))
    }

    /// Schedules an event for `delay` after the current database time.
    ///
    /// # Errors
    /// See [`Writer::enqueue_at`].
    pub async fn enqueue_in<E: Event + ?Sized>(&mut self, delay: Duration, event: &E) -> Result<EventId, EnqueueError> {
        self.producer
            .enqueue_in((&mut *self.conn, self.uses_named_statements), delay, event)
            .await
            .map_err(|error| self.classify(error))
    }

    /// Cancels a scheduled event.
    ///
    /// If a relay is already promoting the event (moving it into the outbox), this waits for the relay and returns
    /// [`Cancellation::NotScheduled`].
    ///
    /// # Errors
    /// Database errors abort the transaction. Under `REPEATABLE READ` and `SERIALIZABLE`, a concurrent promotion of the
    /// event causes such an error.
    pub async fn cancel(&mut self, event_id: EventId) -> Result<Cancellation, EnqueueError> {
        let cancelled = self
            .producer
            .cancel((&mut *self.conn, self.uses_named_statements), event_id)
            .await
            .map_err(|error| self.classify(error))?;

        Ok(if cancelled { Cancellation::Cancelled } else { Cancellation::NotScheduled })
    }

    fn classify(&self, error: outbox_producer::EnqueueError<sqlx::Error>) -> EnqueueError {
        EnqueueError::classify(error, self.schema)
    }
}

/// The result of [`Writer::cancel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancellation {
    /// The event was scheduled, and will not be sent if the transaction commits.
    Cancelled,
    /// The event was already moved into the outbox for delivery, was already cancelled, or is unknown.
    NotScheduled,
}
