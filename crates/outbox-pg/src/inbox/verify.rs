//! The queries of `outbox-relay inbox verify`, which lists the published events that a consumer has never received.
//!
//! The command compares two tables, which may be in different databases:
//!
//! - The producer's *history* keeps its published events. [`Publications`] reads it in pages.
//! - The consumer's *inbox* keeps the IDs of the events that it has received. [`Receipts`] looks each page up in it.
//!
//! Both tables lose their old rows, so [`history_start`] and [`Receipts::complete_from`] say how far back each is
//! complete. A *replayed* event is one that an operator has moved from the history back into the outbox.

use std::collections::HashSet;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use outbox_core::EventId;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection, PgTransaction, Row as _};
use uuid::Uuid;

use super::{Inbox, MIN_RETENTION};
use crate::SchemaName;
use crate::admin::events;
use crate::admin::operator::{self, Selector, micros, system_time};
use crate::db::schema::filled;
use crate::db::{session, sqlstate, statement};

/// One pass over the history, in no particular order. It reads from a cursor, so all pages share one snapshot.
#[derive(Debug)]
pub struct Publications<'a>(PgTransaction<'a>);

impl<'a> Publications<'a> {
    /// Opens a cursor over the published events that `selector` matches.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn open(
        conn: &'a mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        statement_timeout: Duration,
    ) -> sqlx::Result<Self> {
        let mut tx = begin_read_only(conn, statement_timeout).await?;
        // These plan the cursor for reading all rows, and let the transaction idle while each page is looked up.
        tx.execute(sqlx::raw_sql(include_str!("sql/verify_settings.sql"))).await?;

        let sql = AssertSqlSafe(Selector::sql(schema, include_str!("sql/verify_declare.sql")));
        tx.execute(statement::query_with(sql, filter_arguments(selector)?)).await?;
        Ok(Self(tx))
    }

    /// Returns the next events, or none at the end.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn next_page(&mut self) -> sqlx::Result<Vec<Publication>> {
        let rows = self.0.fetch_all(sqlx::raw_sql(include_str!("sql/verify_fetch.sql"))).await?;
        rows.iter().map(Publication::decode).collect()
    }
}

/// An event that the producer has published.
#[derive(Debug, Clone)]
pub struct Publication {
    pub event_id: EventId,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub event_type: String,
    pub published_at: SystemTime,
    /// The creation time of a replayed event, and `None` for any other.
    ///
    /// A replay replaces `published_at`, so this is the best estimate of when the event was first published.
    pub replayed_from: Option<SystemTime>,
}

impl Publication {
    fn decode(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            event_id: EventId::from_uuid(row.try_get(0)?),
            aggregate_type: row.try_get(1)?,
            aggregate_id: row.try_get(2)?,
            event_type: row.try_get(3)?,
            published_at: system_time(row.try_get(4)?),
            replayed_from: row.try_get::<Option<i64>, _>(5)?.map(system_time),
        })
    }
}

/// Returns the time from which the history is known to have been kept, or `None` if it never was.
///
/// # Errors
/// Returns the database error.
pub async fn history_start(
    conn: &mut PgConnection,
    schema: &SchemaName,
    statement_timeout: Duration,
) -> sqlx::Result<Option<SystemTime>> {
    // Both queries see the same snapshot.
    let mut tx = events::snapshot(conn, statement_timeout).await?;
    let oldest_partition = oldest_partition_micros(&mut tx, schema).await?;
    let oldest_event = oldest_event_micros(&mut tx, schema, oldest_partition.as_ref()).await?;
    tx.commit().await?;

    let Some(oldest_event) = oldest_event else { return Ok(None) };

    // The history began no later than either of two times, so take the earlier:
    //
    // - The publication of its oldest event. In a quiet outbox, that can be long after the history began.
    // - The end of its oldest partition. Only a relay that keeps a history creates partitions, and it may create one at
    //   any time before the partition's range ends. The start of that range therefore proves nothing.
    let start_micros = match oldest_partition {
        Some(partition) => oldest_event.min(partition.end),
        None => oldest_event,
    };
    Ok(Some(system_time(start_micros)))
}

/// Returns the time of the history's oldest event, in microseconds since the Unix epoch, or `None` if it has none.
///
/// A replayed event counts with its creation time, but only if a partition from that time remains. Otherwise the other
/// events of that time may have expired.
async fn oldest_event_micros(
    tx: &mut PgConnection,
    schema: &SchemaName,
    oldest_partition: Option<&Range<i64>>,
) -> sqlx::Result<Option<i64>> {
    let min_creation_micros = match oldest_partition {
        Some(partition) => partition.start,
        None => 0, // the epoch, so that all replayed events count
    };

    statement::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/verify_history_start.sql"))))
        .bind(min_creation_micros)
        .fetch_one(tx)
        .await
}

