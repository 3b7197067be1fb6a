//! Enqueues, schedules and cancels events through a driver.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_core::{AsEvent, ConfigError, Event, EventId};

use crate::driver::{Driver, Parameter, Statement};
use crate::error::EnqueueError;
use crate::row::{self, Row};

/// PostgreSQL silently truncates longer identifiers (`NAMEDATALEN` - 1).
const MAX_IDENTIFIER_BYTES: usize = 63;

/// The furthest that a due time may lie after its [`Origin`]: about 3,000 years, well within PostgreSQL's timestamp
/// range.
const MAX_OFFSET: Duration = Duration::from_secs(100_000_000_000);

/// Writes events to the outbox of one schema, using the driver `D`. Cheap to clone; holds no connection.
///
/// Transactions that lock an aggregate's row, as an `UPDATE` does, have its events delivered in commit order.
///
/// # Cancel safety
/// If a method's future is dropped, some or all of its changes may be in the transaction. Roll the transaction back.
pub struct Producer<D> {
    sql: Arc<Sql>,
    driver: PhantomData<fn() -> D>,
}

impl<D: Driver> Producer<D> {
    /// Creates a producer for `schema`, which is case-sensitive. [`Producer::default`] uses `outbox`.
    ///
    /// # Errors
    /// Fails if `schema` cannot be a PostgreSQL identifier.
    pub fn new(schema: &str) -> Result<Self, ConfigError> {
        if schema.is_empty() || schema.len() > MAX_IDENTIFIER_BYTES || schema.contains('\0') {
            let problem = format!("must be 1 to {MAX_IDENTIFIER_BYTES} bytes without U+0000, got {schema:?}");
            return Err(ConfigError::new("schema", problem));
        }

        Ok(Self::for_identifier(schema))
    }

    fn for_identifier(schema: &str) -> Self {
        Self { sql: Arc::new(Sql::new(schema)), driver: PhantomData }
    }

    /// Writes one event and returns its ID.
    ///
    /// # Errors
    /// [`EnqueueError::Invalid`] leaves the transaction usable. Roll back after [`EnqueueError::Database`].
    pub async fn enqueue<E: Event + ?Sized>(
        &self,
        mut tx: D::Transaction<'_>,
        event: &E,
    ) -> Result<EventId, EnqueueError<D::Error>> {
        let row = Self::encode_one(event)?;
        Self::execute(&mut tx, &self.sql.enqueue, row.parameters()).await?;
        Ok(row.id())
    }

    /// Writes owned, borrowed or boxed events in input order, and returns their IDs in the same order.
    ///
    /// All events are validated and serialized first. Each statement then inserts up to 2,000 events or 8 MiB.
    ///
    /// The compiler infers `Via`. It is a marker that selects how each item is borrowed as an event.
    ///
    /// # Errors
    /// See [`Producer::enqueue`].
    pub async fn enqueue_many<Via>(
        &self,
        mut tx: D::Transaction<'_>,
        events: impl IntoIterator<Item: AsEvent<Via>>,
    ) -> Result<Vec<EventId>, EnqueueError<D::Error>> {
        let rows = Self::encode_all(events)?;

        let mut remaining = rows.as_slice();
        while !remaining.is_empty() {
            let (chunk, rest) = remaining.split_at(row::chunk_len(remaining));
            Self::execute(&mut tx, &self.sql.enqueue_many, row::array_per_column(chunk)).await?;
            remaining = rest;
        }

        Ok(rows.iter().map(Row::id).collect())
    }

    /// Schedules an event for `due` by the database clock, and returns its ID. A past time is treated as now.
    ///
    /// # Errors
    /// See [`Producer::enqueue`] and [`EnqueueError::TooLate`].
    pub async fn enqueue_at<E: Event + ?Sized>(
        &self,
        tx: D::Transaction<'_>,
        due: SystemTime,
        event: &E,
    ) -> Result<EventId, EnqueueError<D::Error>> {
        let since_epoch = due.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.schedule(tx, Origin::UnixEpoch, since_epoch, event).await
    }

    /// Schedules an event for `delay` after the current database time, and returns its ID.
    ///
    /// # Errors
    /// See [`Producer::enqueue_at`].
    pub async fn enqueue_in<E: Event + ?Sized>(
        &self,
        tx: D::Transaction<'_>,
        delay: Duration,
        event: &E,
    ) -> Result<EventId, EnqueueError<D::Error>> {
        self.schedule(tx, Origin::Now, delay, event).await
    }

