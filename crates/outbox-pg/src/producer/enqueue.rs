//! Writes events in the caller's own transaction.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use outbox_core::{Event, EventId, InvalidEvent, Payload};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, PgConnection, Postgres};
use thiserror::Error;
use uuid::Uuid;

use crate::{Role, SchemaName};

/// The most events in one statement of [`Outbox::enqueue_many`]: enough to make the round trips cheap (100 000 events
/// take 50), few enough that the server's arrays stay small beside its other memory.
const CHUNK_EVENTS: usize = 2000;

/// The most bytes in one statement of [`Outbox::enqueue_many`]; a larger event still goes alone. The server holds a
/// statement's parameters several times over, and its memory is shared with everybody else.
const CHUNK_BYTES: usize = 8 * 1024 * 1024;

/// Writes events into the outbox of one schema. Cheap to clone; holds no connection.
///
/// Each call takes the connection of the caller's open transaction, so events commit atomically with the business data.
/// Passing a pool does not compile:
///
/// ```compile_fail,E0308
/// # async fn shows(pool: sqlx::PgPool, event: outbox_core::NewEvent) {
/// outbox_pg::Outbox::default().enqueue(&pool, &event).await;
/// # }
/// ```
///
/// Enqueue **after** the statement that locks the aggregate (its `INSERT`, `UPDATE` or `SELECT … FOR UPDATE`). Order is
/// assigned at enqueue time, and only the lock makes it match commit order.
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
/// outbox.enqueue(&mut tx, &paid).await?;
/// tx.commit().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Outbox {
    schema: SchemaName,
    pub(crate) named: bool,
    one: Arc<str>,
    many: Arc<str>,
    pub(crate) later: Arc<str>,
    pub(crate) cancel: Arc<str>,
}

/// Why an event was not written.
///
/// Neither `Debug` nor `Display` shows the event. The [`source`](std::error::Error::source) is the driver's error, whose
/// own `Debug` can hold the row.
#[derive(Error)]
#[non_exhaustive]
pub enum EnqueueError {
    /// An event failed validation. No SQL was sent, and the transaction remains usable.
    #[error("event {index} is invalid")]
    Invalid {
        /// The zero-based index of the event in the input.
        index: usize,
        /// The validation failure.
        #[source]
        source: InvalidEvent,
    },
    /// A scheduled event would be due in more than three thousand years. Nothing was sent, as with
    /// [`Invalid`](Self::Invalid).
    #[error("an event can't be due in more than three thousand years")]
    TooLate,
    /// PostgreSQL refused the values of an event, for example text that the database's encoding lacks.
    #[error("the database refused the values of an event: {message}")]
    Refused {
        /// The server's message, without the values.
        message: String,
        /// The error.
        #[source]
        source: sqlx::Error,
    },
    /// The outbox table does not exist.
    #[error("schema \"{schema}\" holds no outbox of this version: run the migrations, or name the right schema")]
    Missing {
        /// The schema.
        schema: String,
        /// The error.
        #[source]
        source: sqlx::Error,
    },
    /// The role may not write events.
    #[error("this role may not write to the outbox: GRANT {role} TO it, or the INSERT rights of that role")]
    Denied {
        /// The role to grant, as an SQL identifier.
        role: String,
        /// The error.
        #[source]
        source: sqlx::Error,
    },
    /// Anything else, for example a lost connection. Whether anything was written is decided by the transaction.
    #[error("the outbox could not be written to")]
    Database(#[from] sqlx::Error),
}

impl fmt::Debug for EnqueueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid { index, source } => {
                f.debug_struct("Invalid").field("index", index).field("source", source).finish()
            }
            Self::TooLate => f.write_str("TooLate"),
            Self::Refused { message, .. } => {
                f.debug_struct("Refused").field("message", message).finish_non_exhaustive()
            }
            Self::Missing { schema, source } => {
                f.debug_struct("Missing").field("schema", schema).field("source", &format_args!("{source}")).finish()
            }
            Self::Denied { role, source } => {
                f.debug_struct("Denied").field("role", role).field("source", &format_args!("{source}")).finish()
            }
            Self::Database(source) => f.debug_tuple("Database").field(&format_args!("{source}")).finish(),
        }
    }
}

impl Outbox {
    /// Creates a writer for `schema`. [`Outbox::default`] uses the schema `outbox`.
    #[must_use]
    pub fn new(schema: SchemaName) -> Self {
        let one = schema.sql(include_str!("sql/enqueue.sql"));
        let many = schema.sql(include_str!("sql/enqueue_many.sql"));
        let later = schema.sql(include_str!("sql/enqueue_later.sql"));
        let cancel = schema.sql(include_str!("sql/cancel.sql"));
        Self { schema, named: true, one, many, later, cancel }
    }

