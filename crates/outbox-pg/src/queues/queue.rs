//! One queue's schema: its name, its setup and its contents.
//!
//! Events get into a queue in two ways:
//!
//! - A relay copies each event live, as it publishes it, while the queue is active.
//! - An operator can backfill the queue with older events, from the outbox's history.

use std::time::{Duration, SystemTime};

use outbox_core::ConfigError;
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection};

use super::record::Record;
use crate::admin::operator::system_time;
use crate::admin::status::COUNT_LIMIT;
use crate::db::schema::{filled, text_literal};
use crate::db::{session, statement};
use crate::migrate::block::{self, Column};
use crate::{RoleNames, SchemaName};

/// The row ID of a queue's first live copy. Backfilled events keep their row IDs from the history, which are lower, so
/// they are delivered first. Existing queues depend on the value, and it is small enough to be exact in a JSON number.
pub(crate) const FIRST_LIVE_ID: i64 = 1_000_000_000_000_000;

/// The queue of one destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Queue {
    outbox: SchemaName,
    name: String,
    schema: SchemaName,
}

impl Queue {
    /// Names the queue of the destination `name`, beside the schema `outbox`.
    ///
    /// # Errors
    /// Fails if the name cannot be part of a schema name.
    pub fn new(outbox: &SchemaName, name: &str) -> Result<Self, ConfigError> {
        let is_valid =
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if !is_valid {
            let problem = "must have only ASCII letters, digits, `_` and `-`, because it names a queue";
            return Err(ConfigError::new("name", problem));
        }

        let schema = SchemaName::new(format!("{outbox}_queue_{name}"))
            .map_err(|error| ConfigError::new("name", format!("gives the queue an invalid schema: {error}")))?;
        Ok(Self { outbox: outbox.clone(), name: name.to_owned(), schema })
    }

    /// Returns the destination's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the queue's own schema.
    #[must_use]
    pub const fn schema(&self) -> &SchemaName {
        &self.schema
    }

    /// Turns the schema, which must be migrated, into a queue of the outbox.
    ///
    /// For an outbox's first queue, that briefly locks its table `config_in_force`.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn set_up(&self, conn: &mut PgConnection) -> Result<(), sqlx::Error> {
        if self.is_set_up(conn).await? {
            return Ok(());
        }

        let mut tx = session::begin_query(conn).await?;
        tx.execute(sqlx::raw_sql(AssertSqlSafe(self.setup_sql()))).await?;
        tx.commit().await
    }

    /// Returns whether [`set_up`](Self::set_up) has been done.
    ///
    /// # Errors
    /// Returns the database error, also if the schema is missing.
    pub async fn is_set_up(&self, conn: &mut PgConnection) -> Result<bool, sqlx::Error> {
        let query =
            statement::query(AssertSqlSafe(self.sql(include_str!("sql/is_set_up.sql")))).bind(self.outbox.as_str());
        let (is_set_up,) = session::fetch_one(conn, query).await?;
        Ok(is_set_up)
    }

    /// Returns an idempotent script that does what [`set_up`](Self::set_up) does.
    #[must_use]
    pub fn setup_sql(&self) -> String {
        let record = Column { table: "config_in_force", name: "queues" };
        let add_record =
            block::unless_applied(&self.outbox, &[record], &self.sql(include_str!("sql/setup_record.sql")));
        add_record + &self.sql(include_str!("sql/setup.sql"))
    }

    /// Returns a script that creates the queue's roles, and makes the outbox's roles members of them. For example, the
    /// outbox's relay role gets the privileges of the queue's relay role.
    #[must_use]
    pub fn roles_sql(&self) -> String {
        self.roles_sql_for(&RoleNames::default())
    }

    /// Like [`roles_sql`](Self::roles_sql), with these names.
    #[must_use]
    pub fn roles_sql_for(&self, names: &RoleNames) -> String {
        format!("{}\n{}", names.sql(&self.schema), names.grants_sql(&self.schema, &self.outbox))
    }

    /// Counts the queue's events. A queue whose schema has been dropped is empty.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn contents(&self, conn: &mut PgConnection) -> Result<Contents, sqlx::Error> {
        let mut tx = session::begin_query(conn).await?;
        let contents = self.contents_in(&mut tx).await?;
        tx.commit().await?;
        Ok(contents)
    }

    /// Like [`contents`](Self::contents), within a transaction.
    pub(super) async fn contents_in(&self, tx: &mut PgConnection) -> Result<Contents, sqlx::Error> {
        if !self.exists(tx).await? {
            return Ok(Contents::default());
        }

        statement::query_as(AssertSqlSafe(self.sql(include_str!("sql/contents.sql"))))
            .bind(COUNT_LIMIT.cast_signed())
            .fetch_one(tx)
            .await
    }

    /// Compares the age of the queue's first event with `max_age`. Fails if the queue's schema has been dropped.
    pub(super) async fn lag(&self, tx: &mut PgConnection, max_age: Duration) -> sqlx::Result<Lag> {
        let is_first_event_recent: Option<bool> =
            statement::query_scalar(AssertSqlSafe(self.sql(include_str!("sql/is_keeping_up.sql"))))
                .bind(max_age.as_secs_f64())
                .fetch_optional(tx)
                .await?;

        Ok(match is_first_event_recent {
            Some(true) => Lag::Short,
            Some(false) => Lag::Long,
            None => Lag::QueueEmpty,
        })
    }

    /// Returns whether a live copy has already left the queue. Backfilled events would then arrive after a newer event.
    ///
    /// Live copies wait while this runs. It compares the row IDs that they have taken with the rows that remain, so an
    /// uncommitted copy would look as if it had been delivered.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn has_delivered(&self, conn: &mut PgConnection) -> Result<bool, sqlx::Error> {
        let mut tx = session::begin_query(conn).await?;
        self.lock_out_copies(&mut tx).await?;

        let query = statement::query(AssertSqlSafe(self.sql(include_str!("sql/has_delivered.sql"))));
        let (has_delivered,) = session::fetch_one(&mut tx, query).await?;

        tx.commit().await?;
        Ok(has_delivered)
    }

    /// Waits for the copies in progress, and makes new ones wait until the transaction ends.
    pub(super) async fn lock_out_copies(&self, tx: &mut PgConnection) -> Result<(), sqlx::Error> {
        tx.execute(sqlx::raw_sql(AssertSqlSafe(self.sql(include_str!("sql/exclude_copies.sql"))))).await?;
        Ok(())
    }

    async fn exists(&self, tx: &mut PgConnection) -> Result<bool, sqlx::Error> {
        statement::query_scalar(include_str!("sql/exists.sql")).bind(self.schema.as_str()).fetch_one(tx).await
    }

    /// Fills in the placeholders of a statement:
    ///
    /// - `{schema}`: the outbox's schema, as an identifier.
    /// - `{queue}`: the queue's schema, as an identifier.
    /// - `{queue_name}`: the queue's schema, as a string literal.
    /// - `{name}`: the destination's name, as a string literal.
    /// - `{first_live_id}`: the row ID of the first live copy.
    pub(crate) fn sql(&self, template: &str) -> String {
        let schema_literal = text_literal(self.schema.as_str());
        let destination_literal = text_literal(&self.name);
        let first_live_id = FIRST_LIVE_ID.to_string();

        let values = [
            ("{queue}", self.schema.quoted()),
            ("{queue_name}", &schema_literal),
            ("{name}", &destination_literal),
            ("{first_live_id}", &first_live_id),
        ];
        filled(&self.outbox.sql(template), &values)
    }
}

