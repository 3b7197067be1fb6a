//! A consumer's local queue: an outbox schema that holds received events until they are handled.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use outbox_core::wire::Received;
use outbox_core::{Delivery, Envelope, EventId, Headers, StoreError, Undecodable};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use uuid::Uuid;

use super::Inbox;
use crate::SchemaName;
use crate::admin::operator::micros;
use crate::db::error::store_error;
use crate::db::row::DEFECT_HEADER;
use crate::db::schema::filled;
use crate::db::{session, sqlstate};

/// The aggregate type and event type of a message that has none.
const UNKNOWN: &str = "undecodable";

/// Stores received events exactly once and in order, for a relay that runs the consumer's handlers. This is the storage
/// of the `outbox-consumer` crate, which is the way to use it.
#[derive(Debug, Clone)]
pub struct LocalQueue {
    consumer: String,
    schema: SchemaName,
    store: Arc<str>,
    count: Arc<str>,
    complete: Arc<str>,
}

/// An event as the columns of `events`.
struct Row<'a> {
    event_id: Uuid,
    /// The text columns.
    fields: Value,
    is_json: bool,
    payload: &'a [u8],
}

impl LocalQueue {
    /// Creates a handle to the queue in `schema`. `inbox` records the received event IDs under the name `consumer`.
    #[must_use]
    pub fn new(inbox: &Inbox, consumer: &str, schema: SchemaName) -> Self {
        let store = filled(&schema.sql(include_str!("sql/queue_store.sql")), &[("{inbox}", inbox.schema.quoted())]);
        let (count, complete) = (include_str!("sql/queue_count.sql"), include_str!("sql/queue_complete.sql"));
        let (count, complete) = (schema.sql(count), schema.sql(complete));
        Self { consumer: consumer.to_owned(), store: store.into(), count, complete, schema }
    }

    /// Stores the messages that have not been received before, and returns their number. A message that is undecodable,
    /// or that the table rejects, is stored so that the relay dead-letters it.
    ///
    /// # Errors
    /// Returns the database error. A prefix of the messages may have been stored, so call again with the same ones.
    pub async fn store(&self, conn: &mut PgConnection, deliveries: &[Delivery]) -> Result<u64, StoreError> {
        let failed = |error| store_error("storing received events", error);
        let mut seen = HashSet::new();
        let rows: Vec<Row<'_>> = deliveries.iter().map(Row::of).filter(|row| seen.insert(row.event_id)).collect();
        match self.insert(conn, &rows).await {
            Err(error) if sqlstate::REJECTED_VALUE.matches(&error) => {}
            stored => return stored.map_err(failed),
        }
        let mut stored = 0;
        for row in rows {
            stored += match self.insert(conn, std::slice::from_ref(&row)).await {
                Err(error) if sqlstate::REJECTED_VALUE.matches(&error) => {
                    self.insert(conn, &[row.rejected(&error)]).await
                }
                stored => stored,
            }
            .map_err(failed)?;
        }
        Ok(stored)
    }

