//! Finds events in any state, and discards undelivered ones.
//!
//! The backlog and the history have no index on event or aggregate ids, because it would slow down every write. A
//! search therefore scans them in chunks, newest first, until its page is full or its time is up, and returns a
//! [`Cursor`] to continue from. Call the search functions inside a [`snapshot`].

mod chunk;
mod cursor;
mod erase;
mod hold;
mod receipt;
mod record;
mod undelivered;

use std::time::{Duration, Instant};

use outbox_core::EventId;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, Postgres, Transaction};

use self::chunk::{Chunk, Scan};
pub use self::cursor::{Cursor, InvalidCursor};
use self::cursor::{NO_PARTITION, Table};
#[doc(hidden)]
pub use self::erase::{Copies, count_copies, erase};
pub use self::hold::UnawareRelay;
pub(crate) use self::receipt::InboxRow;
#[doc(hidden)]
pub use self::receipt::{Receipt, receipt};
pub use self::record::{Content, Record, State};
pub use self::undelivered::{Discarded, count_undelivered, discard};
use crate::SchemaName;
use crate::admin::blocked::MAX_SCANNED;
use crate::admin::operator::Selector;
use crate::db::error::QueryError;
use crate::db::statement;

/// The maximum number of events that [`failing`] returns.
const MAX_FAILING: i64 = 10_000;

/// Caps the length that [`content`] requests, so that it fits in an SQL `int`. This cuts nothing off, as PostgreSQL
/// values are under 1 GiB.
const MAX_CONTENT_LENGTH: u32 = 1 << 30;

/// The parameters of a [`search`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Search {
    /// Which events to return.
    pub selector: Selector,
    /// Only events in this state.
    pub state: Option<State>,
    /// [`Page::next`] of the previous page.
    pub cursor: Option<Cursor>,
    /// The page size, at least 1. After a restore, several dead letters can have the same row id. Those that share the
    /// last one's id are returned as well, because the next page would miss them.
    pub limit: u32,
    /// The time limit. Once it has passed, the search stops after the current chunk of rows. The first chunk of each
    /// table is always searched, so a table that fits in one chunk is searched completely.
    pub budget: Duration,
}

impl Search {
    /// A search of all states, from the beginning.
    #[must_use]
    pub const fn new(selector: Selector, limit: u32, budget: Duration) -> Self {
        Self { selector, state: None, cursor: None, limit, budget }
    }

    /// Whether the table can hold events in the wanted state, and no earlier page has finished with it.
    fn includes(&self, table: Table) -> bool {
        let has_state = self.state.is_none_or(|state| state.table() == table);
        let is_finished = self.cursor.is_some_and(|cursor| table.is_searched_before(cursor.table));
        has_state && !is_finished
    }

    /// Returns how many more events fit on the page.
    fn room_on(&self, page: &Page) -> u32 {
        let found = u32::try_from(page.records.len()).unwrap_or(u32::MAX);
        self.limit.max(1).saturating_sub(found)
    }
}

/// The result of a [`search`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The events, grouped in this order: retrying or blocked, dead, scheduled, pending, published. Each group is
    /// newest first. The history is sorted in parts of 32 MiB, so an event that PostgreSQL has stored in the free space
    /// of an older part is returned with that part.
    pub records: Vec<Record>,
    /// Where to continue; `None` when everything has been searched.
    pub next: Option<Cursor>,
    /// Whether the time budget ended the search.
    pub cut_short: bool,
    /// Tables that a search of all states skipped because the current role cannot read them.
    pub unreadable: Vec<&'static str>,
}

/// Begins a read-only transaction with a single snapshot, in which each statement is limited to `timeout`.
///
/// # Errors
/// Returns the database error.
pub async fn snapshot(conn: &mut PgConnection, timeout: Duration) -> Result<Transaction<'_, Postgres>, QueryError> {
    // Use at least 1 ms, because PostgreSQL treats a timeout of zero as no timeout.
    let limit_ms = timeout.as_millis().max(1);
    let begin = include_str!("sql/begin.sql").replace("{limit_ms}", &limit_ms.to_string());
    Ok(conn.begin_with(AssertSqlSafe(begin)).await?)
}

/// Returns one page of matching events.
///
/// # Errors
/// Returns the database error, including a missing privilege when the search names a state.
pub async fn search(conn: &mut PgConnection, schema: &SchemaName, search: &Search) -> Result<Page, QueryError> {
    let started = Instant::now();
    let mut page = Page::default();

    for table in Table::ALL {
        if !search.includes(table) {
            continue;
        }

        // A search of all states skips a table that it may not read. A search for one state fails instead.
        if search.state.is_none() && !is_readable(conn, schema, table).await? {
            page.unreadable.push(table.name());
            continue;
        }

        match search_table(conn, schema, search, table, started, &mut page).await? {
            Stop::EndOfTable => {}
            Stop::PageIsFull => return Ok(Page { next: page.records.last().map(|record| record.cursor), ..page }),
            Stop::OutOfTime { next } => return Ok(Page { next: Some(next), cut_short: true, ..page }),
        }
    }
    Ok(page)
}

