//! A consumer's local queue: an outbox schema that holds received events until they are handled.
//!
//! The consumer stores each batch of messages here, and only then acknowledges it to the broker. Its processes take the
//! *queue's lock*, so that they store one batch at a time. The *inbox*, a table of the received event IDs, shows which
//! messages are duplicates.
//!
//! With each batch, the consumer can store its *positions*: how far it has read each partition at the broker. A batch's
//! `Advance` says which range it covers, so a batch that would leave a gap after a position can be refused.
//!
//! A relay passes the queued events to the handlers. Each handler's transaction *completes* its event by removing it.
//!
//! An undecodable message is stored as a placeholder event, which the relay dead-letters. When an operator *redrives*
//! (requeues) it, the consumer takes it out of the queue and decodes it again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Delivery, Envelope, EventId, StoreError, Undecodable};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection, PgTransaction, Row as _};
use uuid::Uuid;

use super::access::{begin_locked, fetch_bool_if_accessible};
use super::completion::Completer;
use super::insert::{InsertSql, Inserter, Intent, Outcome};
use super::key_ordering::{KeyKind, KeyOrdering};
use super::row::{PLACEHOLDER_TYPE, Row};
use super::{Advance, GroupTransaction, Inbox, Positions, redriven};
use crate::SchemaName;
use crate::db::error::store_error;
use crate::db::fence::ServerFence;
use crate::db::schema::filled;
use crate::db::{session, statement};

/// Stores received events exactly once and in order, for a relay that runs the consumer's handlers. This is the storage
/// of the `outbox-consumer` crate, which is the way to use it.
#[derive(Debug, Clone)]
pub struct LocalQueue {
    consumer: String,
    schema: SchemaName,
    inbox_schema: SchemaName,
    /// See [`set_direct`](Self::set_direct).
    is_direct: bool,
    /// Whether the statements of a handler's transaction may be named prepared statements.
    uses_named_statements: bool,

    completer: Completer,
    key_ordering: KeyOrdering,

    insert_sql: InsertSql,
    count_sql: Arc<str>,
    look_up_ids_sql: Arc<str>,
    record_ids_sql: Arc<str>,
}

impl LocalQueue {
    /// Creates a handle to the queue in `schema`. `inbox` records the received event IDs under the name `consumer`.
    #[must_use]
    pub fn new(inbox: &Inbox, consumer: &str, schema: SchemaName) -> Self {
        Self {
            consumer: consumer.to_owned(),
            inbox_schema: inbox.schema.clone(),
            is_direct: false,
            uses_named_statements: true,
            completer: Completer::new(&schema),
            key_ordering: KeyOrdering::new(&schema, &inbox.schema),
            insert_sql: InsertSql::new(&schema, &inbox.schema),
            count_sql: schema.sql(include_str!("sql/queue_count.sql")),
            look_up_ids_sql: render(include_str!("sql/queue_known.sql"), &schema, inbox),
            record_ids_sql: render(include_str!("sql/queue_record.sql"), &schema, inbox),
            schema,
        }
    }

    /// Disables named prepared statements. See
    /// [`Outbox::without_named_statements`](crate::Outbox::without_named_statements).
    #[must_use]
    pub const fn without_named_statements(mut self) -> Self {
        self.uses_named_statements = false;
        self
    }

    /// Makes [`Self::complete`] move the event to the table `history`, instead of deleting it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_history(mut self) -> Self {
        self.completer.keep_history(&self.schema);
        self
    }

    /// Lets [`Self::complete`] succeed only on the server from which the relay has read the event. `fence` knows which
    /// server that is. On any other, `complete` fails as if the connection had been lost.
    ///
    /// A failover can lose the handling of an event, which is then queued again on the new server. Handling the next
    /// event there first would break their order.
    #[doc(hidden)]
    #[must_use]
    pub fn with_server_fence(mut self, fence: ServerFence) -> Self {
        self.completer.set_fence(fence);
        self
    }

    /// Sets whether connections go directly to the server, and not through a transaction pooler.
    ///
    /// [`Self::store`] then takes one round trip, with a named statement and no explicit transaction. In return, no
    /// timeout applies if it must wait for a lock on a whole table.
    pub const fn set_direct(&mut self, is_direct: bool) {
        self.is_direct = is_direct;
    }
}

