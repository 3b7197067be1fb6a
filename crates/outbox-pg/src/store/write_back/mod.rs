//! Stores what happens next to events that the destination has not acknowledged.
//!
//! Each `WriteBack`, or write for short, applies one `Change` to one event:
//!
//! | Change | Effect |
//! |---|---|
//! | `Retry` | The event gets a row in `retries`, with the time of its next attempt |
//! | `Block` | The same, but the row is marked as blocked |
//! | `Acquit` | The event was suspected of crashing the relay, and did not. Its crash count is reset |
//! | `Dead` | The event moves to `dead_letters` |
//!
//! Only the owner of an event's bucket may do this. Each transaction first locks its buckets and checks their fencing
//! tokens (see `fence.sql`), so a former owner cannot overwrite the state of the current one.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outbox_core::{Buckets, Change, EventId, Ownership, RetryState, StoreError, WriteBack, WriteBackStatus};
use sqlx::postgres::{PgConnection, PgRow};
use sqlx::{AssertSqlSafe, Executor as _, Row as _};

use crate::db::error::server_error;
use crate::db::lock_wait::LockWait;
use crate::db::schema::SchemaName;
use crate::db::session::{Begin, CallError, Sessions};
use crate::db::{row, sqlstate, statement};
use crate::store::id_arrays::IdArrays;
use crate::store::locked::{RowsToLock, SET_SHORT_LOCK_TIMEOUT, try_lock_rows};
use crate::store::settle::DEADLINE;

/// The limit that CHECK constraints put on the `last_error` and `reason` columns.
const MAX_ERROR_BYTES: usize = 4096;

/// Applies the writes in one transaction. Returns the status of each, in input order.
pub(crate) async fn write_back(
    sessions: &Sessions,
    sql: &WriteBackSql,
    ownership: &Ownership,
    writes: &[WriteBack],
) -> Result<Vec<WriteBackStatus>, StoreError> {
    if writes.is_empty() {
        return Ok(Vec::new());
    }

    let written = match write_and_commit(sessions, sql, ownership, writes).await {
        Err(error) if server_error(&error).is_some_and(|cause| sqlstate::REJECTED_TEXT.matches(cause)) => {
            // Error messages are the only external text here. A database encoding other than UTF-8 may lack their
            // characters or need more bytes for them. That must not prevent the write-back, so retry in ASCII.
            let escaped: Vec<WriteBack> = writes.iter().map(with_ascii_error).collect();
            write_and_commit(sessions, sql, ownership, &escaped).await?
        }
        result => result?,
    };

    Ok(writes.iter().map(|write| written.status(write)).collect())
}

/// Reads the retry state of each event, given by row ID and event ID, in input order.
pub(crate) async fn retry_states(
    sessions: &Sessions,
    sql: &WriteBackSql,
    waiting: &[(i64, EventId)],
) -> Result<Vec<RetryState>, StoreError> {
    if waiting.is_empty() {
        return Ok(Vec::new());
    }

    let IdArrays { ids, event_ids } = waiting.iter().copied().collect();
    let work = async {
        let mut session = sessions.open().await?;
        session.begin(&sql.begin, sql.deadline).await?;
        let query = statement::query(AssertSqlSafe(&*sql.retry_states)).bind(ids).bind(event_ids);
        let rows = session.connection().fetch_all(query).await?;
        session.commit().await?;

        Ok(rows.iter().map(decode_retry_state).collect::<Result<Vec<_>, _>>()?)
    };
    sessions.within("reading retry state", sql.deadline, work).await
}

/// Reads the value that changes after each retry or skip by an operator.
pub(crate) async fn operator_mark(sessions: &Sessions, sql: &WriteBackSql) -> Result<u64, StoreError> {
    let work = async {
        let mut session = sessions.open().await?;
        session.begin(&sql.begin, sql.deadline).await?;
        let row = session.connection().fetch_one(statement::query(AssertSqlSafe(&*sql.operator_mark))).await?;
        session.commit().await?;

        let mark: i64 = row.try_get("mark")?;
        Ok(mark.unsigned_abs())
    };
    sessions.within("reading retry state", sql.deadline, work).await
}