/// What a queue holds. Each count stops at [`COUNT_LIMIT`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Contents {
    /// The undelivered events.
    #[sqlx(try_from = "i64")]
    pub events: u64,
    /// The dead letters.
    #[sqlx(try_from = "i64")]
    pub dead_letters: u64,
}

/// How far the delivery of a queue's events is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lag {
    QueueEmpty,
    /// The first event is no older than the given age.
    Short,
    Long,
}

/// A queue that a relay has used, and whose schema still exists.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordedQueue {
    /// The queue.
    pub queue: Queue,
    /// Whether the running relays copy events into it.
    pub is_active: bool,
}

/// Lists the queues that the outbox's relays have used, except those that have been dropped.
///
/// # Errors
/// Returns the database error.
pub async fn recorded(conn: &mut PgConnection, outbox: &SchemaName) -> Result<Vec<RecordedQueue>, sqlx::Error> {
    let mut tx = session::begin_query(conn).await?;
    // The relays keep a record in the outbox of every queue that they have used.
    let record = Record::read(&mut tx, outbox).await?.unwrap_or_default();

    // No queue can exist under an invalid name, so such a name is skipped.
    let queues: Vec<Queue> = record.names().filter_map(|name| Queue::new(outbox, name).ok()).collect();
    let mut found = Vec::new();
    for queue in queues {
        if queue.exists(&mut tx).await? {
            found.push(RecordedQueue { is_active: record.is_active(queue.name()), queue });
        }
    }

    tx.commit().await?;
    Ok(found)
}

/// Returns the time up to which a backfill must copy the history. Every event that was published later has a live copy.
///
/// Adding a queue changes the relays' configuration. A relay with the previous one can go on publishing, without making
/// copies, until its `lease` expires. The result is therefore one `lease` after the change, but never in the future.
///
/// # Errors
/// Returns the database error.
pub async fn backfill_end(conn: &mut PgConnection, outbox: &SchemaName, lease: Duration) -> sqlx::Result<SystemTime> {
    let query =
        statement::query(AssertSqlSafe(outbox.sql(include_str!("sql/backfill_end.sql")))).bind(lease.as_secs_f64());
    let (micros,) = session::fetch_one(conn, query).await?;
    Ok(system_time(micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_must_fit_into_a_schema_name() {
        let schema = |name: &str| Queue::new(&SchemaName::default(), name).map(|queue| queue.schema.to_string());
        assert_eq!(schema("Partner-2").unwrap(), "outbox_queue_Partner-2");
        for name in ["", "a b", "a'b", "\u{17c}", &"x".repeat(51)] {
            assert!(schema(name).is_err(), "{name}");
        }
    }
}