/// Storing received messages, in one of three ways:
///
/// | Method | Advances the positions | If a message is a duplicate | Returns |
/// |---|---|---|---|
/// | `store` | No | Skips it | The number of messages stored |
/// | `store_at` | If asked to | Skips it | The same, or `None` if it refuses the batch |
/// | `store_if_new` | If asked to | Stores nothing | Whether it has stored the batch |
impl LocalQueue {
    /// Stores the messages that have not been received before, and returns their number. A message that is undecodable,
    /// or that the table rejects, is stored so that the relay dead-letters it.
    ///
    /// # Errors
    /// Returns the database error. A prefix of the messages may have been stored, so call again with the same ones.
    pub async fn store(&self, conn: &mut PgConnection, deliveries: &[Delivery]) -> Result<u64, StoreError> {
        let intent = Intent::Received { advance: None };
        let outcome = self.inserter().insert_batch(conn, deliveries, intent).await.map_err(store_failed)?;
        Ok(outcome.queued_count())
    }

    /// Like [`store`](Self::store). With an `advance`, the same statement also moves the consumer's
    /// [`positions`](Self::positions) to the end of the batch.
    ///
    /// If messages may be missing between a position and the batch, this refuses the batch and returns `None`.
    ///
    /// # Errors
    /// As for [`store`](Self::store).
    #[doc(hidden)]
    pub async fn store_at(
        &self,
        conn: &mut PgConnection,
        deliveries: &[Delivery],
        advance: Option<Advance<'_>>,
    ) -> Result<Option<u64>, StoreError> {
        let intent = Intent::Received { advance };
        match self.inserter().insert_batch(conn, deliveries, intent).await.map_err(store_failed)? {
            Outcome::Queued(count) => Ok(Some(count)),
            Outcome::Discontinuous => Ok(None),
        }
    }

    /// Like [`store_at`](Self::store_at), but stores either all messages or none, and returns whether it stored them.
    ///
    /// It stores none, without saying why, in each of these cases:
    ///
    /// - An event ID occurs twice in the batch, or is already in the inbox.
    /// - The table rejects a message.
    /// - `store_at` would refuse the batch.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn store_if_new(
        &self,
        conn: &mut PgConnection,
        deliveries: &[Delivery],
        advance: Option<Advance<'_>>,
    ) -> Result<bool, StoreError> {
        let rows = Row::distinct(deliveries);
        let has_repeated_ids = rows.len() < deliveries.len();
        if has_repeated_ids {
            return Ok(false);
        }

        self.inserter().insert_all_or_none(conn, &rows, Intent::Received { advance }).await.map_err(store_failed)
    }

    /// Runs the statement of [`store`](Self::store) without messages, to find out whether this connection can store.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn probe(&self, conn: &mut PgConnection) -> Result<(), StoreError> {
        let intent = Intent::Received { advance: None };
        self.inserter().insert_in_one_statement(conn, &[], intent).await.map_err(store_failed)?;
        Ok(())
    }

    /// Begins a transaction that holds the queue's lock.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn begin<'a>(&self, conn: &'a mut PgConnection) -> Result<PgTransaction<'a>, StoreError> {
        begin_locked(conn, &self.schema).await.map_err(|error| store_error("locking the local queue", error))
    }

    fn inserter(&self) -> Inserter<'_> {
        Inserter { schema: &self.schema, consumer: &self.consumer, is_direct: self.is_direct, sql: &self.insert_sql }
    }

    /// Returns the record of how far the consumer has stored each partition at the broker.
    #[doc(hidden)]
    #[must_use]
    pub fn positions(&self) -> Positions {
        Positions::new(self.schema.clone())
    }
}

/// Switching to ordering CloudEvents by their message keys. **Both methods can make a permanent change.**
///
/// Events are handled in order per aggregate ID. Old releases take that ID from a CloudEvent's subject, and newer ones
/// from its message key. An aggregate that was queued under both IDs would lose its order. A consumer therefore
/// *switches* to keys only once that is safe: its queue is empty, and none of its processes runs an old release.
///
/// Support for text keys came one release before that for binary keys, so each kind has its own switch.
impl LocalQueue {
    /// Takes the queue's lock, and switches to text keys if that is safe.
    ///
    /// Returns `(tx, has_switched)`: the transaction that holds the lock, and whether the switch has been made, now or
    /// earlier.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn lock<'a>(&self, conn: &'a mut PgConnection) -> Result<(PgTransaction<'a>, bool), StoreError> {
        let mut tx = self.begin(conn).await?;
        let has_switched = self.key_ordering.try_switch(&mut tx, &self.consumer, KeyKind::Text).await?;
        Ok((tx, has_switched))
    }

    /// Switches to binary keys if that is safe. Returns whether the switch has been made, now or earlier. `tx` must
    /// hold the queue's lock.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn orders_by_binary_key(&self, tx: &mut PgConnection) -> Result<bool, StoreError> {
        self.key_ordering.try_switch(tx, &self.consumer, KeyKind::Binary).await
    }
}