    /// Cancels a scheduled event. Returns `false` if it was already moved into the outbox for delivery, was already
    /// cancelled, or is unknown.
    ///
    /// # Errors
    /// Roll back after any error. Under `REPEATABLE READ` and `SERIALIZABLE`, the call fails if a relay moves the event
    /// into the outbox concurrently.
    pub async fn cancel(&self, mut tx: D::Transaction<'_>, event_id: EventId) -> Result<bool, EnqueueError<D::Error>> {
        let id = event_id.to_string();
        let deleted_rows = Self::execute(&mut tx, &self.sql.cancel, vec![Parameter::Text(&id)]).await?;
        Ok(deleted_rows > 0)
    }

    /// Schedules an event for `offset` after `origin`.
    async fn schedule<E: Event + ?Sized>(
        &self,
        mut tx: D::Transaction<'_>,
        origin: Origin,
        offset: Duration,
        event: &E,
    ) -> Result<EventId, EnqueueError<D::Error>> {
        let row = Self::encode_one(event)?;
        if offset > MAX_OFFSET {
            return Err(EnqueueError::TooLate);
        }

        let micros = offset.as_micros().to_string();
        let mut parameters = row.parameters();
        parameters.extend([Parameter::Text(origin.as_str()), Parameter::Text(&micros)]);

        Self::execute(&mut tx, &self.sql.schedule, parameters).await?;
        Ok(row.id())
    }

    /// Validates and encodes an event. `index` is its place in the caller's input, for the error.
    fn encode(index: usize, event: &(impl Event + ?Sized)) -> Result<Row, EnqueueError<D::Error>> {
        Row::encode(event).map_err(|source| EnqueueError::Invalid { index, source })
    }

    fn encode_one(event: &(impl Event + ?Sized)) -> Result<Row, EnqueueError<D::Error>> {
        Self::encode(0, event)
    }

    fn encode_all<Via>(events: impl IntoIterator<Item: AsEvent<Via>>) -> Result<Vec<Row>, EnqueueError<D::Error>> {
        events.into_iter().enumerate().map(|(index, event)| Self::encode(index, event.as_event())).collect()
    }

    /// Runs a statement, and returns the number of rows that it affected.
    async fn execute(
        tx: &mut D::Transaction<'_>,
        sql: &Arc<str>,
        parameters: Vec<Parameter<'_>>,
    ) -> Result<u64, EnqueueError<D::Error>> {
        let statement = Statement { sql: Arc::clone(sql), parameters };
        D::execute(tx, statement)
            .await
            .map_err(|source| EnqueueError::Database { message: D::describe(&source), source })
    }
}

impl<D: Driver> Default for Producer<D> {
    fn default() -> Self {
        Self::for_identifier("outbox")
    }
}

impl<D> Clone for Producer<D> {
    fn clone(&self) -> Self {
        Self { sql: Arc::clone(&self.sql), driver: PhantomData }
    }
}

impl<D> fmt::Debug for Producer<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer").field("schema", &self.sql.schema).finish_non_exhaustive()
    }
}

/// The time from which a due time is counted.
#[derive(Clone, Copy)]
enum Origin {
    /// The current time on the database's clock.
    Now,
    UnixEpoch,
}

impl Origin {
    /// Returns the name that `schedule.sql` expects.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Now => "now",
            Self::UnixEpoch => "epoch",
        }
    }
}

/// The statements for one schema.
struct Sql {
    schema: String,
    enqueue: Arc<str>,
    enqueue_many: Arc<str>,
    schedule: Arc<str>,
    cancel: Arc<str>,
}

impl Sql {
    fn new(schema: &str) -> Self {
        let quoted = format!("\"{}\"", schema.replace('"', "\"\""));

        Self {
            schema: schema.to_owned(),
            enqueue: render(include_str!("sql/enqueue.sql"), &quoted),
            enqueue_many: render(include_str!("sql/enqueue_many.sql"), &quoted),
            schedule: render(include_str!("sql/schedule.sql"), &quoted),
            cancel: render(include_str!("sql/cancel.sql"), &quoted),
        }
    }
}

/// Removes the header comment of an SQL file, and fills in the schema.
fn render(template: &str, quoted_schema: &str) -> Arc<str> {
    let statement: String = template.split_inclusive('\n').skip_while(|line| line.starts_with("--")).collect();
    statement.replace("{schema}", quoted_schema).into()
}
