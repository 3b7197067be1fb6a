//! Keeps a consumer's local queue.
//!
//! 1. The consumer stores each batch of messages here, and only then acknowledges it to the broker. Its processes lock
//!    the queue, so that they store one batch at a time. The inbox shows which messages are duplicates.
//! 2. A relay passes the queued events to the handlers. Each handler's transaction completes its event by removing it.
//!
//! [`LocalQueue`] is the entry point for all of this, and has one `impl` block for each task.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::wire::Received;
use outbox_core::{Envelope, EventId, StoreError, Undecodable};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, PgTransaction, Row as _};

use super::access::begin_locked;
use super::advance::{Advance, RowHints};
use super::completion::Completer;
use super::identity::Entry;
use super::inbox_queries::{InboxQueries, Known};
use super::insert::{InsertSql, Inserter, Intent, Mode, Outcome};
use super::key_ordering::KeyOrdering;
use super::lock_monitor::GroupTransaction;
use super::positions::Positions;
use super::row::{Incoming, PLACEHOLDER_TYPE, Row, printable};
use super::{Inbox, redriven, undecodable};
use crate::SchemaName;
use crate::db::error::QueryError;
use crate::db::error::store_error;
use crate::db::fence::ServerFence;
use crate::db::row::{DEFECT_HEADER, is_waiting_message};
use crate::db::{session, statement};

/// A count reads at most this many events that wait behind blocked ones, and ignores anything older.
const MAX_FOLLOWERS_READ: i64 = 100_000;

/// Stores received events exactly once and in order, for a relay that runs the consumer's handlers. This is the storage
/// of the `outbox-consumer` crate, which is the way to use it.
#[derive(Debug, Clone)]
pub struct LocalQueue {
    consumer: Arc<str>,
    schema: SchemaName,

    /// See [`set_direct`](Self::set_direct).
    insert_mode: Mode,
    /// Whether the statements in a handler's transaction are named prepared statements.
    are_handler_statements_named: bool,

    completer: Completer,
    key_ordering: KeyOrdering,
    inbox: InboxQueries,
    insert_sql: InsertSql,
    position_hints: RowHints,
    count_sql: Arc<str>,
    /// The row ID at which the next count stops. The rows below it are deleted, or have waited behind a blocked event.
    count_floor: Arc<AtomicI64>,
}

impl LocalQueue {
    /// Creates a handle to the local queue in `schema`. `inbox` records the received event IDs under the name
    /// `consumer`.
    #[must_use]
    pub fn new(inbox: &Inbox, consumer: &str, schema: SchemaName) -> Self {
        let consumer: Arc<str> = consumer.into();

        Self {
            insert_mode: Mode::LockFirst,
            are_handler_statements_named: true,
            completer: Completer::new(&schema),
            key_ordering: KeyOrdering::new(&consumer, &schema, &inbox.schema),
            inbox: InboxQueries::new(Arc::clone(&consumer), &schema, &inbox.schema),
            insert_sql: InsertSql::new(&schema, &inbox.schema),
            position_hints: RowHints::default(),
            count_sql: schema.sql(include_str!("sql/queue_count.sql")),
            count_floor: Arc::new(AtomicI64::new(0)),
            consumer,
            schema,
        }
    }

    /// Disables named prepared statements in the handlers' transactions. See
    /// [`Outbox::without_named_statements`](crate::Outbox::without_named_statements).
    #[must_use]
    pub const fn without_named_statements(mut self) -> Self {
        self.are_handler_statements_named = false;
        self
    }

    /// Makes [`Self::complete`] move the event to the table `history`, instead of deleting it.
    #[must_use]
    pub const fn with_history(mut self) -> Self {
        self.completer.keep_history();
        self
    }

    /// Lets [`Self::complete`] succeed only on the server from which the relay has read the event. `fence` knows which
    /// server that is. On any other, `complete` fails as if the connection had been lost.
    ///
    /// A failover can lose the handling of an event, which is then queued again on the new server. Handling the next
    /// event there first would break their order.
    #[must_use]
    pub fn with_server_fence(mut self, fence: ServerFence) -> Self {
        self.completer.set_fence(fence);
        self
    }

