//! Settles (deletes) acknowledged events. This needs no fencing token, because it is correct under any owner of the
//! bucket.
//!
//! The first attempt sends the whole transaction in one message, with a short `lock_timeout`. If that expires, a second
//! attempt locks the rows with `SKIP LOCKED` and deletes only those that it could lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use outbox_core::{Confirmed, EventId, StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, Executor as _};
use uuid::Uuid;

use crate::db::error::server_error;
use crate::db::fence::ServerFence;
use crate::db::lock_wait::LockWait;
use crate::db::prepared::{self, Prepared, Settings};
use crate::db::schema::{SchemaName, array_literal};
use crate::db::session::{Begin, Sessions};
use crate::db::sqlstate;
use crate::store::locked::{SET_LOCK_TIMEOUT, lock_available};

/// The timeout for a call that changes a few thousand rows, including lock waits.
pub(crate) const DEADLINE: Duration = Duration::from_secs(15);

/// Whether settled events are copied to `history`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum History {
    Kept,
    Off,
}

#[derive(Debug)]
pub(crate) struct SettleSql {
    deadline: Duration,
    begin: Begin,
    lock_wait: LockWait,
    /// Whether the previous settle failed, possibly by waiting for a lock on `history`. The next settle then locks the
    /// event rows first and copies them with a short `lock_timeout`. If that expires, `history` must be the cause.
    last_failed: AtomicBool,
    settle: Prepared,
    settle_range: Prepared,
    settle_retried: Prepared,
    settle_history: Prepared,
    settle_history_range: Prepared,
    locked: Arc<str>,
}

impl SettleSql {
    pub(crate) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self {
            deadline: DEADLINE,
            begin: Begin::new(schema, lock_wait),
            lock_wait,
            last_failed: AtomicBool::new(false),
            settle: Prepared::in_schema(schema, include_str!("../sql/settle.sql")),
            settle_range: Prepared::in_schema(schema, include_str!("../sql/settle_range.sql")),
            settle_retried: Prepared::in_schema(schema, include_str!("../sql/settle_retried.sql")),
            settle_history: Prepared::in_schema(schema, include_str!("../sql/settle_history.sql")),
            settle_history_range: Prepared::in_schema(schema, include_str!("../sql/settle_history_range.sql")),
            locked: schema.sql(include_str!("../sql/locked.sql")),
        }
    }

    /// Returns the cheapest statement that deletes these events, and its arguments.
    fn delete(&self, confirmed: &[Confirmed], history: History) -> (&Prepared, Vec<String>) {
        let (retried_ids, retried_event_ids) = retried(confirmed);
        let kept = history == History::Kept;
        if retried_ids.is_empty()
            && let Some((lowest, highest)) = dense_range(confirmed)
        {
            let statement = if kept { &self.settle_history_range } else { &self.settle_range };
            return (statement, vec![event_id_slots(confirmed, lowest), lowest.to_string(), highest.to_string()]);
        }
        let (ids, event_ids) = pairs(confirmed.iter().map(|event| (event.id, event.event_id)));
        let mut values = vec![array_literal(&ids), array_literal(&event_ids)];
        let statement = match (kept, retried_ids.is_empty()) {
            (true, _) => &self.settle_history,
            (false, false) => &self.settle_retried,
            (false, true) => return (&self.settle, values),
        };
        values.extend([array_literal(&retried_ids), array_literal(&retried_event_ids)]);
        (statement, values)
    }
}