/// Returns the event if it is still at `cursor`, the [`Record::cursor`] from an earlier search. Does not scan.
///
/// # Errors
/// Returns the database error.
pub async fn at(
    conn: &mut PgConnection,
    schema: &SchemaName,
    event_id: EventId,
    cursor: Cursor,
) -> Result<Option<Record>, QueryError> {
    Ok(Chunk::at(cursor).record_of(conn, schema, event_id).await?)
}

/// Returns the headers and payload of an event, each truncated to `max_length` characters (bytes, if binary).
///
/// # Errors
/// Returns the database error, or `RowNotFound` if the record comes from another snapshot and has moved since.
pub async fn content(
    conn: &mut PgConnection,
    schema: &SchemaName,
    record: &Record,
    max_length: u32,
) -> Result<Content, QueryError> {
    let max_length = max_length.min(MAX_CONTENT_LENGTH);
    Ok(Chunk::at(record.cursor).content_of(conn, schema, record.event_id, max_length).await?)
}

/// Returns up to 10,000 retrying and blocked events with these aggregate ids, oldest first.
///
/// # Errors
/// Returns the database error.
pub async fn failing(
    conn: &mut PgConnection,
    schema: &SchemaName,
    aggregate_ids: &[&str],
) -> Result<Vec<Record>, QueryError> {
    let rows = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/failing.sql"))))
        .bind(aggregate_ids)
        .bind(MAX_FAILING)
        .fetch_all(conn)
        .await?;

    Ok(rows.iter().map(|row| Record::from_row(row, Table::Retries, NO_PARTITION)).collect::<sqlx::Result<_>>()?)
}

/// Returns up to `limit` pending events that follow `record` in its aggregate, oldest first. It looks only at the next
/// 100,000 events of the backlog.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn following(
    conn: &mut PgConnection,
    schema: &SchemaName,
    record: &Record,
    limit: u32,
) -> Result<Vec<Record>, QueryError> {
    let rows = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/following.sql"))))
        .bind(record.id)
        .bind(&record.aggregate_type)
        .bind(&record.aggregate_id)
        .bind(MAX_SCANNED.cast_signed())
        .bind(i64::from(limit))
        .fetch_all(conn)
        .await?;

    Ok(rows.iter().map(|row| Record::from_row(row, Table::Events, NO_PARTITION)).collect::<sqlx::Result<_>>()?)
}

/// Why the search of one table has stopped.
enum Stop {
    EndOfTable,
    PageIsFull,
    OutOfTime { next: Cursor },
}

/// Adds a table's matching events to `page`, chunk by chunk from the newest.
async fn search_table(
    conn: &mut PgConnection,
    schema: &SchemaName,
    search: &Search,
    table: Table,
    started: Instant,
    page: &mut Page,
) -> Result<Stop, sqlx::Error> {
    // The history needs a scan per partition, each with the selector narrowed to its time range. Other tables need one.
    let scans = chunk::scans(conn, schema, &search.selector, table, search.cursor).await?;
    let mut is_first_chunk = true;

    for Scan { mut cursor, selector: narrowed } in scans {
        // The position is a row id, or a physical location in the history. It falls to zero, one chunk at a time.
        while cursor.position > 0 {
            // Search the first chunk even if the time budget is used up, so that every call makes progress.
            if !is_first_chunk && started.elapsed() >= search.budget {
                return Ok(Stop::OutOfTime { next: cursor });
            }
            is_first_chunk = false;

            let chunk = Chunk::before(conn, schema, &narrowed, cursor).await?;
            let records = chunk.records(conn, schema, &narrowed, search.state, search.room_on(page)).await?;
            page.records.extend(records);
            cursor.position = chunk.start;
            cursor.sort_key = None;

            if search.room_on(page) == 0 {
                return Ok(Stop::PageIsFull);
            }
        }
    }
    Ok(Stop::EndOfTable)
}

/// Whether the current role can read the table. Only `dead_letters` and `history` are checked, because even a relay's
/// role can read all others.
async fn is_readable(conn: &mut PgConnection, schema: &SchemaName, table: Table) -> Result<bool, sqlx::Error> {
    if !matches!(table, Table::DeadLetters | Table::History) {
        return Ok(true);
    }

    let qualified_name = format!("{}.{}", schema.quoted(), table.name());
    statement::query_scalar(include_str!("sql/readable.sql")).bind(qualified_name).fetch_one(conn).await
}
