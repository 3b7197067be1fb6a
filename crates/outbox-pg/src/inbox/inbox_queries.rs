//! Runs the statements of a consumer's local queue that concern its inbox. The methods of `LocalQueue` that call these
//! describe their results.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{EventId, StoreError};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection, Row as _};

use super::identity::Entry;
use super::row::column;
use crate::SchemaName;
use crate::db::error::store_error;
use crate::db::schema::filled;
use crate::db::{session, sqlstate, statement};

/// An ID that the inbox holds.
#[derive(Debug, Clone)]
pub struct Known {
    /// What the inbox holds for the ID.
    pub entry: Entry,
    /// The event of an entry without a fingerprint, if it was found in the local queue.
    pub queued: Option<QueuedEvent>,
}

/// An event that waits for its handlers.
#[derive(Debug, Clone)]
pub struct QueuedEvent {
    /// The ID of the event's aggregate.
    pub aggregate_id: String,
    /// The event's type.
    pub event_type: String,
}

/// The statements for one queue and its inbox.
#[derive(Debug, Clone)]
pub(super) struct InboxQueries {
    /// The name under which the inbox records the event IDs.
    consumer: Arc<str>,
    inbox: SchemaName,
    known_sql: Arc<str>,
    record_sql: Arc<str>,
}

impl InboxQueries {
    pub(super) fn new(consumer: Arc<str>, queue: &SchemaName, inbox: &SchemaName) -> Self {
        Self {
            consumer,
            inbox: inbox.clone(),
            known_sql: with_both_schemas(include_str!("sql/queue_known.sql"), queue, inbox),
            record_sql: with_both_schemas(include_str!("sql/queue_record.sql"), queue, inbox),
        }
    }

    /// Returns those of the `ids` that are in the inbox.
    pub(super) async fn look_up_known_ids(
        &self,
        tx: &mut PgConnection,
        ids: &[EventId],
        also_search_queue: bool,
    ) -> Result<HashMap<EventId, Known>, StoreError> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }

        let rows: Vec<KnownRow> = statement::query_as(AssertSqlSafe(Arc::clone(&self.known_sql)))
            .bind(&*self.consumer)
            .bind(ids)
            .bind(also_search_queue)
            .fetch_all(tx)
            .await
            .map_err(|error| store_error("looking up received IDs", error))?;

        Ok(rows.into_iter().map(|row| (row.event_id, row.known)).collect())
    }

    pub(super) async fn record(&self, tx: &mut PgConnection, entries: &[(EventId, Entry)]) -> Result<(), StoreError> {
        if entries.is_empty() {
            return Ok(());
        }

        let query = statement::query(AssertSqlSafe(Arc::clone(&self.record_sql)))
            .bind(&*self.consumer)
            .bind(column(entries, |(id, _)| *id))
            .bind(column(entries, |(_, entry)| entry.fingerprint()));
        tx.execute(query).await.map_err(|error| store_error("recording received IDs", error))?;
        Ok(())
    }

    /// Whether the inbox has an entry of this consumer that is at most `within` old, or of any age for `None`.
    pub(super) async fn has_received(
        &self,
        conn: &mut PgConnection,
        within: Option<Duration>,
    ) -> Result<bool, StoreError> {
        let sql = self.inbox.sql(include_str!("sql/queue_has_received.sql"));
        let query =
            statement::query(AssertSqlSafe(sql)).bind(&*self.consumer).bind(within.map(|time| time.as_secs_f64()));
        match session::fetch_one(conn, query).await {
            Ok((has_received,)) => Ok(has_received),
            // Provisioning can precede the first migration.
            Err(error) if sqlstate::MISSING_OBJECT.matches(&error) => Ok(false),
            Err(error) => Err(store_error("reading the inbox", error)),
        }
    }
}

/// Replaces `{schema}` with the local queue's schema, and `{inbox}` with that of the inbox.
pub(super) fn with_both_schemas(template: &str, queue: &SchemaName, inbox: &SchemaName) -> Arc<str> {
    filled(&queue.sql(template), &[("{inbox}", inbox.quoted())]).into()
}

/// A row of `queue_known.sql`: an event that is in the inbox.
struct KnownRow {
    event_id: EventId,
    known: Known,
}

impl FromRow<'_, PgRow> for KnownRow {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        let queued = match (row.try_get("aggregate_id")?, row.try_get("event_type")?) {
            (Some(aggregate_id), Some(event_type)) => Some(QueuedEvent { aggregate_id, event_type }),
            _ => None,
        };
        Ok(Self { event_id: row.try_get("event_id")?, known: Known { entry: Entry::from_row(row)?, queued } })
    }
}