    /// Sets whether connections go directly to the server, and not through a transaction pooler.
    ///
    /// If `true`, storing a batch of new events takes one round trip, with a named statement and no explicit
    /// transaction. In return, no timeout applies if it must wait for a lock on a whole table.
    pub const fn set_direct(&mut self, is_direct: bool) {
        self.insert_mode = if is_direct { Mode::Direct } else { Mode::LockFirst };
    }

    /// Makes a [direct](Self::set_direct) connection plan each named statement once. This changes its session, so it
    /// must be used only for this queue.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn keep_plans(conn: &mut PgConnection) -> Result<(), StoreError> {
        let settings = sqlx::raw_sql(include_str!("sql/queue_session.sql"));
        conn.execute(settings).await.map_err(|error| store_error("configuring the session", error))?;
        Ok(())
    }
}

/// Storing received messages.
///
/// With each batch, the consumer can store its positions, which say how far it has read each partition at the broker.
/// An `Advance` says which range the batch covers. A discontinuous batch would leave a gap after a position, so none of
/// it is stored.
///
/// A message whose ID is in the inbox may be a duplicate or a different event. `store_if_new` then stores nothing. The
/// consumer takes the local queue's lock, compares the messages with the `known` entries, and calls `store_at`.
impl LocalQueue {
    /// Stores the messages whose IDs are new, and advances the positions at which they were read. Returns their number,
    /// or `None` if the batch is discontinuous. A message that is undecodable, or that the table rejects, is stored so
    /// that the relay dead-letters it.
    ///
    /// # Errors
    /// Returns the database error. A prefix of the messages may have been stored, so call again with the same ones.
    pub async fn store_at(
        &self,
        conn: &mut PgConnection,
        messages: &[Incoming<'_>],
        advance: Option<Advance<'_>>,
    ) -> Result<Option<u64>, StoreError> {
        let intent = Intent::Received { advance };
        match self.inserter().insert_batch(conn, messages, intent).await.map_err(store_failed)? {
            Outcome::Queued(count) => Ok(Some(count)),
            Outcome::Discontinuous => Ok(None),
        }
    }

    /// Like [`store_at`](Self::store_at), but stores either all messages or none, and returns whether it has.
    ///
    /// It stores none if an ID is taken or unset, if the table rejects one, or if the batch is discontinuous.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn store_if_new(
        &self,
        conn: &mut PgConnection,
        messages: &[Incoming<'_>],
        advance: Option<Advance<'_>>,
    ) -> Result<bool, StoreError> {
        let rows = Row::distinct(messages);
        let has_repeated_ids = rows.len() < messages.len();
        let has_unset_ids = messages.iter().any(|message| message.identity.is_some_and(|event| event.is_unset()));
        if has_repeated_ids || has_unset_ids {
            return Ok(false);
        }

        self.inserter().insert_all_or_none(conn, &rows, advance).await.map_err(store_failed)
    }

    /// Stores a row as [`store_at`](Self::store_at) does and rolls it back, to find out whether this connection can
    /// store.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn probe(&self, conn: &mut PgConnection) -> Result<(), StoreError> {
        let intent = Intent::Received { advance: None };
        let mut tx = begin_locked(conn, &self.schema).await.map_err(store_failed)?;
        self.inserter().insert_in_one_statement(&mut tx, &[Row::probe()], intent).await.map_err(store_failed)?;
        tx.rollback().await.map_err(store_failed)
    }

    /// Returns the record of how far the consumer has stored each partition at the broker.
    #[must_use]
    pub fn positions(&self) -> Positions {
        Positions::new(self.schema.clone())
    }

