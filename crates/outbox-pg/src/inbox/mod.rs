//! Consumer-side deduplication.
//!
//! The inbox table lives in the consumer's database, independent of any outbox. Accept an event in the transaction that
//! applies its effects, so that both commit atomically:
//!
//! ```no_run
//! use outbox_core::wire::Received;
//! use outbox_pg::inbox::{Arrival, Inbox};
//!
//! # async fn shows(pool: sqlx::PgPool, event: Received) -> Result<(), Box<dyn std::error::Error>> {
//! let inbox = Inbox::default();
//! let mut tx = pool.begin().await?;
//! if inbox.accept(&mut tx, "billing", &event).await? == Arrival::First {
//!     sqlx::query("UPDATE accounts SET orders = orders + 1").execute(&mut *tx).await?;
//! }
//! tx.commit().await?;
//! // Acknowledge the message only now, even a duplicate.
//! # Ok(())
//! # }
//! ```
//!
//! [`Inbox`] is all that such a consumer needs. [`Gap`] and [`HandledTypes`] belong to the consumers of the
//! `outbox-consumer` crate.
//!
//! If you later move to that crate under the same consumer name, it uses the IDs that you have recorded.

mod access;
pub(crate) mod advance;
mod completion;
#[doc(hidden)]
pub mod directory;
mod error;
mod gap;
mod gap_queries;
mod handled;
mod history_start;
pub(crate) mod host;
mod host_selector;
pub(crate) mod identity;
pub(crate) mod inbox_queries;
mod insert;
mod intake;
mod key_ordering;
pub(crate) mod lock_monitor;
pub(crate) mod migrations;
pub(crate) mod pool;
mod position_text;
pub(crate) mod positions;
mod publications;
pub(crate) mod queue;
mod receipts;
mod redriven;
pub(crate) mod replicas;
pub(crate) mod row;
mod undecodable;
mod unpublished;
#[doc(hidden)]
pub mod verify;
pub(crate) mod watermarks;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{EventId, MAX_NAME_BYTES};
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgTransaction, Postgres, Transaction};

pub use self::error::InboxError;
pub use self::gap::Gap;
pub use self::handled::{HandledType, HandledTypes};
use self::identity::Entry;
pub use self::identity::EventIdentity;
use crate::SchemaName;
use crate::db::{sqlstate, statement};
use crate::migrate::{self, Presence};

/// The minimum retention for [`Inbox::purge`]: two weeks.
///
/// Retention must outlast any redelivery. Relay retries end within an hour by default, but brokers can redeliver while
/// they retain a message: up to 14 days for SQS (the longest fixed limit), 7 by default for Kafka. The inbox cannot
/// consult the outbox, which is in another database.
pub const MIN_RETENTION: Duration = Duration::from_secs(14 * 24 * 60 * 60);

/// The recommended retention: 30 days, which also covers dead letters redriven weeks later. At a million events a day,
/// the table takes about 5 GB.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The maximum rows that one statement of [`Inbox::purge`] deletes, which takes tens of milliseconds.
const PURGE_BATCH: u32 = 10_000;

/// Retention is capped at 1,000 years, so that the cutoff stays within PostgreSQL's timestamp range.
const MAX_RETENTION_MICROS: i64 = 1000 * 365 * 24 * 60 * 60 * 1_000_000;

/// How long [`Inbox::create`] waits for concurrent calls.
const CREATE_LOCK_TIMEOUT: &str = "60s";

/// The inbox in one schema of the consumer's database. Cheap to clone; holds no connection.
///
/// [`Inbox::default`] uses the schema `inbox`. Any schema works, including that of the consumer's own tables.
#[derive(Debug, Clone)]
pub struct Inbox {
    schema: SchemaName,
    /// Whether `accept_sql` runs as a named prepared statement.
    uses_named_statements: bool,
    accept_sql: Arc<str>,
    purge_sql: Arc<str>,
}