    /// Counts the events in the queue, up to `limit`.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn count(&self, conn: &mut PgConnection, limit: u64) -> Result<u64, StoreError> {
        let query = sqlx::query(AssertSqlSafe(Arc::clone(&self.count))).bind(i64::try_from(limit).unwrap_or(i64::MAX));
        let counted =
            session::fetch_one(conn, query).await.map_err(|error| store_error("counting received events", error));
        counted.map(|(count,): (i64,)| count.unsigned_abs())
    }

    /// Removes an event as the last statement of the transaction that handles it. Returns `false` if it is already gone,
    /// because another process handled it or an operator discarded it; the transaction must then roll back.
    ///
    /// # Errors
    /// Returns the database error, which is also the case if an earlier statement of the transaction failed.
    pub async fn complete(&self, tx: &mut PgConnection, event: &Envelope) -> Result<bool, sqlx::Error> {
        let query =
            sqlx::query(AssertSqlSafe(Arc::clone(&self.complete))).bind(event.id).bind(event.event_id.as_uuid());
        Ok(tx.execute(query).await?.rows_affected() > 0)
    }

    async fn insert(&self, conn: &mut PgConnection, rows: &[Row<'_>]) -> Result<u64, sqlx::Error> {
        let text = |name: &str| -> Vec<Option<&str>> { rows.iter().map(|row| row.fields[name].as_str()).collect() };
        let mut tx = session::begin_query(conn).await?;
        let stored = async {
            tx.execute(sqlx::query(include_str!("sql/queue_lock.sql")).persistent(false).bind(self.schema.as_str()))
                .await?;
            let query = sqlx::query(AssertSqlSafe(Arc::clone(&self.store)))
                .persistent(false)
                .bind(&self.consumer)
                .bind(rows.iter().map(|row| row.event_id).collect::<Vec<_>>())
                .bind(text("aggregate_type"))
                .bind(text("aggregate_id"))
                .bind(text("event_type"))
                .bind(text("content_type"))
                .bind(text("headers"))
                .bind(rows.iter().map(|row| row.fields["created_at"].as_i64()).collect::<Vec<_>>())
                .bind(rows.iter().map(|row| row.is_json).collect::<Vec<_>>())
                .bind(rows.iter().map(|row| row.payload).collect::<Vec<_>>());
            tx.execute(query).await
        };
        let stored = stored.await?.rows_affected();
        tx.commit().await?;
        Ok(stored)
    }
}

impl<'a> Row<'a> {
    fn of(delivery: &'a Delivery) -> Self {
        match delivery {
            Delivery::Event(event) => Self::of_event(event),
            Delivery::Undecodable(Undecodable { reason, headers, body, .. }) => {
                // The ID is derived from the content, so that a redelivery does not add another dead letter.
                let half = |salt: u8| BuildHasherDefault::<DefaultHasher>::default().hash_one((salt, headers, body));
                Self::defect(Uuid::from_u64_pair(half(0), half(1)), reason, headers, body)
            }
        }
    }

    fn of_event(event: &'a Received) -> Self {
        let Received { event_id, event_type, aggregate_type, aggregate_id, headers, content_type, payload, .. } = event;
        let fields = json!({
            "aggregate_type": aggregate_type,
            "aggregate_id": aggregate_id,
            "event_type": event_type,
            "content_type": (!content_type.is_empty()).then_some(content_type),
            "headers": (!headers.is_empty()).then(|| json!(headers).to_string()),
            "created_at": event.created_at.map(micros),
        });
        let is_json =
            content_type == "application/json" && serde_json::from_slice::<serde::de::IgnoredAny>(payload).is_ok();
        Self { event_id: EventId::as_uuid(event_id), fields, is_json, payload }
    }

    /// Builds a row that every database accepts, and that the relay dead-letters with `reason`.
    fn defect(event_id: Uuid, reason: &str, headers: &Headers, payload: &'a [u8]) -> Self {
        let ascii = |text: &str| text.replace(|c: char| !c.is_ascii() || c.is_control(), "?");
        let mut headers: Value = headers.iter().map(|(name, value)| (ascii(name), ascii(value))).collect();
        headers[DEFECT_HEADER] = json!({ "reason": ascii(reason) });
        let fields = json!({
            "aggregate_type": UNKNOWN,
            "aggregate_id": event_id.to_string(),
            "event_type": UNKNOWN,
            "headers": headers.to_string(),
        });
        Self { event_id, fields, is_json: false, payload }
    }

    /// Keeps the columns of a rejected row as headers.
    fn rejected(&self, error: &sqlx::Error) -> Self {
        let columns = self.fields.as_object().into_iter().flatten();
        let headers = columns.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect();
        let cause = error.as_database_error().map_or("", |error| error.message());
        Self::defect(self.event_id, &format!("the database rejected the event: {cause}"), &headers, self.payload)
    }
}