    /// Begins a transaction, and takes the local queue's lock until it ends.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn begin<'a>(&self, conn: &'a mut PgConnection) -> Result<PgTransaction<'a>, StoreError> {
        begin_locked(conn, &self.schema).await.map_err(|error| store_error("locking the local queue", error))
    }

    /// Records, once, that this queue orders CloudEvents by their keys. Returns `false` while it holds some that an
    /// earlier release has ordered by their subject or source. Nothing may be received until then.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn migrate_to_key_order(&self, conn: &mut PgConnection) -> Result<bool, StoreError> {
        self.key_ordering.record(conn).await
    }

    fn inserter(&self) -> Inserter<'_> {
        Inserter {
            schema: &self.schema,
            consumer: &self.consumer,
            mode: self.insert_mode,
            sql: &self.insert_sql,
            hints: &self.position_hints,
        }
    }
}

/// Reading and writing the inbox.
impl LocalQueue {
    /// Looks up the `ids` in the inbox. The result has a key for each one that has been received before.
    ///
    /// With `also_search_queue`, an entry without a fingerprint comes with its event, if that is still queued.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn known(
        &self,
        tx: &mut PgConnection,
        ids: &[EventId],
        also_search_queue: bool,
    ) -> Result<HashMap<EventId, Known>, StoreError> {
        self.inbox.look_up_known_ids(tx, ids, also_search_queue).await
    }

    /// Whether the inbox shows that this consumer has received a message. If `within` is set, only messages that
    /// arrived at most that long ago count.
    ///
    /// # Errors
    /// Returns the database error. A missing inbox is not an error.
    pub async fn has_received(&self, conn: &mut PgConnection, within: Option<Duration>) -> Result<bool, StoreError> {
        self.inbox.has_received(conn, within).await
    }

    /// Adds the entries that the inbox lacks, without queueing any event.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn record(&self, tx: &mut PgConnection, entries: &[(EventId, Entry)]) -> Result<(), StoreError> {
        self.inbox.record(tx, entries).await
    }
}

/// Decoding messages again.
///
/// A message that cannot be decoded goes through these stages:
/// 1. It is queued inside a placeholder event, which the relay dead-letters.
/// 2. An operator redrives the placeholder, and the relay tries to deliver it.
/// 3. The consumer takes the message (an `Undecodable`) out of the local queue, decodes it, and stores the resulting
///    `Delivery`.
///
/// If the message's aggregate is known, its placeholder waits there instead, and the relay tries to deliver it.
impl LocalQueue {
    /// Turns `event`, which has the ID and the aggregate of `message`, into its waiting placeholder.
    pub fn make_waiting_message(event: &mut Received, message: &Undecodable) {
        PLACEHOLDER_TYPE.clone_into(&mut event.event_type);
        "application/octet-stream".clone_into(&mut event.content_type);
        event.payload.clone_from(&message.body);
        event.created_at = None;

        let headers = undecodable::headers(message);
        event.headers = headers.iter().map(|(name, value)| (printable(name), printable(value))).collect();
        event.headers.remove("");
        // The header cannot come from a producer, and makes a relay that cannot decode the message again block it.
        let defect = serde_json::json!({ "reason": printable(&message.reason) });
        event.headers.insert(DEFECT_HEADER.to_owned(), defect.to_string());
    }

    /// Whether an event is a placeholder that waits in the aggregate of its message.
    #[must_use]
    pub fn is_waiting_message(event: &Envelope) -> bool {
        is_waiting_message(event)
    }

    /// Returns the message in a waiting placeholder.
    #[must_use]
    pub fn waiting_message(placeholder: &Envelope) -> Undecodable {
        undecodable::restore(placeholder.headers.clone(), placeholder.payload.data().clone())
    }

    /// Whether an event that the relay delivers is the placeholder of an undecodable message. The relay dead-letters a
    /// new placeholder without delivering it, so this one has been redriven.
    #[must_use]
    pub fn is_redriven_message(event: &Envelope) -> bool {
        event.aggregate_type == PLACEHOLDER_TYPE && event.event_type == PLACEHOLDER_TYPE
    }