/// Decodes a row of `retry_states.sql`.
fn decode_retry_state(row: &PgRow) -> Result<RetryState, sqlx::Error> {
    const EVENT_EXISTS_COLUMN: &str = "there";
    // The four columns of the retry state follow that one.
    const FIRST_RETRY_COLUMN: usize = 1;

    let event_exists: bool = row.try_get(EVENT_EXISTS_COLUMN)?;
    if !event_exists {
        return Ok(RetryState::Gone);
    }

    Ok(match row::decode_retrying(row, FIRST_RETRY_COLUMN)? {
        None => RetryState::Clear,
        Some(retrying) => RetryState::Waiting(retrying),
    })
}

/// The statements for write-backs and retry states.
#[derive(Debug)]
pub(crate) struct WriteBackSql {
    pub(crate) deadline: Duration,
    begin: Begin,
    try_lock_rows: Arc<str>,
    lock_owned_buckets: Arc<str>,
    schedule_retries: Arc<str>,
    reset_crash_counts: Arc<str>,
    delete_orphaned_retries: Arc<str>,
    move_to_dead_letters: Arc<str>,
    retry_states: Arc<str>,
    operator_mark: Arc<str>,
}

impl WriteBackSql {
    pub(crate) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self {
            deadline: DEADLINE,
            begin: Begin::new(schema, lock_wait),
            try_lock_rows: schema.sql(include_str!("../sql/locked.sql")),
            lock_owned_buckets: schema.sql(include_str!("../sql/fence.sql")),
            schedule_retries: schema.sql(include_str!("../sql/retry.sql")),
            reset_crash_counts: schema.sql(include_str!("../sql/acquit.sql")),
            delete_orphaned_retries: schema.sql(include_str!("../sql/retry_gone.sql")),
            move_to_dead_letters: schema.sql(include_str!("../sql/bury.sql")),
            retry_states: schema.sql(include_str!("../sql/retry_states.sql")),
            operator_mark: schema.sql(include_str!("../sql/operator_mark.sql")),
        }
    }
}

/// The outcome of a write-back transaction.
struct Written {
    /// The buckets whose fencing tokens are still current.
    owned: HashSet<u16>,
    /// The IDs of the events that still existed.
    existing: HashSet<i64>,
    /// The IDs of the events whose rows another session has locked.
    locked_elsewhere: HashSet<i64>,
}

impl Written {
    fn status(&self, write: &WriteBack) -> WriteBackStatus {
        if !self.owned.contains(&write.bucket) {
            WriteBackStatus::Fenced
        } else if self.locked_elsewhere.contains(&write.id) {
            WriteBackStatus::Locked
        } else if self.existing.contains(&write.id) {
            WriteBackStatus::Done
        } else {
            WriteBackStatus::Gone
        }
    }
}

/// Runs the transaction with a short `lock_timeout`. If that expires, starts over and skips the locked rows.
async fn write_and_commit(
    sessions: &Sessions,
    sql: &WriteBackSql,
    ownership: &Ownership,
    writes: &[WriteBack],
) -> Result<Written, StoreError> {
    let started = Instant::now();
    let work = async {
        let mut session = sessions.open().await?;
        let connection = session.connection();
        let begin = format!("{};\n{SET_SHORT_LOCK_TIMEOUT}", sql.begin.sql(sql.deadline));
        connection.execute(sqlx::raw_sql(AssertSqlSafe(begin))).await?;

        let written = match apply_writes(connection, sql, ownership, writes, OnLock::Wait).await {
            Err(CallError::Sql(error)) if sqlstate::LOCK_TIMEOUT.matches(&error) => {
                let remaining = sql.deadline.saturating_sub(started.elapsed());
                let begin_again = format!("ROLLBACK;\n{}", sql.begin.sql(remaining));
                connection.execute(sqlx::raw_sql(AssertSqlSafe(begin_again))).await?;
                apply_writes(connection, sql, ownership, writes, OnLock::Skip).await?
            }
            result => result?,
        };

        session.commit().await?;
        Ok(written)
    };
    sessions.within("writing back failed events", sql.deadline, work).await
}

