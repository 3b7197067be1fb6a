//! Counts and deletes undelivered events, in pages that scan a bounded part of the backlog.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::{Arguments as _, AssertSqlSafe, PgConnection};

use super::hold::{Deleted, UnawareRelay, hold_relays};
use crate::SchemaName;
use crate::admin::change::{Change, ExtraParameter, SelectedRow};
use crate::admin::operator::{self, Changed, MAX_ATTEMPTS, Operator, Selector};
use crate::db::error::QueryError;
use crate::db::{session, sqlstate, statement};

/// The maximum events deleted per transaction, which keeps the deletion under a second.
const MAX_CHANGED: u32 = 10_000;

/// The maximum rows scanned per page. No index supports the filters, so an unbounded scan could reach the statement
/// timeout.
const MAX_SCANNED: i64 = 100_000;

/// The default lease, in which a relay renews three times. It is below the 20 s for which another operator's change
/// waits for this one, and the 25 s of an API request.
const MAX_HOLD_WAIT: Duration = Duration::from_secs(15);

const SELECT_PAGE: &str = include_str!("sql/undelivered_select.sql");

/// The result of one page of a discard.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Discarded {
    /// The number of deleted events, and where the next page starts.
    pub changed: Changed,
    /// The relays that did not pause in time, and may still send deleted events.
    pub unaware_relays: Vec<UnawareRelay>,
}

/// Counts one page of the events with ids above `after` that [`discard`] would delete.
///
/// # Errors
/// Returns the database error.
pub async fn count_undelivered(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
) -> Result<Changed, QueryError> {
    let (rows, next) = select_page(conn, schema, selector, after).await?;
    Ok(Changed::new(rows.len() as u64, next))
}

/// Returns the matches of one page, and the id after which the next one starts.
async fn select_page(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
) -> Result<(Vec<SelectedRow>, Option<i64>), sqlx::Error> {
    let end = page_end(conn, schema, after).await?;

    let mut arguments = selector.arguments(after, MAX_CHANGED)?;
    arguments.add(end.unwrap_or(i64::MAX)).map_err(sqlx::Error::Encode)?;
    let query = statement::query_with(AssertSqlSafe(Selector::sql(schema, SELECT_PAGE)), arguments);
    let rows: Vec<SelectedRow> = session::fetch_all(conn, query).await?;

    // A full page may have stopped short of `end`.
    let next = match rows.get(MAX_CHANGED as usize - 1) {
        Some(last) => Some(last.id),
        None => end,
    };
    Ok((rows, next))
}

/// Deletes one page of undelivered events with ids above `after`, whether pending, unrouted, retrying or blocked.
/// Writes an audit record. Continue while [`Changed::next`] is set, even after a page without matches.
///
/// `since` and `before` select by creation time. A selector with an error or error kind matches nothing.
///
/// The events' routes pause for a few seconds, and drop the deleted events that they have already read. The call waits
/// up to 15 s for them. That is left to a later page while more events match, so a caller that stops early may see
/// deleted events published.
///
/// # Errors
/// Returns the database error. Nothing was changed, unless the connection was lost during commit.
pub async fn discard(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Discarded, QueryError> {
    let mut attempts = 1;
    loop {
        // The box keeps the callers' futures small.
        match Box::pin(try_discard(conn, schema, selector, operator, after)).await {
            Err(error) if attempts < MAX_ATTEMPTS && sqlstate::DEADLOCK_OR_SERIALIZATION.matches(&error) => {
                attempts += 1;
            }
            result => return Ok(result?),
        }
    }
}

async fn try_discard(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Discarded, sqlx::Error> {
    let mut tx = operator::begin(conn, schema).await?;
    let end = page_end(&mut tx, schema, after).await?;

    let change = Change {
        action: "events discard",
        select_sql: SELECT_PAGE,
        change_sql: include_str!("sql/undelivered_discard.sql"),
        extra_parameter: ExtraParameter::Bound(Some(end.unwrap_or(i64::MAX))),
        limit: MAX_CHANGED,
    };

    let (deleted, rows) = change.apply_in(&mut tx, schema, selector, operator, after).await?;
    let changed = Changed::new(deleted.affected, deleted.next.or(end));

    // A hold takes seconds, so it is left to the next page if that has events of the same types. A discard that is
    // interrupted and repeated then still finds those, and holds their routes. A selection by ID has few matches.
    let may_defer = selector.event_ids.is_empty() && selector.aggregate_id.is_none();
    let next_rows = match changed.next {
        Some(next) if may_defer && !rows.is_empty() => select_page(&mut tx, schema, selector, next).await?.0,
        _ => Vec::new(),
    };

    let deleted = if may_defer && after > 0 && changed.next.is_none() {
        // The matches on which an earlier page relied may have been published since.
        Deleted::matching(selector)
    } else {
        Deleted::of_types(types_of(&rows).difference(&types_of(&next_rows)).copied())
    };

    let unaware_relays =
        if deleted.is_empty() { Vec::new() } else { hold_relays(&mut tx, schema, &deleted, MAX_HOLD_WAIT).await? };

    tx.commit().await?;
    Ok(Discarded { changed, unaware_relays })
}

fn types_of(rows: &[SelectedRow]) -> BTreeSet<(Option<&str>, &str)> {
    let types = rows.iter().filter_map(|row| row.types.as_ref());
    types.map(|(aggregate, event)| (Some(aggregate.as_str()), event.as_str())).collect()
}

/// The highest id of the page that starts above `after`, or `None` if that page reaches the end of the table.
async fn page_end(conn: &mut PgConnection, schema: &SchemaName, after: i64) -> Result<Option<i64>, sqlx::Error> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/undelivered_page_end.sql"))))
        .bind(after)
        .bind(MAX_SCANNED);
    let rows: Vec<(i64,)> = session::fetch_all(conn, query).await?;
    Ok(rows.first().map(|(id,)| *id))
}
