//! Finds out how far back an outbox's history is complete.
//!
//! The table is partitioned by publication time, and its oldest partitions are dropped when they expire. All times in
//! this file's queries are microseconds since the Unix epoch.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::events;
use crate::admin::operator::system_time;
use crate::db::error::QueryError;
use crate::db::statement;

/// Returns the time from which the history is known to have been kept, or `None` if it never was.
///
/// # Errors
/// Returns the database error.
pub async fn history_start(
    conn: &mut PgConnection,
    schema: &SchemaName,
    statement_timeout: Duration,
) -> Result<Option<SystemTime>, QueryError> {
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

/// Returns the time of the history's oldest event, or `None` if it has none.
///
/// An event that a replay has taken out of the history counts with its creation time.
async fn oldest_event_micros(
    tx: &mut PgConnection,
    schema: &SchemaName,
    oldest_partition: Option<&Range<i64>>,
) -> sqlx::Result<Option<i64>> {
    let min_creation_micros = match oldest_partition {
        // A replayed event from before this partition proves nothing, because the others of its time may have expired.
        Some(partition) => partition.start,
        // Without a partition there is no such cutoff, and all replayed events count.
        None => 0,
    };

    statement::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/verify_history_start.sql"))))
        .bind(min_creation_micros)
        .fetch_one(tx)
        .await
}

/// Returns the bounds of the history's oldest partition.
async fn oldest_partition_micros(tx: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Option<Range<i64>>> {
    let partitions: Vec<PartitionRow> = statement::query_as(include_str!("../admin/events/sql/partitions.sql"))
        .bind(format!("{}.history", schema.quoted()))
        .fetch_all(tx)
        .await?;
    Ok(partitions.into_iter().filter_map(|row| Some(row.begins?..row.ends?)).min_by_key(|bounds| bounds.start))
}

/// A row of `partitions.sql`. The default partition has no bounds.
#[derive(FromRow)]
struct PartitionRow {
    begins: Option<i64>,
    ends: Option<i64>,
}