/// Reading and writing the inbox.
impl LocalQueue {
    /// Looks up which of the `ids` have been received before. The map has an entry for each of those, and no others.
    ///
    /// The values matter only with `also_search_queue`. An event that is still queued then has
    /// `Some((aggregate_id, event_type))`, and one that has left the queue has `None`.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn known(
        &self,
        tx: &mut PgConnection,
        ids: &[EventId],
        also_search_queue: bool,
    ) -> Result<HashMap<EventId, Option<(String, String)>>, StoreError> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }

        let ids: Vec<Uuid> = ids.iter().map(EventId::as_uuid).collect();
        let rows: Vec<KnownRow> = statement::query_as(AssertSqlSafe(Arc::clone(&self.look_up_ids_sql)))
            .bind(&self.consumer)
            .bind(ids)
            .bind(also_search_queue)
            .fetch_all(tx)
            .await
            .map_err(|error| store_error("looking up received IDs", error))?;

        Ok(rows.into_iter().map(|row| (EventId::from_uuid(row.event_id), row.queued_as)).collect())
    }

    /// Whether the inbox shows that this consumer has received a message. If `within` is set, only messages that
    /// arrived at most that long ago count.
    ///
    /// # Errors
    /// Returns the database error. A missing inbox is not an error.
    #[doc(hidden)]
    pub async fn has_received(&self, conn: &mut PgConnection, within: Option<Duration>) -> Result<bool, StoreError> {
        let sql = self.inbox_schema.sql(include_str!("sql/queue_has_received.sql"));
        let query =
            statement::query(AssertSqlSafe(sql)).bind(&self.consumer).bind(within.map(|time| time.as_secs_f64()));
        fetch_bool_if_accessible(conn, "reading the inbox", query).await
    }

    /// Whether an *untracked replica* has recently received from `subscription`.
    ///
    /// A *replica* is one of the consumer's processes. It is untracked if it runs release 0.1.4, which does not update
    /// the [`positions`](Self::positions). Such replicas exist during a rolling upgrade.
    ///
    /// # Errors
    /// Returns the database error. A missing table is not an error.
    #[doc(hidden)]
    pub async fn has_untracked_replica(&self, conn: &mut PgConnection, subscription: &str) -> Result<bool, StoreError> {
        let sql = self.inbox_schema.sql(include_str!("sql/replicas_untracked.sql"));
        let query =
            statement::query(AssertSqlSafe(sql)).bind(&self.consumer).bind(subscription).bind(self.schema.as_str());
        fetch_bool_if_accessible(conn, "reading the replicas", query).await
    }

    /// Adds `ids` to the inbox, without queueing events.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn record(&self, tx: &mut PgConnection, ids: &[EventId]) -> Result<(), StoreError> {
        let ids: Vec<Uuid> = ids.iter().map(EventId::as_uuid).collect();
        let query = statement::query(AssertSqlSafe(Arc::clone(&self.record_ids_sql))).bind(&self.consumer).bind(ids);
        tx.execute(query).await.map_err(|error| store_error("recording received IDs", error))?;
        Ok(())
    }
}

/// Decoding redriven messages again.
impl LocalQueue {
    /// Whether an event that the relay delivers is the placeholder of an undecodable message. The relay dead-letters a
    /// new placeholder without delivering it, so this one has been redriven.
    #[must_use]
    pub fn is_redriven_message(event: &Envelope) -> bool {
        event.aggregate_type == PLACEHOLDER_TYPE && event.event_type == PLACEHOLDER_TYPE
    }

    /// Takes the oldest redriven messages out of the queue, and stores what `decode` makes of them, in order and in one
    /// transaction. A message for which `decode` returns `None` is dropped. The messages that `decode` receives have an
    /// empty `reason` field.
    ///
    /// `event` is the placeholder that the relay is trying to deliver. Returns whether any messages were taken. Call
    /// this until it returns `false`, which means that `event` is no longer queued.
    ///
    /// # Errors
    /// Returns the database error, and changes nothing.
    pub async fn decode_redriven(
        &self,
        conn: &mut PgConnection,
        event: &Envelope,
        decode: impl Fn(Undecodable) -> Option<Delivery>,
    ) -> Result<bool, StoreError> {
        let mut tx = self.begin(conn).await?;

        let messages = self.take_redriven(&mut tx, event).await?;
        let has_taken_any = !messages.is_empty();
        let deliveries: Vec<Delivery> = messages.into_iter().filter_map(decode).collect();
        self.store_redriven(&mut tx, &deliveries).await?;

        tx.commit().await.map_err(|error| store_error("decoding redriven messages", error))?;
        Ok(has_taken_any)
    }