/// Deletes the events. Returns the IDs of those that were skipped because other sessions have locked their rows.
pub(crate) async fn settle(
    sessions: &Sessions,
    sql: &SettleSql,
    confirmed: &[Confirmed],
    history: History,
    fence: Option<&ServerFence>,
) -> Result<Vec<i64>, StoreError> {
    if confirmed.is_empty() {
        return Ok(Vec::new());
    }
    let history_suspect = history == History::Kept && sql.last_failed.load(Ordering::Relaxed);
    // Do not wait again for a row that the previous call found locked.
    let waits = !history_suspect && !confirmed.iter().any(|event| event.locked);
    let (started, mut copying) = (Instant::now(), history == History::Kept);
    let settings = Settings { deadline: sql.deadline, lock_wait: LockWait::Short, rows: confirmed.len(), fence };
    let work = async {
        if waits {
            let mut session = sessions.open().await?;
            let (delete, arguments) = sql.delete(confirmed, history);
            match prepared::transaction(&mut session, settings, &[(delete, &arguments)]).await {
                Err(error) if sqlstate::LOCK_TIMEOUT.matches(&error) => {}
                done => {
                    done?;
                    session.keep();
                    return Ok(Vec::new());
                }
            }
        }
        // This attempt skips locked rows but has the store's own `lock_timeout`, so it fails on a lock on the whole
        // table. Such a lock blocks all events, and must not be reported as individual locked rows.
        copying = false;
        let mut session = sessions.open().await?;
        let deadline = sql.deadline.saturating_sub(started.elapsed());
        let settings = Settings { deadline, lock_wait: sql.lock_wait, ..settings };
        let begin = format!("{};\n{}", sql.begin.sql(deadline), settings.plain());
        session.connection().execute(sqlx::raw_sql(AssertSqlSafe(begin))).await?;
        let events = pairs(confirmed.iter().map(|event| (event.id, event.event_id)));
        let locked = lock_available(session.connection(), &sql.locked, retried(confirmed), events).await?;
        copying = history == History::Kept;
        let free: Vec<Confirmed> = confirmed.iter().filter(|event| !locked.contains(&event.id)).copied().collect();
        let lock_timeout = if history_suspect { SET_LOCK_TIMEOUT } else { "" };
        let (delete, arguments) = sql.delete(&free, history);
        let message = format!("{lock_timeout};\n{};\nCOMMIT", delete.plain(&arguments));
        session.connection().execute(sqlx::raw_sql(AssertSqlSafe(message))).await?;
        session.keep();
        Ok(locked.into_iter().collect())
    };
    let settled = sessions.within("settling confirmed events", sql.deadline, work).await.map_err(ServerFence::classify);
    sql.last_failed.store(settled.is_err(), Ordering::Relaxed);
    settled.map_err(|error| if copying { history_error(error) } else { error })
}

/// Returns the row IDs and event IDs of the events that may have a row in `retries`.
fn retried(confirmed: &[Confirmed]) -> (Vec<i64>, Vec<Uuid>) {
    pairs(confirmed.iter().filter(|event| event.retried).map(|event| (event.id, event.event_id)))
}

/// Converts a server error into `HistoryRefused`, so that the caller can retry the delete without the copy to
/// `history`. Errors that are unrelated to the statement are returned unchanged.
fn history_error(error: StoreError) -> StoreError {
    if server_error(&error).is_none_or(|cause| sqlstate::UNRELATED_TO_STATEMENT.matches(cause)) {
        return error;
    }
    StoreError::new(StoreErrorKind::HistoryRefused, "copying published events failed").with_source(error)
}

/// Returns the lowest and highest row ID if the events use at least half of the IDs in that range.
fn dense_range(confirmed: &[Confirmed]) -> Option<(i64, i64)> {
    let ids = || confirmed.iter().map(|event| event.id);
    let (lowest, highest) = (ids().min()?, ids().max()?);
    let max_span = i64::try_from(confirmed.len()).ok()?.saturating_mul(2);
    (highest.checked_sub(lowest)? < max_span).then_some((lowest, highest))
}

/// Encodes the event IDs as a `bytea` literal with 16 bytes per row ID, starting at `lowest`. Gaps are filled with a
/// newly generated UUID, which matches no event.
fn event_id_slots(confirmed: &[Confirmed], lowest: i64) -> String {
    let slot = |id: i64| id.checked_sub(lowest).and_then(|slot| usize::try_from(slot).ok()).unwrap_or(usize::MAX);
    let count = confirmed.iter().map(|event| slot(event.id).saturating_add(1)).max().unwrap_or(0);
    let mut event_ids = vec![Uuid::now_v7(); count];
    for event in confirmed {
        if let Some(at) = event_ids.get_mut(slot(event.id)) {
            *at = event.event_id.as_uuid();
        }
    }
    let mut literal = String::with_capacity(6 + count * 32);
    literal.push_str(r"E'\\x");
    for id in event_ids {
        literal.push_str(id.simple().encode_lower(&mut Uuid::encode_buffer()));
    }
    literal.push('\'');
    literal
}

/// Splits `(row ID, event ID)` pairs into two arrays for binding.
pub(crate) fn pairs(events: impl Iterator<Item = (i64, EventId)>) -> (Vec<i64>, Vec<Uuid>) {
    events.map(|(id, event_id)| (id, event_id.as_uuid())).unzip()
}

#[cfg(test)]
mod tests;