impl Inbox {
    /// Creates a handle to the inbox in `schema`.
    #[must_use]
    pub fn new(schema: SchemaName) -> Self {
        let accept_sql = schema.sql(include_str!("sql/inbox_accept.sql"));
        let purge_sql = schema.sql(include_str!("sql/inbox_purge.sql"));
        Self { schema, uses_named_statements: true, accept_sql, purge_sql }
    }

    /// Disables named prepared statements. See
    /// [`Outbox::without_named_statements`](crate::Outbox::without_named_statements).
    #[must_use]
    pub const fn without_named_statements(mut self) -> Self {
        self.uses_named_statements = false;
        self
    }

    /// Creates the table and schema if missing, and upgrades the table, which only its owner may do. Safe to call
    /// concurrently and at every startup: if the table is up to date, this changes nothing and needs no privileges.
    ///
    /// Only on a Citus cluster, it then also sets up two-phase commit if that is missing, as [`migrate::up`] does.
    ///
    /// # Errors
    /// [`InboxError::Create`] and [`InboxError::Database`]. Nothing was changed, unless the error came from the check
    /// for Citus that follows the commit. The connection must not be inside a transaction.
    ///
    /// # Cancel safety
    /// If the future is dropped, nothing changes unless the commit was already sent. Close the connection afterwards.
    pub async fn create(&self, conn: &mut PgConnection) -> Result<(), InboxError> {
        let mut tx = self.begin_creating(conn).await?;

        let found: Presence = statement::query_as(include_str!("sql/inbox_found.sql"))
            .bind(self.schema.as_str())
            .fetch_one(&mut *tx)
            .await?;
        if !found.has_schema {
            self.create_object(&mut tx, include_str!("../migrate/sql/migrate_schema.sql")).await?;
        }
        if !found.has_table {
            self.create_object(&mut tx, include_str!("sql/inbox_create.sql")).await?;
        }

        let has_fingerprints: bool = statement::query_scalar(include_str!("sql/migrations_applied.sql"))
            .bind(self.schema.as_str())
            .bind("processed_events")
            .bind("fingerprint")
            .fetch_one(&mut *tx)
            .await?;
        if !has_fingerprints {
            // This shortens the lock timeout, because running consumers wait behind the request for the table's lock.
            let lock = statement::query(include_str!("sql/migrations_lock.sql")).bind(self.schema.as_str());
            lock.execute(&mut *tx).await?;
            self.create_object(&mut tx, include_str!("sql/inbox_fingerprint.sql")).await?;
        }
        tx.commit().await?;

        migrate::set_up_citus_if_needed(conn, &self.schema).await?;
        Ok(())
    }

