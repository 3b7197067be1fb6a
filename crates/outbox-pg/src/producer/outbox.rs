//! The entry point for sqlx producers.

use std::time::{Duration, SystemTime};

use outbox_core::{Envelope, Event, EventId};
use outbox_producer::Producer;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres, Row as _, Transaction};

use super::driver::Sqlx;
use super::error::EnqueueError;
use super::writer::{Cancellation, Writer};
use crate::SchemaName;
use crate::db::error::QueryError;
use crate::db::{row, statement};

/// The maximum number of events that [`Outbox::enqueued`] and [`Outbox::pending`] return.
pub const MAX_ENQUEUED: i64 = 10_000;

/// Writes events to the outbox of one schema. Cheap to clone; holds no connection.
///
/// Transactions that lock an aggregate's row, as an `UPDATE` does, have its events delivered in commit order.
///
/// ```no_run
/// use outbox_core::{NewEvent, Payload};
/// use outbox_pg::Outbox;
///
/// # async fn shows(pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
/// let outbox = Outbox::default();
/// let mut tx = pool.begin().await?;
/// sqlx::query("UPDATE orders SET state = 'paid' WHERE id = 17").execute(&mut *tx).await?;
/// let paid = NewEvent::new("order", "17", "order.paid", Payload::raw_json(r#"{"order":17}"#));
/// outbox.in_transaction(&mut tx).enqueue(&paid).await?;
/// tx.commit().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Outbox {
    schema: SchemaName,
    /// Whether a connection may keep named prepared statements.
    uses_named_statements: bool,
    producer: Producer<Sqlx>,
}

impl Outbox {
    /// Creates a handle to the outbox in `schema`. [`Outbox::default`] uses the schema `outbox`.
    #[must_use]
    pub fn new(schema: SchemaName) -> Self {
        // Every `SchemaName` is a valid identifier.
        let producer = Producer::new(schema.as_str()).expect("the schema name was validated");
        Self { schema, uses_named_statements: true, producer }
    }

    /// Disables named prepared statements, at the cost of one round trip per statement. Use this with transaction-mode
    /// poolers that do not track them, such as PgBouncer before 1.21.
    #[must_use]
    pub const fn without_named_statements(mut self) -> Self {
        self.uses_named_statements = false;
        self
    }

    /// Returns the outbox schema.
    #[must_use]
    pub const fn schema(&self) -> &SchemaName {
        &self.schema
    }

