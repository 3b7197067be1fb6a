//! Divides a table into chunks: ranges of rows that one statement searches in milliseconds.
//!
//! A search goes through the chunks from the newest row to the oldest, and can stop after any of them. A row's position
//! is usually its id. The history of published events is searched in order of publication, for which it has no index.
//! There the physical location (`ctid`) serves as the position, and each partition is searched separately.
//!
//! The location only approximates that order, because a small row can fill free space in an earlier block. Each chunk
//! of the history is therefore sorted. Its bounds are fixed, so that every page of a search sorts the same rows.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::error::BoxDynError;
use sqlx::postgres::PgArguments;
use sqlx::{Arguments as _, AssertSqlSafe, FromRow, PgConnection};

use super::cursor::{Cursor, NO_PARTITION, SortKey, Table};
use super::record::{Content, Record, State};
use crate::SchemaName;
use crate::admin::operator::Selector;
use crate::admin::timestamp::OptionalMicros;
use crate::db::schema::filled;
use crate::db::statement;

/// The `state` of a query that accepts events in every state.
const ANY_STATE: Option<State> = None;

// These two set the size of a chunk of row ids; see `start_of_id_range`.
const ROWS_BACK: i64 = 1_000;
const IDS_BACK: i64 = 50_000;

/// The number of disk blocks in one chunk of the history: 32 MiB with the default block size. One page of PostgreSQL's
/// free space map covers as many. Until a vacuum, an insert fills free space only within those, and so within one
/// chunk.
const HISTORY_BLOCKS: i64 = 4_069;

/// The position of a history row is `block * POSITIONS_PER_BLOCK + item`; see `from_history.sql`.
const POSITIONS_PER_BLOCK: i64 = 1 << 16;

const HISTORY_POSITIONS: i64 = HISTORY_BLOCKS * POSITIONS_PER_BLOCK;

/// The positions `start..end` of one table or history partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chunk {
    table: Table,
    partition: u32,
    pub(super) start: i64,
    end: i64,
    /// The last row of the previous page, if that ended within this chunk of the history.
    resume: Option<Cursor>,
}

impl Chunk {
    /// The chunk that contains only this position.
    pub(super) const fn at(cursor: Cursor) -> Self {
        let Cursor { table, partition, position, .. } = cursor;
        Self { table, partition, start: position, end: position.saturating_add(1), resume: None }
    }

    /// The chunk with the rows that follow `cursor` in a search. The oldest chunk of a table starts at zero.
    pub(super) async fn before(
        conn: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        cursor: Cursor,
    ) -> Result<Self, sqlx::Error> {
        let Cursor { table, partition, position: end, sort_key } = cursor;

        // Older rows can lie on either side of a row of the history.
        if sort_key.is_some() {
            let start = start_of_history_chunk(end);
            return Ok(Self { table, partition, start, end: start + HISTORY_POSITIONS, resume: Some(cursor) });
        }

        let start = match table {
            Table::History => start_of_history_chunk(end),
            // These tables have an index on the event id, so one chunk can cover the whole table.
            Table::DeadLetters | Table::Scheduled if !selector.event_ids.is_empty() => 0,
            _ => start_of_id_range(conn, schema, table, end).await?,
        };
        Ok(Self { table, partition, start: start.max(0), end, resume: None })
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
        let sql = self.sql(schema, include_str!("sql/search.sql"));
        let arguments = self.arguments(selector, state, Limit::Rows(limit)).map_err(sqlx::Error::Encode)?;

        let rows = statement::query_with(AssertSqlSafe(sql), arguments).fetch_all(conn).await?;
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
        let selector = Selector::default().with_event_ids([event_id]);
        let sql = self.sql(schema, include_str!("sql/content.sql"));
        let arguments =
            self.arguments(&selector, ANY_STATE, Limit::ValueLength(max_length)).map_err(sqlx::Error::Encode)?;

        let rows = statement::query_with(AssertSqlSafe(sql), arguments).fetch_all(conn).await?;
        let row = rows.first().ok_or(sqlx::Error::RowNotFound)?;
        Content::from_row(row)
    }

    /// Completes a statement with the selector's conditions, and with the subquery that yields this chunk's rows.
    fn sql(self, schema: &SchemaName, template: &str) -> String {
        let with_conditions = Selector::sql(schema, template);
        let rows_subquery = schema.sql(self.table.source());
        filled(
            &with_conditions,
            &[("{source}", &*rows_subquery), ("{order}", self.table.order()), ("{ties}", self.table.ties())],
        )
    }

    /// Binds the parameters that `search.sql` and `content.sql` share. A selector's conditions always take $3 to $18,
    /// so the other parameters lie on both sides of them.
    fn arguments(self, selector: &Selector, state: Option<State>, limit: Limit) -> Result<PgArguments, BoxDynError> {
        let (Limit::Rows(limit) | Limit::ValueLength(limit)) = limit;
        let sort_key: Option<SortKey> = self.resume.and_then(|cursor| cursor.sort_key);

        let mut arguments = PgArguments::default();
        arguments.add(self.end)?; // $1
        arguments.add(i64::from(limit))?; // $2
        selector.bind_conditions(&mut arguments)?; // $3 to $18
        arguments.add(self.start)?; // $19
        arguments.add(state.map(State::as_str))?; // $20
        arguments.add(i64::from(self.partition))?; // $21
        arguments.add(sort_key.map(|key| key.published_micros))?; // $22
        arguments.add(sort_key.map(|key| key.id))?; // $23
        arguments.add(self.resume.map(|cursor| cursor.position))?; // $24
        Ok(arguments)
    }
}