    /// Begins a transaction that holds the schema's migration lock.
    async fn begin_creating<'c>(&self, conn: &'c mut PgConnection) -> sqlx::Result<PgTransaction<'c>> {
        // As in migrations, READ COMMITTED lets this transaction see a table that was created while it waited for the
        // lock.
        let mut tx = conn.begin_with(include_str!("../migrate/sql/migrate_begin.sql")).await?;

        let search_path = format!("{}, pg_temp", self.schema.quoted());
        statement::query(include_str!("../migrate/sql/migrate_settings.sql"))
            .bind(search_path)
            .bind(CREATE_LOCK_TIMEOUT)
            .execute(&mut *tx)
            .await?;

        statement::query(include_str!("../migrate/sql/migrate_lock.sql"))
            .bind(self.schema.as_str())
            .execute(&mut *tx)
            .await?;
        Ok(tx)
    }

    async fn create_object(&self, tx: &mut PgConnection, template: &str) -> Result<(), InboxError> {
        sqlx::raw_sql(AssertSqlSafe(self.schema.sql(template)))
            .execute(tx)
            .await
            .map_err(|source| InboxError::Create { schema: self.schema.to_string(), source })?;
        Ok(())
    }

    /// Returns the SQL that creates or upgrades the table in an existing schema, for use with your own migration tool.
    /// It consists of `DO` blocks, which the tool must not split at semicolons.
    #[must_use]
    pub fn sql(&self) -> String {
        migrations::inbox_sql(&self.schema)
    }

    /// Records an event as processed by a consumer, in the transaction that applies its effects. `event` is a
    /// `&Received` or an `&Envelope`. It is a duplicate only if its ID, aggregate and type [all match](EventIdentity).
    ///
    /// Exactly one concurrent delivery is first. The others wait for its transaction, up to `lock_timeout`: on commit
    /// they are duplicates, and on rollback one becomes first. Each consumer name is tracked independently. To avoid
    /// deadlocks, use a consistent order when accepting several events in one transaction.
    ///
    /// A transaction is required; otherwise the event would be recorded before its effects commit:
    ///
    /// ```compile_fail,E0308
    /// # async fn shows(mut conn: sqlx::PgConnection, event: outbox_core::wire::Received) {
    /// let _ = outbox_pg::inbox::Inbox::default().accept(&mut conn, "billing", &event).await;
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`InboxError::Consumer`] means that the name `consumer` is invalid, and leaves the transaction usable.
    ///
    /// Other errors abort `tx`: roll back and leave the message unacknowledged for redelivery. If `tx` is nested in
    /// another transaction, it is a savepoint, and the outer one stays usable. Under `REPEATABLE READ` and
    /// `SERIALIZABLE`, a concurrent duplicate causes such an error, which does not recur on redelivery.
    ///
    /// # Cancel safety
    /// If the future is dropped, the event may or may not be accepted in this transaction: roll it back.
    pub async fn accept(
        &self,
        tx: &mut Transaction<'_, Postgres>,
        consumer: &str,
        event: impl Into<EventIdentity>,
    ) -> Result<Arrival, InboxError> {
        if !(1..=MAX_NAME_BYTES).contains(&consumer.len()) || consumer.contains('\0') {
            return Err(InboxError::Consumer { bytes: consumer.len() });
        }

        let event = event.into();
        let is_first = self.record(tx, consumer, &event).await.map_err(|error| self.classify(error))?;
        Ok(if is_first { Arrival::First } else { Arrival::Duplicate })
    }

    /// Records an event under its own ID or else its derived ID. Returns `false` if it is already recorded.
    async fn record(&self, tx: &mut PgConnection, consumer: &str, event: &EventIdentity) -> sqlx::Result<bool> {
        if !self.insert(tx, consumer, event.id(), event).await? {
            let entry: Option<Entry> =
                statement::query_as(AssertSqlSafe(self.schema.sql(include_str!("sql/inbox_entry.sql"))))
                    .persistent(self.uses_named_statements)
                    .bind(consumer)
                    .bind(event.id())
                    .fetch_optional(&mut *tx)
                    .await?;
            if entry.is_some_and(|entry| event.is_recorded_by(&entry)) {
                return Ok(false);
            }
        } else if !event.is_unset() {
            return Ok(true);
        }

        self.insert(tx, consumer, event.derived_id(), event).await
    }

    /// Adds an entry for `event` under `id`. Returns `false` if that ID is taken.
    async fn insert(
        &self,
        tx: &mut PgConnection,
        consumer: &str,
        id: EventId,
        event: &EventIdentity,
    ) -> sqlx::Result<bool> {
        let inserted = statement::query(AssertSqlSafe(Arc::clone(&self.accept_sql)))
            .persistent(self.uses_named_statements)
            .bind(consumer)
            .bind(id)
            .bind(event.fingerprint())
            .execute(tx)
            .await?;
        Ok(inserted.rows_affected() > 0)
    }

    /// Deletes entries older than `retention` by the database clock, and returns the count.
    ///
    /// It leaves out the entries of the `outbox-consumer` crate and of the relay's `[[consumer]]`, which have their own
    /// retention.
    ///
    /// Each batch commits separately unless the caller has a transaction open. Purging does not block consumers and can
    /// run concurrently. Once a day is enough.
    ///
    /// # Errors
    /// Returns [`InboxError::ShortRetention`] below [`MIN_RETENTION`], deleting nothing. After other errors, committed
    /// batches stay deleted.
    ///
    /// # Cancel safety
    /// Dropping the future may leave the purge incomplete.
    pub async fn purge(&self, conn: &mut PgConnection, retention: Duration) -> Result<u64, InboxError> {
        let kept = self.managed_consumers(conn).await.map_err(|error| self.classify(error))?;
        self.delete_old(conn, None, &kept, retention).await
    }

    /// Returns the names of the consumers that purge their own entries.
    async fn managed_consumers(&self, conn: &mut PgConnection) -> sqlx::Result<Vec<String>> {
        // Inside the caller's transaction this is a savepoint, so an error leaves that usable.
        let mut tx = conn.begin().await?;
        let sql = self.schema.sql(include_str!("sql/inbox_managed.sql"));
        let names = statement::query_scalar(AssertSqlSafe(sql)).fetch_all(&mut *tx).await;
        tx.rollback().await?;

        match names {
            // Only such consumers create these tables.
            Err(error) if sqlstate::MISSING_OBJECT.matches(&error) => Ok(Vec::new()),
            names => names,
        }
    }

    /// Like [`purge`](Self::purge), for the entries of one consumer only.
    ///
    /// # Errors
    /// See [`purge`](Self::purge).
    pub async fn purge_consumer(
        &self,
        conn: &mut PgConnection,
        consumer: &str,
        retention: Duration,
    ) -> Result<u64, InboxError> {
        self.delete_old(conn, Some(consumer), &[], retention).await
    }

    /// Purges the entries of `consumer` or, with `None`, those of all consumers that are not `kept`.
    async fn delete_old(
        &self,
        conn: &mut PgConnection,
        consumer: Option<&str>,
        kept: &[String],
        retention: Duration,
    ) -> Result<u64, InboxError> {
        if retention < MIN_RETENTION {
            return Err(InboxError::ShortRetention { given: retention });
        }

        let micros = i64::try_from(retention.as_micros()).unwrap_or(i64::MAX).min(MAX_RETENTION_MICROS);
        let mut purged = 0;
        let mut resume_at: Option<String> = None;
        loop {
            let mut tx = conn.begin().await?;
            let (deleted, latest): (i64, Option<String>) =
                statement::query_as(AssertSqlSafe(Arc::clone(&self.purge_sql)))
                    .bind(micros)
                    .bind(i64::from(PURGE_BATCH))
                    .bind(consumer)
                    .bind(kept)
                    .bind(resume_at)
                    .fetch_one(&mut *tx)
                    .await
                    .map_err(|error| self.classify(error))?;
            tx.commit().await?;

            purged += deleted.unsigned_abs();
            resume_at = latest;
            if deleted < i64::from(PURGE_BATCH) {
                return Ok(purged);
            }
        }
    }

    fn classify(&self, source: sqlx::Error) -> InboxError {
        if sqlstate::MISSING_OBJECT.matches(&source) {
            InboxError::Missing { schema: self.schema.to_string(), source }
        } else if sqlstate::INSUFFICIENT_PRIVILEGE.matches(&source) {
            InboxError::Denied { schema: self.schema.to_string(), source }
        } else {
            InboxError::Database(source)
        }
    }
}

impl Default for Inbox {
    fn default() -> Self {
        Self::new(SchemaName::inbox())
    }
}

/// Whether an event is a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a duplicate must be skipped"]
pub enum Arrival {
    /// This consumer has not processed the event. Apply its effects in this transaction.
    First,
    /// The event was already processed. Acknowledge the message and skip it.
    Duplicate,
}
