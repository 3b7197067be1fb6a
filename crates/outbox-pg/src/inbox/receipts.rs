//! Looks up published events in a consumer's inbox. `inbox verify` uses this to find the events that never arrived.

use std::collections::HashSet;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use super::inbox_queries::with_both_schemas;
use super::publications::Publication;
use super::row::column;
use super::{Inbox, MIN_RETENTION};
use crate::SchemaName;
use crate::admin::events::InboxRow;
use crate::admin::operator::{begin_read_only, micros, system_time};
use crate::db::error::QueryError;
use crate::db::{session, sqlstate, statement};

/// One consumer's entries in its inbox.
#[derive(Debug)]
pub struct Receipts {
    inbox: SchemaName,
    consumer: String,
    /// The time of the oldest entry.
    pub first_at: Option<SystemTime>,
}

impl Receipts {
    /// Searches the database's inboxes for the one that has entries of `consumer`. Falls back to the default inbox.
    ///
    /// # Errors
    /// Returns the database error, also if an inbox that cannot be read may be the one.
    pub async fn find(conn: &mut PgConnection, consumer: String) -> sqlx::Result<Self> {
        let query = statement::query(include_str!("../admin/events/sql/inboxes.sql"));
        let inboxes: Vec<InboxRow> = session::fetch_all(conn, query).await?;

        // Querying an unreadable inbox ends the search with an error, so the readable ones are tried first.
        let (readable, unreadable): (Vec<_>, Vec<_>) = inboxes.into_iter().partition(|inbox| inbox.is_readable);

        for InboxRow { schema, .. } in readable.into_iter().chain(unreadable) {
            // No consumer can be configured with a schema whose name is invalid.
            let Ok(inbox) = SchemaName::new(schema) else { continue };
            let query = statement::query(AssertSqlSafe(inbox.sql(include_str!("sql/verify_first_receipt.sql"))))
                .bind(&consumer);
            let (first_at,): (Option<i64>,) = session::fetch_one(conn, query).await?;
            if let Some(micros) = first_at {
                return Ok(Self { inbox, consumer, first_at: Some(system_time(micros)) });
            }
        }

        Ok(Self { inbox: Inbox::default().schema, consumer, first_at: None })
    }

    /// Returns the time from which no entry has been purged.
    #[must_use]
    pub fn complete_from(&self, now: SystemTime) -> SystemTime {
        // A purge removes the oldest entries first, so the inbox is complete from the oldest one that remains.
        let oldest_entry = self.first_at.unwrap_or(now);
        // Every entry is kept for at least `MIN_RETENTION`, so the inbox is also complete from that long ago.
        let retention_start = now - MIN_RETENTION;

        // It is complete from either time, so take the earlier.
        oldest_entry.min(retention_start)
    }

    /// Whether another consumer has received any of the `events`, and has since stopped. `other_queue` is the schema of
    /// that consumer's local queue.
    ///
    /// The caller asks because a renamed consumer leaves its earlier entries under its former name.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn is_with_stopped(
        &self,
        conn: &mut PgConnection,
        other_queue: &SchemaName,
        events: &[Publication],
    ) -> sqlx::Result<bool> {
        let sql = with_both_schemas(include_str!("sql/verify_stopped.sql"), other_queue, &self.inbox);
        let query = statement::query(AssertSqlSafe(sql))
            .bind(other_queue.as_str())
            .bind(column(events, |event| event.event_id));

        match session::fetch_one(conn, query).await {
            Ok((has_stopped_after_receiving,)) => Ok(has_stopped_after_receiving),
            // A queue that this role may not read belongs to another service.
            Err(error) if sqlstate::INSUFFICIENT_PRIVILEGE.matches(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Finds out which of the events are absent from the inbox, and how many of the others were received in `period`.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn look_up(
        &self,
        conn: &mut PgConnection,
        events: &[Publication],
        period: &Range<SystemTime>,
    ) -> sqlx::Result<Lookup> {
        let query = statement::query(AssertSqlSafe(self.inbox.sql(include_str!("sql/verify_absent.sql"))))
            .bind(&self.consumer)
            .bind(micros(period.start))
            .bind(micros(period.end))
            .bind(column(events, |event| event.event_id))
            .bind(column(events, |event| event.identity.fingerprint()))
            .bind(column(events, |event| event.identity.derived_id()))
            .bind(column(events, |event| event.identity.compared_time()));
        let row: LookupRow = session::fetch_one(conn, query).await?;

        Ok(Lookup {
            absent: row
                .absent
                .unwrap_or_default()
                .into_iter()
                .filter_map(|index| usize::try_from(index).ok())
                .collect(),
            received_in_period: row.received_in_period,
        })
    }

    /// Counts the events that the consumer received in a period, from any producer.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn count(
        &self,
        conn: &mut PgConnection,
        period: &Range<SystemTime>,
        statement_timeout: Duration,
    ) -> Result<u64, QueryError> {
        let mut tx = begin_read_only(conn, statement_timeout).await?;
        let count: i64 = statement::query_scalar(AssertSqlSafe(self.inbox.sql(include_str!("sql/verify_count.sql"))))
            .bind(&self.consumer)
            .bind(micros(period.start))
            .bind(micros(period.end))
            .fetch_one(&mut *tx)
            .await?;
        tx.commit().await?;
        Ok(count.unsigned_abs())
    }
}

/// The result of [`Receipts::look_up`].
#[derive(Debug)]
pub struct Lookup {
    /// The indexes of the events that the consumer has not received.
    pub absent: HashSet<usize>,
    /// How many of the others the consumer received in the period.
    pub received_in_period: u64,
}

/// The row of `verify_absent.sql`.
#[derive(FromRow)]
struct LookupRow {
    absent: Option<Vec<i64>>,
    #[sqlx(try_from = "i64")]
    received_in_period: u64,
}