/// How to handle rows that another session has locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnLock {
    Wait,
    Skip,
}

/// Applies the writes whose buckets this relay still owns, in the open transaction.
async fn apply_writes(
    connection: &mut PgConnection,
    sql: &WriteBackSql,
    ownership: &Ownership,
    writes: &[WriteBack],
    on_lock: OnLock,
) -> Result<Written, CallError> {
    let owned = lock_owned_buckets(connection, sql, ownership, writes).await?;
    let allowed: Vec<&WriteBack> = writes.iter().filter(|write| owned.contains(&write.bucket)).collect();

    let locked_elsewhere = match on_lock {
        OnLock::Wait => HashSet::new(),
        OnLock::Skip => try_lock_rows(connection, &sql.try_lock_rows, rows_to_lock(&allowed)).await?,
    };

    let mut retries = Vec::new();
    let mut acquitted = Vec::new();
    let mut dead = Vec::new();
    for write in allowed.into_iter().filter(|write| !locked_elsewhere.contains(&write.id)) {
        match write.change {
            Change::Retry { .. } | Change::Block { .. } => retries.push(write),
            Change::Acquit => acquitted.push(write),
            Change::Dead => dead.push(write),
        }
    }

    // Dead letters come last, because the lock order is `retries` before `events`.
    let mut existing = schedule_retries(connection, sql, &retries).await?;
    existing.extend(reset_crash_counts(connection, sql, &acquitted).await?);
    existing.extend(move_to_dead_letters(connection, sql, &dead).await?);
    Ok(Written { owned, existing, locked_elsewhere })
}

/// Every write touches `retries`, but only a dead letter deletes from `events`.
fn rows_to_lock(writes: &[&WriteBack]) -> RowsToLock {
    RowsToLock { retries: all_ids(writes), events: ids_where(writes, |write| write.change == Change::Dead) }
}

/// Locks and returns the buckets of these writes that this relay still owns. No other relay can take them over until
/// the transaction ends.
async fn lock_owned_buckets(
    connection: &mut PgConnection,
    sql: &WriteBackSql,
    ownership: &Ownership,
    writes: &[WriteBack],
) -> Result<HashSet<u16>, CallError> {
    let affected: Buckets = writes.iter().map(|write| write.bucket).collect();

    // If this relay knows that it does not own a bucket, it has no token to send. The bucket is then missing from the
    // result, like one whose token is out of date. Bucket numbers are below 64, so their sign does not matter.
    let (buckets, tokens): (Vec<i16>, Vec<i64>) = ownership
        .tokens
        .iter()
        .filter(|(bucket, _)| affected.contains(**bucket))
        .map(|(bucket, token)| (bucket.cast_signed(), *token))
        .unzip();

    let owned: Vec<i16> = statement::query_scalar(AssertSqlSafe(&*sql.lock_owned_buckets))
        .bind(ownership.route())
        .bind(buckets)
        .bind(tokens)
        .bind(ownership.owner)
        .fetch_all(connection)
        .await?;
    Ok(owned.into_iter().map(i16::cast_unsigned).collect())
}

/// Schedules retries and blocks events. Returns the IDs of the events that still exist.
async fn schedule_retries(
    connection: &mut PgConnection,
    sql: &WriteBackSql,
    writes: &[&WriteBack],
) -> Result<HashSet<i64>, CallError> {
    if writes.is_empty() {
        return Ok(HashSet::new());
    }

    let IdArrays { ids, event_ids } = all_ids(writes);
    let existing: Vec<i64> = statement::query_scalar(AssertSqlSafe(&*sql.schedule_retries))
        .bind(ids)
        .bind(event_ids)
        .bind(array(writes, |write| integer(write.attempts)))
        .bind(array(writes, |write| integer(write.crashes)))
        .bind(array(writes, delay_seconds))
        .bind(array(writes, |write| write.kind))
        .bind(array(writes, |write| write.error.as_str()))
        .bind(array(writes, |write| matches!(write.change, Change::Block { .. })))
        .fetch_all(&mut *connection)
        .await?;

    let existing = HashSet::from_iter(existing);
    delete_orphaned_retries(connection, sql, writes, &existing).await?;
    Ok(existing)
}