/// Returns the bounds of the history's oldest partition, in microseconds since the Unix epoch.
async fn oldest_partition_micros(tx: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Option<Range<i64>>> {
    let partitions: Vec<PartitionRow> = statement::query_as(include_str!("../admin/events/sql/partitions.sql"))
        .bind(format!("{}.history", schema.quoted()))
        .fetch_all(tx)
        .await?;
    Ok(partitions.into_iter().filter_map(|partition| partition.bounds).min_by_key(|bounds| bounds.start))
}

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

    /// Whether any of the `events` is *with a stopped consumer*: another consumer has received it, and no longer runs.
    /// `queue_schema` identifies that other consumer, by the schema of its local queue.
    ///
    /// The caller asks because a renamed consumer leaves its earlier entries under its former name.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn is_with_stopped(
        &self,
        conn: &mut PgConnection,
        queue_schema: &SchemaName,
        events: &[Publication],
    ) -> sqlx::Result<bool> {
        let template = queue_schema.sql(include_str!("sql/verify_stopped.sql"));
        let sql = filled(&template, &[("{inbox}", self.inbox.quoted())]);
        let query = statement::query(AssertSqlSafe(sql)).bind(queue_schema.as_str()).bind(event_ids(events));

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
            .bind(event_ids(events));
        let row: LookupRow = session::fetch_one(conn, query).await?;

        Ok(Lookup {
            absent: row.absent.unwrap_or_default().into_iter().map(EventId::from_uuid).collect(),
            received_in_period: row.received_in_period.unsigned_abs(),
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
    ) -> sqlx::Result<u64> {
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
    /// The events that the consumer has not received.
    pub absent: HashSet<EventId>,
    /// How many of the others the consumer received in the period.
    pub received_in_period: u64,
}

/// Events of one type that an outbox has not published.
#[derive(Debug)]
pub struct Unpublished {
    pub aggregate_type: String,
    pub event_type: String,
    /// Whether they are dead letters. Otherwise they are pending.
    pub is_dead: bool,
    /// Their number.
    pub events: u64,
}

impl Unpublished {
    fn decode(row: &PgRow) -> sqlx::Result<Self> {
        // The types arrive as bytes, because an unpublished event in an SQL_ASCII database may have invalid UTF-8.
        Ok(Self {
            aggregate_type: String::from_utf8_lossy(row.try_get("aggregate_type")?).into_owned(),
            event_type: String::from_utf8_lossy(row.try_get("event_type")?).into_owned(),
            is_dead: row.try_get("is_dead")?,
            events: row.try_get::<i64, _>("events")?.unsigned_abs(),
        })
    }
}

/// Counts the pending events and the dead letters that `selector` matches, apart from replayed ones.
///
/// The selector's time range applies to the two kinds differently:
///
/// - A pending event counts if it was written before the range's end, however long ago.
/// - A dead letter counts if it was written before the range's end, and failed after its start.
///
/// `written_before` takes the place of the range's end if it is earlier.
///
/// # Errors
/// Returns the database error.
pub async fn unpublished(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    written_before: SystemTime,
    statement_timeout: Duration,
) -> sqlx::Result<Vec<Unpublished>> {
    let mut selector = selector.clone();
    selector.before = match selector.before {
        Some(range_end) => Some(range_end.min(written_before)),
        None => Some(written_before),
    };

    let mut tx = begin_read_only(conn, statement_timeout).await?;
    let sql = AssertSqlSafe(Selector::sql(schema, include_str!("sql/verify_unpublished.sql")));
    let rows = tx.fetch_all(statement::query_with(sql, filter_arguments(&selector)?)).await?;
    tx.commit().await?;

    rows.iter().map(Unpublished::decode).collect()
}

/// A cursor or a single statement needs no snapshot of the whole transaction, so this is `READ COMMITTED`.
async fn begin_read_only(conn: &mut PgConnection, statement_timeout: Duration) -> sqlx::Result<PgTransaction<'_>> {
    operator::begin_looking(conn, statement_timeout).await
}

/// Binds a selector's conditions for a statement without paging.
///
/// The conditions start at `$3`, after two parameters for paging. Those must be bound, although they are not read.
fn filter_arguments(selector: &Selector) -> sqlx::Result<PgArguments> {
    let unused_after_id = 0;
    let unused_row_limit = 0;
    selector.arguments(unused_after_id, unused_row_limit)
}

fn event_ids(events: &[Publication]) -> Vec<Uuid> {
    events.iter().map(|event| event.event_id.as_uuid()).collect()
}

/// A row of `partitions.sql`.
struct PartitionRow {
    /// In microseconds. `None` for the default partition.
    bounds: Option<Range<i64>>,
}

impl FromRow<'_, PgRow> for PartitionRow {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        const START_COLUMN: usize = 2;
        const END_COLUMN: usize = 3;

        let start: Option<i64> = row.try_get(START_COLUMN)?;
        let end: Option<i64> = row.try_get(END_COLUMN)?;

        let bounds = match (start, end) {
            (Some(start), Some(end)) => Some(start..end),
            _ => None,
        };
        Ok(Self { bounds })
    }
}

/// A row of `inboxes.sql`.
struct InboxRow {
    schema: String,
    is_readable: bool,
}

impl FromRow<'_, PgRow> for InboxRow {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self { schema: row.try_get(0)?, is_readable: row.try_get(1)? })
    }
}

/// The row of `verify_absent.sql`.
struct LookupRow {
    absent: Option<Vec<Uuid>>,
    received_in_period: i64,
}

impl FromRow<'_, PgRow> for LookupRow {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self { absent: row.try_get(0)?, received_in_period: row.try_get(1)? })
    }
}
