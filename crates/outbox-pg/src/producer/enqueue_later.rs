//! Scheduled events: written and cancelled in the caller's own transaction, and promoted when they are due.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_core::{Event, EventId};
use sqlx::{AssertSqlSafe, PgConnection};

use crate::producer::enqueue::{EnqueueError, Outbox, Row};

/// The longest way ahead, in microseconds: some three thousand years. PostgreSQL's times reach further.
const MAX_MICROS: i64 = 100_000_000_000_000_000;

/// The result of [`Outbox::cancel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancellation {
    /// The event was scheduled, and will not be sent if the transaction commits.
    Cancelled,
    /// No event with this id is scheduled: it was released when it was due, was cancelled, or is unknown.
    NotScheduled,
}

impl Outbox {
    /// Schedules an event for `due`. The returned event ID can be used to cancel it until then.
    ///
    /// When due, the event is ordered after all existing events of its aggregate. An aggregate's scheduled events are
    /// ordered by due time, then by insertion. A past time is treated as now. Consumers see the due time as the
    /// creation time.
    ///
    /// `due` is compared with the database clock. Use [`Outbox::enqueue_in`] to avoid clock skew.
    ///
    /// # Errors
    /// See [`Outbox::enqueue`]. Also returns [`EnqueueError::TooLate`], before sending any SQL.
    ///
    /// # Cancel safety
    /// See [`Outbox::enqueue`].
    pub async fn enqueue_at<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        due: SystemTime,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        let since_1970 = due.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.enqueue_later(conn, since_1970, false, event).await
    }

    /// Like [`Outbox::enqueue_at`], but takes a delay from the current database time.
    ///
    /// # Errors
    /// See [`Outbox::enqueue_at`].
    ///
    /// # Cancel safety
    /// See [`Outbox::enqueue`].
    pub async fn enqueue_in<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        delay: Duration,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        self.enqueue_later(conn, delay, true, event).await
    }

    async fn enqueue_later<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        ahead: Duration,
        from_now: bool,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        let row = Row::encode(0, event)?;
        let micros = i64::try_from(ahead.as_micros()).ok().filter(|micros| *micros <= MAX_MICROS);
        let micros = micros.ok_or(EnqueueError::TooLate)?;
        let query = sqlx::query(AssertSqlSafe(Arc::clone(&self.later))).persistent(self.named);
        let query = row.bind(query).bind(micros).bind(from_now);
        query.execute(conn).await.map_err(|error| self.error(error))?;
        Ok(row.event_id())
    }

    /// Cancels a scheduled event, as part of the caller's transaction.
    ///
    /// If a relay is already promoting the event, this waits for its transaction, typically milliseconds, and returns
    /// [`Cancellation::NotScheduled`].
    ///
    /// # Errors
    /// Database errors abort the transaction. Under `REPEATABLE READ` and `SERIALIZABLE`, a concurrent promotion causes
    /// such an error.
    ///
    /// # Cancel safety
    /// If the future is dropped, the event may or may not be cancelled: roll the transaction back.
    pub async fn cancel(&self, conn: &mut PgConnection, event_id: EventId) -> Result<Cancellation, EnqueueError> {
        let query = sqlx::query_scalar(AssertSqlSafe(Arc::clone(&self.cancel))).persistent(self.named);
        let query = query.bind(event_id.as_uuid());
        let was_scheduled: bool = query.fetch_one(conn).await.map_err(|error| self.error(error))?;
        Ok(if was_scheduled { Cancellation::Cancelled } else { Cancellation::NotScheduled })
    }
}