/// Resets the crash counts of events. Returns the IDs of those that still exist.
async fn reset_crash_counts(
    connection: &mut PgConnection,
    sql: &WriteBackSql,
    writes: &[&WriteBack],
) -> Result<HashSet<i64>, CallError> {
    if writes.is_empty() {
        return Ok(HashSet::new());
    }

    let IdArrays { ids, event_ids } = all_ids(writes);
    let existing: Vec<i64> = statement::query_scalar(AssertSqlSafe(&*sql.reset_crash_counts))
        .bind(ids)
        .bind(event_ids)
        .fetch_all(&mut *connection)
        .await?;

    let existing = HashSet::from_iter(existing);
    delete_orphaned_retries(connection, sql, writes, &existing).await?;
    Ok(existing)
}

/// Deletes the retry rows that are left over from events that no longer exist. `existing` has the IDs of the others.
async fn delete_orphaned_retries(
    connection: &mut PgConnection,
    sql: &WriteBackSql,
    writes: &[&WriteBack],
    existing: &HashSet<i64>,
) -> Result<(), CallError> {
    let all_exist = existing.len() >= writes.len();
    if all_exist {
        return Ok(());
    }

    let gone = ids_where(writes, |write| !existing.contains(&write.id));
    let query = statement::query(AssertSqlSafe(&*sql.delete_orphaned_retries)).bind(gone.ids).bind(gone.event_ids);
    connection.execute(query).await?;
    Ok(())
}

/// Moves events to `dead_letters`. Returns the IDs of those that still existed.
async fn move_to_dead_letters(
    connection: &mut PgConnection,
    sql: &WriteBackSql,
    writes: &[&WriteBack],
) -> Result<HashSet<i64>, CallError> {
    if writes.is_empty() {
        return Ok(HashSet::new());
    }

    let IdArrays { ids, event_ids } = all_ids(writes);
    let moved: Vec<i64> = statement::query_scalar(AssertSqlSafe(&*sql.move_to_dead_letters))
        .bind(ids)
        .bind(event_ids)
        .bind(array(writes, |write| integer(write.attempts)))
        .bind(array(writes, |write| write.kind))
        .bind(array(writes, |write| write.error.as_str()))
        .fetch_all(connection)
        .await?;

    Ok(HashSet::from_iter(moved))
}

/// Returns the write with non-ASCII characters in its error escaped, as in `\u{2026}`.
fn with_ascii_error(write: &WriteBack) -> WriteBack {
    let mut error = String::with_capacity(write.error.len());
    for character in write.error.chars() {
        if character.is_ascii() {
            error.push(character);
        } else {
            error.extend(character.escape_unicode());
        }
    }
    error.truncate(MAX_ERROR_BYTES);

    WriteBack { error, ..write.clone() }
}

fn all_ids(writes: &[&WriteBack]) -> IdArrays {
    writes.iter().map(|write| (write.id, write.event_id)).collect()
}

fn ids_where(writes: &[&WriteBack], condition: impl Fn(&WriteBack) -> bool) -> IdArrays {
    writes.iter().filter(|write| condition(write)).map(|write| (write.id, write.event_id)).collect()
}

/// Collects one value of each write, for binding as an array.
fn array<'a, T>(writes: &[&'a WriteBack], value: impl Fn(&'a WriteBack) -> T) -> Vec<T> {
    writes.iter().copied().map(value).collect()
}

/// Converts a count to PostgreSQL's `integer`, saturating.
fn integer(count: u32) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

fn delay_seconds(write: &WriteBack) -> f64 {
    match write.change {
        Change::Retry { delay } | Change::Block { delay } => delay.as_secs_f64(),
        Change::Acquit | Change::Dead => 0.0,
    }
}

#[cfg(test)]
mod tests;
