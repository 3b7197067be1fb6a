//! Divides a table into *chunks*: ranges of rows that one statement searches in milliseconds.
//!
//! A search goes through the chunks from the newest row to the oldest, and can stop after any of them. Chunks are
//! ranges of *positions*. In most tables, the position is the row id. The history of published events is searched in
//! order of publication, for which it has no index. Its rows are only appended, however, so their physical location
//! (`ctid`) serves as the position, and each of its partitions is searched separately.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::postgres::PgRow;
use sqlx::{Arguments as _, AssertSqlSafe, FromRow, PgConnection, Row as _};

use super::cursor::{Cursor, NO_PARTITION, Table};
use super::record::{Content, Record, State};
use crate::SchemaName;
use crate::admin::operator::Selector;
use crate::admin::timestamp::system_time;
use crate::db::schema::filled;
use crate::db::statement;

/// The `state` of a query that accepts events in every state.
const ANY_STATE: Option<State> = None;

// A chunk of row ids covers `MIN_ROWS` existing rows, and then `EXTRA_IDS` further ids, whether or not they are in use.
// Counting rows lets it cross any stretch of unused ids in one step. Adding ids makes it large without counting more.
const MIN_ROWS: i64 = 1_000;
const EXTRA_IDS: i64 = 50_000;

/// The number of disk blocks in one chunk of the history: 2 MiB with the default block size.
const HISTORY_BLOCKS: i64 = 256;

/// The position of a history row is `block * POSITIONS_PER_BLOCK + item`; see `from_history.sql`.
const POSITIONS_PER_BLOCK: i64 = 1 << 16;

/// The positions `start..end` of one table or history partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chunk {
    table: Table,
    partition: u32,
    pub(super) start: i64,
    end: i64,
}

impl Chunk {
    /// The chunk that contains only this position.
    pub(super) const fn at(cursor: Cursor) -> Self {
        let Cursor { table, partition, position } = cursor;
        Self { table, partition, start: position, end: position.saturating_add(1) }
    }

    /// The chunk that ends just before `cursor`. The last chunk of a table starts at zero.
    pub(super) async fn before(
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        cursor: Cursor,
    ) -> Result<Self, sqlx::Error> {
        let Cursor { table, partition, position: end } = cursor;

        let start = match table {
            Table::History => end - HISTORY_BLOCKS * POSITIONS_PER_BLOCK,
            // These tables have an index on the event id, so one chunk can cover the whole table.
            Table::DeadLetters | Table::Scheduled if !selector.event_ids.is_empty() => 0,
            _ => {
                // Find the id that lies `MIN_ROWS` rows before `end`. If there is none, the chunk covers the rest.
                let template = schema.sql(include_str!("sql/chunk.sql"));
                let sql = filled(&template, &[("{table}", table.name())]);
                let query = statement::query_scalar(AssertSqlSafe(sql)).bind(end).bind(MIN_ROWS);
                let lowest_id: Option<i64> = query.fetch_optional(conn).await?;
                lowest_id.map_or(0, |id| id.saturating_sub(EXTRA_IDS))
            }
        };
        Ok(Self { table, partition, start: start.max(0), end })
    }

    /// Up to `limit` matching events, newest first. `state` narrows them further.
    pub(super) async fn records(
        self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        state: Option<State>,
        limit: u32,
    ) -> Result<Vec<Record>, sqlx::Error> {
        let rows = self.query(conn, schema, include_str!("sql/search.sql"), selector, state, limit).await?;
        rows.iter().map(|row| Record::from_row(row, self.table, self.partition)).collect()
    }

    /// The event in this chunk that has this id, in any state.
    pub(super) async fn record_of(
        self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        event_id: EventId,
    ) -> Result<Option<Record>, sqlx::Error> {
        let selector = Selector::default().with_event_ids([event_id]);
        let mut records = self.records(conn, schema, &selector, ANY_STATE, 1).await?;
        Ok(records.pop())
    }

    /// The headers and payload of the event in this chunk that has this id, each cut to `max_length`.
    pub(super) async fn content_of(
        self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        event_id: EventId,
        max_length: u32,
    ) -> Result<Content, sqlx::Error> {
        // This statement returns one row at most, and applies its limit to the length of the values instead.
        let selector = Selector::default().with_event_ids([event_id]);
        let rows = self.query(conn, schema, include_str!("sql/content.sql"), &selector, ANY_STATE, max_length).await?;

        let row = rows.first().ok_or(sqlx::Error::RowNotFound)?;
        Content::from_row(row)
    }