    /// Returns a writer whose events commit or roll back with `tx`. A pool or bare connection does not compile:
    ///
    /// ```compile_fail,E0308
    /// # fn example(mut conn: sqlx::pool::PoolConnection<sqlx::Postgres>) {
    /// outbox_pg::Outbox::default().in_transaction(&mut conn);
    /// # }
    /// ```
    #[must_use]
    pub fn in_transaction<'a>(&'a self, tx: &'a mut Transaction<'_, Postgres>) -> Writer<'a> {
        self.writer(tx)
    }

    const fn writer<'a>(&'a self, conn: &'a mut PgConnection) -> Writer<'a> {
        Writer {
            producer: &self.producer,
            schema: &self.schema,
            conn,
            uses_named_statements: self.uses_named_statements,
        }
    }

    /// Returns a writer if `conn` is in a transaction. Otherwise each statement would commit at once.
    async fn checked_writer<'a>(&'a self, conn: &'a mut PgConnection) -> Result<Writer<'a>, EnqueueError> {
        // sqlx knows only the transactions that it has begun.
        if !conn.is_in_transaction() {
            let row = conn.fetch_one(include_str!("sql/in_transaction.sql")).await?;
            let is_in_transaction: bool = row.try_get(0)?;
            if !is_in_transaction {
                return Err(EnqueueError::NotInTransaction);
            }
        }
        Ok(self.writer(conn))
    }

    /// Like [`Writer::enqueue`], on a connection in a transaction.
    ///
    /// If the transaction was begun with a raw `BEGIN`, this and the following methods take one more round trip.
    ///
    /// # Errors
    /// [`EnqueueError::NotInTransaction`], and those of [`Writer::enqueue`].
    pub async fn enqueue<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        self.checked_writer(conn).await?.enqueue(event).await
    }

    /// Like [`Writer::enqueue_many`], on a connection in a transaction.
    ///
    /// # Errors
    /// [`EnqueueError::NotInTransaction`], and those of [`Writer::enqueue_many`].
    pub async fn enqueue_many<'e, E: Event + ?Sized + 'e>(
        &self,
        conn: &mut PgConnection,
        events: impl IntoIterator<Item = &'e E>,
    ) -> Result<Vec<EventId>, EnqueueError> {
        self.checked_writer(conn).await?.enqueue_many(events).await
    }

    /// Like [`Writer::enqueue_at`], on a connection in a transaction.
    ///
    /// # Errors
    /// [`EnqueueError::NotInTransaction`], and those of [`Writer::enqueue_at`].
    pub async fn enqueue_at<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        due: SystemTime,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        self.checked_writer(conn).await?.enqueue_at(due, event).await
    }

    /// Like [`Writer::enqueue_in`], which schedules an event after a delay, on a connection in a transaction.
    ///
    /// # Errors
    /// [`EnqueueError::NotInTransaction`], and those of [`Writer::enqueue_in`].
    pub async fn enqueue_in<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        delay: Duration,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        self.checked_writer(conn).await?.enqueue_in(delay, event).await
    }

    /// Like [`Writer::cancel`], on a connection in a transaction.
    ///
    /// # Errors
    /// [`EnqueueError::NotInTransaction`], and those of [`Writer::cancel`].
    pub async fn cancel(&self, conn: &mut PgConnection, event_id: EventId) -> Result<Cancellation, EnqueueError> {
        self.checked_writer(conn).await?.cancel(event_id).await
    }

    /// Returns up to [`MAX_ENQUEUED`] events enqueued by the current transaction, in order, excluding scheduled events.
    ///
    /// Intended for tests: it scans the whole table and requires `SELECT`, which the producer role lacks.
    ///
    /// ```no_run
    /// # async fn shows(pool: sqlx::PgPool, event: outbox_core::NewEvent) -> Result<(), Box<dyn std::error::Error>> {
    /// # let outbox = outbox_pg::Outbox::default();
    /// let mut tx = pool.begin().await?;
    /// outbox.in_transaction(&mut tx).enqueue(&event).await?;
    /// assert_eq!(outbox.enqueued(&mut tx).await?.len(), 1);
    /// tx.rollback().await?; // the test leaves nothing behind
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Database errors abort the transaction.
    pub async fn enqueued(&self, conn: &mut PgConnection) -> Result<Vec<Envelope>, QueryError> {
        Ok(self.read_events(conn, WrittenBy::ThisTransaction).await?)
    }

    /// Returns up to [`MAX_ENQUEUED`] unpublished events visible to this connection, in order, excluding scheduled
    /// events and dead letters.
    ///
    /// Intended for tests, like [`Outbox::enqueued`], but also works after commit.
    ///
    /// # Errors
    /// The database error.
    pub async fn pending(&self, conn: &mut PgConnection) -> Result<Vec<Envelope>, QueryError> {
        Ok(self.read_events(conn, WrittenBy::AnyTransaction).await?)
    }

    async fn read_events(&self, conn: &mut PgConnection, by: WrittenBy) -> Result<Vec<Envelope>, sqlx::Error> {
        let own_only = by == WrittenBy::ThisTransaction;
        let sql = self.schema().sql(include_str!("sql/enqueued.sql"));
        let rows = statement::query(AssertSqlSafe(sql)).bind(own_only).bind(MAX_ENQUEUED).fetch_all(conn).await?;

        rows.iter().map(|row| Ok(row::decode_event(row)?.envelope)).collect()
    }
}

impl Default for Outbox {
    fn default() -> Self {
        Self::new(SchemaName::default())
    }
}

/// Selects the events that [`Outbox::read_events`] returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WrittenBy {
    ThisTransaction,
    AnyTransaction,
}