    /// Disables named prepared statements, at the cost of one round trip per statement. Use this with transaction-mode
    /// poolers that do not track them, such as PgBouncer before 1.21. All calls must then run inside a transaction.
    #[must_use]
    pub const fn without_named_statements(mut self) -> Self {
        self.named = false;
        self
    }

    /// The schema that it writes to.
    #[must_use]
    pub const fn schema(&self) -> &SchemaName {
        &self.schema
    }

    /// Writes one event on the caller's connection and returns its event id.
    ///
    /// Outside a transaction, the event commits immediately and independently of your data.
    ///
    /// # Errors
    /// Returns [`EnqueueError::Invalid`] before sending any SQL. Any other error aborts the transaction; roll back
    /// fully or to a savepoint.
    ///
    /// # Cancel safety
    /// If the future is dropped, the event may or may not be part of the transaction: roll the transaction back.
    pub async fn enqueue<E: Event + ?Sized>(
        &self,
        conn: &mut PgConnection,
        event: &E,
    ) -> Result<EventId, EnqueueError> {
        let row = Row::encode(0, event)?;
        let query = row.bind(sqlx::query(AssertSqlSafe(Arc::clone(&self.one))).persistent(self.named));
        query.execute(conn).await.map_err(|error| self.error(error))?;
        Ok(row.event_id())
    }

    /// Writes any number of events on the caller's connection and returns their event ids, in the order of the input,
    /// which is also the order of delivery.
    ///
    /// All events are validated first, and copied in memory while being written. Each statement holds at most 2000
    /// events or 8 MiB. Outside a transaction, each statement commits separately.
    ///
    /// # Errors
    /// See [`Outbox::enqueue`]. The error's index refers to the input.
    ///
    /// # Cancel safety
    /// If the future is dropped, a part of the events may be in the transaction: roll the transaction back.
    pub async fn enqueue_many<'e, E: Event + ?Sized + 'e>(
        &self,
        conn: &mut PgConnection,
        events: impl IntoIterator<Item = &'e E>,
    ) -> Result<Vec<EventId>, EnqueueError> {
        let rows = events.into_iter().enumerate().map(|(index, event)| Row::encode(index, event));
        let rows = rows.collect::<Result<Vec<_>, _>>()?;
        let mut rest = rows.as_slice();
        while !rest.is_empty() {
            let (chunk, after) = rest.split_at(chunk_len(rest));
            self.insert(conn, chunk).await?;
            rest = after;
        }
        Ok(rows.iter().map(Row::event_id).collect())
    }

    async fn insert(&self, conn: &mut PgConnection, rows: &[Row]) -> Result<(), EnqueueError> {
        let ids: Vec<Uuid> = rows.iter().map(|row| row.event_id).collect();
        let aggregate_types: Vec<&str> = rows.iter().map(|row| row.aggregate_type.as_str()).collect();
        let aggregate_ids: Vec<&str> = rows.iter().map(|row| row.aggregate_id.as_str()).collect();
        let event_types: Vec<&str> = rows.iter().map(|row| row.event_type.as_str()).collect();
        let payloads: Vec<Option<&str>> = rows.iter().map(|row| row.json.as_deref()).collect();
        let payload_bytes: Vec<Option<&[u8]>> = rows.iter().map(|row| row.bytes.as_deref()).collect();
        let content_types: Vec<Option<&str>> = rows.iter().map(|row| row.content_type.as_deref()).collect();
        let headers: Vec<Option<&str>> = rows.iter().map(|row| row.headers.as_deref()).collect();
        let sql = AssertSqlSafe(Arc::clone(&self.many));
        let query = sqlx::query(sql)
            .persistent(self.named)
            .bind(ids)
            .bind(aggregate_types)
            .bind(aggregate_ids)
            .bind(event_types)
            .bind(payloads)
            .bind(payload_bytes)
            .bind(content_types)
            .bind(headers);
        query.execute(conn).await.map_err(|error| self.error(error))?;
        Ok(())
    }