    /// Runs a statement on the rows of this chunk, which it gets as the subquery `{source}`.
    async fn query(
        self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        template: &str,
        selector: &Selector,
        state: Option<State>,
        limit: u32,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let with_conditions = Selector::sql(schema, template);
        let subquery = schema.sql(self.table.source());
        let sql = filled(&with_conditions, &[("{source}", &*subquery)]);

        // The statement takes the chunk's end, the limit and the selector's values, and then these three.
        let mut arguments = selector.arguments(self.end, limit)?;
        arguments.add(self.start).map_err(sqlx::Error::Encode)?;
        arguments.add(state.map(State::as_str)).map_err(sqlx::Error::Encode)?;
        arguments.add(i64::from(self.partition)).map_err(sqlx::Error::Encode)?;

        statement::query_with(AssertSqlSafe(sql), arguments).fetch_all(conn).await
    }
}

/// The search of one table, or of one history partition.
pub(super) struct Scan {
    /// The scan covers the positions before this one.
    pub(super) cursor: Cursor,
    /// The search's selector, narrowed to the partition's time range so that the planner skips the other partitions.
    pub(super) selector: Selector,
}

/// Returns the scans that search a table: one per history partition, or a single one for any other table. `resume` is
/// where the previous page of the search has ended.
pub(super) async fn scans(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    table: Table,
    resume: Option<Cursor>,
) -> Result<Vec<Scan>, sqlx::Error> {
    let resume = resume.filter(|cursor| cursor.table == table);
    if table != Table::History {
        let cursor = resume.unwrap_or(Cursor { table, partition: NO_PARTITION, position: i64::MAX });
        return Ok(vec![Scan { cursor, selector: selector.clone() }]);
    }

    let partitions: Vec<Partition> = statement::query_as(include_str!("sql/partitions.sql"))
        .bind(format!("{}.history", schema.quoted()))
        .fetch_all(conn)
        .await?;
    Ok(history_scans(&partitions, selector, resume))
}

/// Returns a scan for each history partition that has yet to be searched, and that can have matching events.
///
/// `partitions` are the dated ones from the newest to the oldest, followed by the default partition.
fn history_scans(partitions: &[Partition], selector: &Selector, resume: Option<Cursor>) -> Vec<Scan> {
    // The partitions before the cursor's have already been searched. If the cursor's partition has been purged, this
    // counts all of them. The older ones have then been purged too, but the default partition has yet to be searched.
    let searched = match resume {
        Some(cursor) => partitions.iter().take_while(|partition| partition.oid != cursor.partition).count(),
        None => 0,
    };

    let mut scans = Vec::new();
    for (index, partition) in partitions.iter().enumerate() {
        if index < searched && !partition.is_default() {
            continue;
        }
        let Some(selector) = partition.narrow(selector) else { continue };

        let end = partition.blocks * POSITIONS_PER_BLOCK;
        let position = match resume {
            Some(cursor) if cursor.partition == partition.oid => end.min(cursor.position),
            _ => end,
        };
        scans.push(Scan { cursor: Cursor { table: Table::History, partition: partition.oid, position }, selector });
    }
    scans
}

/// A partition of the history, from `partitions.sql`. The default partition has no time bounds.
struct Partition {
    oid: u32,
    /// Its size in disk blocks.
    blocks: i64,
    begins: Option<SystemTime>,
    ends: Option<SystemTime>,
}

impl Partition {
    const fn is_default(&self) -> bool {
        self.begins.is_none()
    }

    /// Limits the selector to this partition's time range. Returns `None` if the two ranges do not overlap.
    fn narrow(&self, selector: &Selector) -> Option<Selector> {
        // Take the later start and the earlier end. `None` means no bound, and is less than any time.
        let since = selector.since.max(self.begins);
        let before = match (selector.before, self.ends) {
            (Some(before), Some(ends)) => Some(before.min(ends)),
            (before, ends) => before.or(ends),
        };

        match (since, before) {
            (Some(since), Some(before)) if since >= before => None,
            _ => Some(Selector { since, before, ..selector.clone() }),
        }
    }
}

impl FromRow<'_, PgRow> for Partition {
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        let begins_micros: Option<i64> = row.try_get(2)?;
        let ends_micros: Option<i64> = row.try_get(3)?;

        Ok(Self {
            // The query returns the OID as a `bigint`, so it always fits.
            oid: u32::try_from(row.try_get::<i64, _>(0)?).unwrap_or_default(),
            blocks: row.try_get(1)?,
            begins: begins_micros.map(system_time),
            ends: ends_micros.map(system_time),
        })
    }
}