/// Bounds the result of a statement.
#[derive(Clone, Copy)]
enum Limit {
    /// The number of rows that `search.sql` returns.
    Rows(u32),
    /// The length of each value that `content.sql` returns.
    ValueLength(u32),
}

/// Returns the start of the history's chunk that contains the position before `end`.
const fn start_of_history_chunk(end: i64) -> i64 {
    (end - 1) / HISTORY_POSITIONS * HISTORY_POSITIONS
}

/// Returns the start of the chunk of row ids that ends at `end`. It can be negative.
///
/// This first goes back by [`ROWS_BACK`] existing rows, which has to read them, but skips any number of ids that have
/// no row. It then goes back by [`IDS_BACK`] more ids, which enlarges the chunk without reading anything.
async fn start_of_id_range(
    conn: &mut PgConnection,
    schema: &SchemaName,
    table: Table,
    end: i64,
) -> Result<i64, sqlx::Error> {
    let template = schema.sql(include_str!("sql/chunk.sql"));
    let sql = filled(&template, &[("{table}", table.name())]);
    let query = statement::query_scalar(AssertSqlSafe(sql)).bind(end).bind(ROWS_BACK);
    let id_of_nth_previous_row: Option<i64> = query.fetch_optional(conn).await?;

    match id_of_nth_previous_row {
        Some(id) => Ok(id.saturating_sub(IDS_BACK)),
        // Too few rows are left, so the chunk covers all of them.
        None => Ok(0),
    }
}

/// The search of one table, or of one history partition.
pub(super) struct Scan {
    /// The scan covers the rows that follow this cursor.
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
        let cursor = resume.unwrap_or(Cursor { table, partition: NO_PARTITION, position: i64::MAX, sort_key: None });
        return Ok(vec![Scan { cursor, selector: selector.clone() }]);
    }

    let partitions: Vec<Partition> = statement::query_as(include_str!("sql/partitions.sql"))
        .bind(format!("{}.history", schema.quoted()))
        .fetch_all(conn)
        .await?;
    Ok(history_scans(&partitions, selector, resume))
}

/// Returns a scan for each history partition that has yet to be searched, and that can have matching events.
fn history_scans(partitions: &[Partition], selector: &Selector, resume: Option<Cursor>) -> Vec<Scan> {
    let unsearched = match resume {
        Some(cursor) => partitions_from(cursor, partitions),
        None => partitions,
    };

    let mut scans = Vec::new();
    for partition in unsearched {
        let Some(selector) = partition.narrow(selector) else { continue };

        let end = partition.blocks * POSITIONS_PER_BLOCK;
        let cursor = match resume {
            // A vacuum may have truncated the partition, and removed the cursor's whole chunk.
            Some(cursor) if cursor.partition == partition.oid && start_of_history_chunk(cursor.position) < end => {
                cursor
            }
            _ => Cursor { table: Table::History, partition: partition.oid, position: end, sort_key: None },
        };
        scans.push(Scan { cursor, selector });
    }
    scans
}

/// Returns the partitions that a search has not finished when it is at `cursor`.
///
/// `partitions` are in the order of the search: the dated ones from the newest to the oldest, and then the default one.
fn partitions_from(cursor: Cursor, partitions: &[Partition]) -> &[Partition] {
    let dated_count = partitions.iter().filter(|partition| !partition.is_default()).count();

    // If the cursor is in no dated partition, only the default one is left. Either the cursor is in that, or its
    // partition has been purged, along with all older ones.
    let current = partitions[..dated_count].iter().position(|partition| partition.oid == cursor.partition);
    &partitions[current.unwrap_or(dated_count)..]
}

/// A partition of the history, from `partitions.sql`. The default partition has no time bounds.
#[derive(FromRow)]
struct Partition {
    #[sqlx(try_from = "i64")]
    oid: u32,
    /// Its size in disk blocks.
    blocks: i64,
    #[sqlx(try_from = "OptionalMicros")]
    begins: Option<SystemTime>,
    #[sqlx(try_from = "OptionalMicros")]
    ends: Option<SystemTime>,
}

impl Partition {
    const fn is_default(&self) -> bool {
        self.begins.is_none()
    }

    /// Limits the selector to this partition's time range. Returns `None` if the two ranges do not overlap.
    fn narrow(&self, selector: &Selector) -> Option<Selector> {
        let since = tighter_bound(selector.since, self.begins, SystemTime::max);
        let before = tighter_bound(selector.before, self.ends, SystemTime::min);

        match (since, before) {
            (Some(since), Some(before)) if since >= before => None,
            _ => Some(Selector { since, before, ..selector.clone() }),
        }
    }
}

/// Combines two time bounds, of which `None` is unbounded. If both are set, `choose` picks one.
fn tighter_bound(
    one: Option<SystemTime>,
    other: Option<SystemTime>,
    choose: fn(SystemTime, SystemTime) -> SystemTime,
) -> Option<SystemTime> {
    match (one, other) {
        (Some(one), Some(other)) => Some(choose(one, other)),
        (bound, None) | (None, bound) => bound,
    }
}