    /// Removes the oldest redriven messages from the queue, and returns them: at most 500, or about
    /// `MAX_RECEIVE_BYTES`. `tx` must hold the queue's lock.
    ///
    /// `event` is the placeholder that the relay is trying to deliver. Once that is gone, nothing more is removed.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn take_redriven(&self, tx: &mut PgConnection, event: &Envelope) -> Result<Vec<Undecodable>, StoreError> {
        redriven::take_oldest(tx, &self.schema, event)
            .await
            .map_err(|error| store_error("reading redriven messages", error))
    }

    /// Like [`store`](Self::store), for messages that have been decoded again. One that is still undecodable is queued
    /// again, although the inbox has had its ID since it was first received.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn store_redriven(&self, tx: &mut PgConnection, deliveries: &[Delivery]) -> Result<u64, StoreError> {
        let outcome = self.inserter().insert_batch(tx, deliveries, Intent::Redriven).await.map_err(store_failed)?;
        Ok(outcome.queued_count())
    }
}

/// Handling the queued events.
impl LocalQueue {
    /// Counts the events in the queue, up to `limit`.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn count(&self, conn: &mut PgConnection, limit: u64) -> Result<u64, StoreError> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let query = statement::query(AssertSqlSafe(Arc::clone(&self.count_sql))).bind(limit);
        let (count,): (i64,) =
            session::fetch_one(conn, query).await.map_err(|error| store_error("counting received events", error))?;
        Ok(count.unsigned_abs()) // never negative, so this only changes the type
    }

    /// Removes an event as the last statement of the transaction that handles it. Returns `false` if it is already
    /// gone, because another process handled it or an operator discarded it; the transaction must then roll back.
    ///
    /// # Errors
    /// Returns the database error, which is also the case if an earlier statement of the transaction failed.
    pub async fn complete(&self, tx: &mut PgConnection, event: &Envelope) -> Result<bool, sqlx::Error> {
        let removed = self.completer.complete_one(tx, event, self.uses_named_statements).await?;
        Ok(removed > 0)
    }

    /// Like [`complete`](Self::complete), for several events. Returns how many of them were still queued.
    ///
    /// # Errors
    /// As for [`complete`](Self::complete).
    #[doc(hidden)]
    pub async fn complete_all(&self, tx: &mut PgConnection, events: &[&Envelope]) -> Result<u64, sqlx::Error> {
        self.completer.complete_many(tx, events).await
    }

    /// Starts a *group* in `tx`: several handler calls that share one transaction. Returns the transaction's identity,
    /// with which another connection can watch it for lock waits.
    ///
    /// An `exclusive` group does not start while another exclusive group of this consumer runs. That is the only case
    /// in which this returns `None`.
    ///
    /// # Errors
    /// Returns the database error.
    #[doc(hidden)]
    pub async fn begin_group(&self, tx: &mut PgConnection, exclusive: bool) -> sqlx::Result<Option<GroupTransaction>> {
        let query = statement::query(include_str!("sql/group_begin.sql"))
            .persistent(self.uses_named_statements)
            .bind(self.schema.as_str())
            .bind(exclusive);
        let Some(row) = tx.fetch_optional(query).await? else { return Ok(None) };
        Ok(Some(GroupTransaction { process: row.try_get(0)?, id: row.try_get(1)? }))
    }
}

/// A row of `queue_known.sql`: an event that is in the inbox.
struct KnownRow {
    event_id: Uuid,
    /// Its aggregate ID and event type, if it was found in the queue.
    queued_as: Option<(String, String)>,
}

impl FromRow<'_, PgRow> for KnownRow {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        let event_id = row.try_get(0)?;
        let aggregate_id: Option<String> = row.try_get(1)?;
        let event_type: Option<String> = row.try_get(2)?;

        let queued_as = match (aggregate_id, event_type) {
            (Some(aggregate_id), Some(event_type)) => Some((aggregate_id, event_type)),
            _ => None,
        };
        Ok(Self { event_id, queued_as })
    }
}

/// Fills in the schemas of the queue and the inbox.
fn render(template: &str, schema: &SchemaName, inbox: &Inbox) -> Arc<str> {
    filled(&schema.sql(template), &[("{inbox}", inbox.schema.quoted())]).into()
}

fn store_failed(error: sqlx::Error) -> StoreError {
    store_error("storing received events", error)
}