    /// Removes the oldest redriven messages from the local queue, and returns them: at most 500, or about
    /// `MAX_RECEIVE_BYTES`. `tx` must hold the local queue's lock.
    ///
    /// Removes nothing once `placeholder`, the event that the relay is trying to deliver, has left the local queue.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn take_redriven(
        &self,
        tx: &mut PgConnection,
        placeholder: &Envelope,
    ) -> Result<Vec<Undecodable>, StoreError> {
        redriven::take_oldest(tx, &self.schema, placeholder)
            .await
            .map_err(|error| store_error("reading redriven messages", error))
    }

    /// Like [`store_at`](Self::store_at), for messages that have been decoded again. It skips the duplicate check for a
    /// message that is still undecodable, because the inbox already has its ID.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn store_redriven(&self, tx: &mut PgConnection, messages: &[Incoming<'_>]) -> Result<u64, StoreError> {
        let outcome = self.inserter().insert_batch(tx, messages, Intent::Redriven).await.map_err(store_failed)?;
        Ok(outcome.queued_count())
    }
}

/// Handling the queued events.
impl LocalQueue {
    /// Counts the backlog, up to `limit`. A blocked event counts, but the events that follow it in its aggregate do
    /// not. Otherwise one aggregate could fill the local queue and stop all others.
    ///
    /// A count resumes at the oldest event that the previous one has counted, so followers and deleted rows are not
    /// read again and again. Followers may therefore stay uncounted while they drain.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn count(&self, conn: &mut PgConnection, limit: u64) -> Result<u64, StoreError> {
        // The statement adds these two limits.
        let limit = i64::try_from(limit).unwrap_or(i64::MAX).min(i64::MAX - MAX_FOLLOWERS_READ);
        let query = statement::query(AssertSqlSafe(Arc::clone(&self.count_sql)))
            .bind(limit)
            .bind(self.count_floor.load(Relaxed))
            .bind(MAX_FOLLOWERS_READ);
        let (count, floor): (i64, i64) =
            session::fetch_one(conn, query).await.map_err(|error| store_error("counting received events", error))?;

        // A count that has reached the limit may have stopped above the oldest event.
        if count < limit {
            self.count_floor.store(floor, Relaxed);
        }
        Ok(count.unsigned_abs())
    }

    /// Removes an event as the last statement of the transaction that handles it. Returns `false` if it is already
    /// gone, because another process handled it or an operator discarded it; the transaction must then roll back.
    ///
    /// # Errors
    /// Returns the database error, which is also the case if an earlier statement of the transaction failed.
    pub async fn complete(&self, tx: &mut PgConnection, event: &Envelope) -> Result<bool, QueryError> {
        let removed = self.completer.complete_one(tx, event, self.are_handler_statements_named).await?;
        Ok(removed > 0)
    }

    /// Like [`complete`](Self::complete), for several events. Returns how many of them were still queued.
    ///
    /// # Errors
    /// As for [`complete`](Self::complete).
    pub async fn complete_all(&self, tx: &mut PgConnection, events: &[&Envelope]) -> Result<u64, sqlx::Error> {
        self.completer.complete_many(tx, events).await
    }

    /// Registers the open transaction `tx` as a group, in which several handler calls run. Returns the transaction's
    /// identity, with which another connection can watch it for lock waits.
    ///
    /// Groups that contend for locks can take turns by setting `exclusive`. The result is `None` only in that case, if
    /// another exclusive group of this consumer is running.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn begin_group(&self, tx: &mut PgConnection, exclusive: bool) -> sqlx::Result<Option<GroupTransaction>> {
        let query = statement::query(include_str!("sql/group_begin.sql"))
            .persistent(self.are_handler_statements_named)
            .bind(self.schema.as_str())
            .bind(exclusive);

        let Some(row) = tx.fetch_optional(query).await? else { return Ok(None) };
        Ok(Some(GroupTransaction { backend_pid: row.try_get(0)?, id: row.try_get(1)? }))
    }
}

fn store_failed(error: sqlx::Error) -> StoreError {
    store_error("storing received events", error)
}