    /// Names what happened, by SQLSTATE: <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
    pub(crate) fn error(&self, source: sqlx::Error) -> EnqueueError {
        let Some(database) = source.as_database_error() else { return EnqueueError::Database(source) };
        match database.code().as_deref() {
            // undefined_table, invalid_schema_name, undefined_column
            Some("42P01" | "3F000" | "42703") => EnqueueError::Missing { schema: self.schema.to_string(), source },
            Some("42501") => EnqueueError::Denied { role: Role::Producer.of(&self.schema), source },
            // data exceptions, constraints, limits
            Some(code) if ["22", "23", "54"].iter().any(|class| code.starts_with(class)) => {
                EnqueueError::Refused { message: database.message().to_owned(), source }
            }
            _ => EnqueueError::Database(source),
        }
    }
}

impl Default for Outbox {
    fn default() -> Self {
        Self::new(SchemaName::default())
    }
}

/// An event that was checked, as the table wants it.
pub(crate) struct Row {
    event_id: Uuid,
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    json: Option<String>,
    bytes: Option<Bytes>,
    content_type: Option<String>,
    headers: Option<String>,
}

impl Row {
    pub(crate) fn encode<E: Event + ?Sized>(index: usize, event: &E) -> Result<Self, EnqueueError> {
        let invalid = |source: InvalidEvent| EnqueueError::Invalid { index, source };
        let payload = event.payload().map_err(|error| invalid(error.into()))?;
        let headers = event.headers();
        let (aggregate_type, aggregate_id) = (event.aggregate_type(), event.aggregate_id());
        let event_type = event.event_type();
        InvalidEvent::check(&aggregate_type, &aggregate_id, &event_type, &payload, &headers).map_err(invalid)?;
        let headers = if headers.is_empty() {
            None
        } else {
            Some(serde_json::to_string(&headers).map_err(|error| invalid(InvalidEvent::Json(error)))?)
        };
        let (json, bytes, content_type) = match payload {
            Payload::Json(json) => {
                // The check has seen that it is UTF-8: the error is never met.
                let text = String::from_utf8(json.into()).map_err(serde::de::Error::custom);
                (Some(text.map_err(|error| invalid(InvalidEvent::Json(error)))?), None, None)
            }
            Payload::Bytes { data, content_type } => (None, Some(data), content_type),
        };
        Ok(Self {
            event_id: event.event_id().map_or_else(Uuid::now_v7, |id| id.as_uuid()),
            aggregate_type: aggregate_type.into_owned(),
            aggregate_id: aggregate_id.into_owned(),
            event_type: event_type.into_owned(),
            json,
            bytes,
            content_type,
            headers,
        })
    }

    pub(crate) const fn event_id(&self) -> EventId {
        EventId::from_uuid(self.event_id)
    }

    /// Binds its columns, the first eight parameters of each statement that writes one event.
    pub(crate) fn bind<'q>(&self, query: Query<'q, Postgres, PgArguments>) -> Query<'q, Postgres, PgArguments> {
        query
            .bind(self.event_id)
            .bind(&self.aggregate_type)
            .bind(&self.aggregate_id)
            .bind(&self.event_type)
            .bind(self.json.as_deref())
            .bind(self.bytes.as_deref())
            .bind(&self.content_type)
            .bind(&self.headers)
    }

    fn size(&self) -> usize {
        let text = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        let payload = text(&self.json) + self.bytes.as_ref().map_or(0, Bytes::len);
        let optional = text(&self.headers) + text(&self.content_type);
        self.aggregate_type.len() + self.aggregate_id.len() + self.event_type.len() + payload + optional
    }
}

/// How many of the first rows go into one statement: at least one.
fn chunk_len(rows: &[Row]) -> usize {
    let mut bytes = 0_usize;
    let fits = |row: &&Row| {
        bytes = bytes.saturating_add(row.size());
        bytes <= CHUNK_BYTES
    };
    rows.iter().take(CHUNK_EVENTS).take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outbox_core::NewEvent;

    #[test]
    fn chunks_are_bounded_in_events_and_in_bytes() {
        let row = |bytes: usize| {
            let payload = Payload::bytes(vec![0; bytes], "a/b");
            Row::encode(0, &NewEvent::new("a", "b", "c", payload)).unwrap()
        };
        let check = |sizes: &[usize], expected: usize| {
            let rows: Vec<Row> = sizes.iter().map(|&bytes| row(bytes)).collect();
            assert_eq!(chunk_len(&rows), expected, "{} rows", sizes.len());
        };
        check(&[1], 1);
        check(&[1; CHUNK_EVENTS + 1], CHUNK_EVENTS);
        check(&[CHUNK_BYTES + 1, 1], 1);
        check(&[1, CHUNK_BYTES, 1], 1);
        check(&[CHUNK_BYTES / 2 - 100, CHUNK_BYTES / 2 - 100, 1000], 2);
    }
}
