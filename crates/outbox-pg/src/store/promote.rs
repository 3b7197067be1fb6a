//! Promotes due scheduled events: moves them into `events`, where their new IDs determine their order.
//!
//! Any relay may promote. Each transaction is sent as one simple-query message, which the server completes without
//! waiting for the client. A relay that freezes or crashes therefore cannot keep locks that block other relays.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use outbox_core::{Promotion, StoreError, StoreErrorKind};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, Row as _};
use tokio::time::Instant;

use crate::db::error::{is_in_function, server_error};
use crate::db::schema::{SchemaName, filled};
use crate::db::session::{CallError, Session, Sessions};
use crate::db::sqlstate;

/// The client-side timeout: 5 s for the query for due events, [`AT_ONCE`] for starting batches, and 15 s for the last
/// batch. The first and last are the statement timeouts in the SQL files.
const DEADLINE: Duration = Duration::from_secs(25);

/// A call starts no new batch after this time.
const AT_ONCE: Duration = Duration::from_secs(5);

/// The maximum events per batch, which take tens of milliseconds. The size shrinks after a timeout, as caused by a slow
/// user-defined trigger.
const MOST: u32 = 1_000;

/// The batch size grows only after a batch that took less than this.
const QUICK: Duration = Duration::from_secs(1);

/// The maximum rejected batches per call. Each one writes an error to the server log.
const MAX_REFUSED: u32 = 100;

/// The interval between retries of rejected events, when there are too many to retry in every call.
const AGAIN: Duration = Duration::from_secs(60);

/// A keyset position in `(due_at, id)` order. A batch starts after it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Place {
    /// The due time, as an SQL expression.
    from: String,
    id: i64,
}

impl Place {
    fn at(from: &str, id: i64) -> Self {
        Self { from: from.to_owned(), id }
    }

    /// The position before all scheduled events.
    fn beginning() -> Self {
        Self::at("timestamptz '-infinity'", 0)
    }

    /// Whether the position refers to an event. Row IDs start at 1.
    fn is_met(&self) -> bool {
        self.id > 0
    }

    /// Creates a position from a timestamp that the server formatted.
    fn told(time: &str, id: i64) -> Self {
        Self::at(&format!("timestamptz '{time}'"), id)
    }
}

#[derive(Debug)]
pub(crate) struct PromoteSql {
    due: Arc<str>,
    promote: Arc<str>,
    place: Arc<str>,
    /// The size of the next batch.
    most: AtomicU32,
    refused: Mutex<Option<Refused>>,
}

/// Tracks rejected events across calls when there are too many to retry in one call.
#[derive(Debug, Clone)]
struct Refused {
    /// The last rejected event. Calls resume after it, so that rejected events do not delay newly due ones.
    front: Place,
    /// How far the current retry of the events up to `front` has progressed.
    tried: Place,
    /// When the next retry of the rejected events starts.
    again: Instant,
}

impl PromoteSql {
    pub(crate) fn new(schema: &SchemaName) -> Self {
        Self {
            due: schema.sql(include_str!("sql/promote_due.sql")),
            promote: schema.sql(include_str!("sql/promote.sql")),
            place: schema.sql(include_str!("sql/promote_place.sql")),
            most: AtomicU32::new(MOST),
            refused: Mutex::default(),
        }
    }

    fn refused(&self) -> MutexGuard<'_, Option<Refused>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn most(&self) -> u32 {
        self.most.load(Ordering::Relaxed)
    }

    /// Promotes one batch of due events after `place` and adapts the batch size to its duration.
    ///
    /// A timeout does not distinguish a slow trigger from a lock wait, so it skips no event. The next call retries with
    /// a smaller batch.
    async fn move_behind(&self, sessions: &Sessions, place: &Place, most: u32) -> Result<PgRow, CallError> {
        let session = sessions.open().await?;
        let begun = Instant::now();
        let moved = ask(session, &self.behind(place, most)).await;
        let took = match &moved {
            Ok(_) => Some(begun.elapsed()),
            Err(CallError::Sql(error)) if sqlstate::QUERY_CANCELED.matches(error) => None,
            Err(_) => return moved,
        };
        self.most.store(next_most(self.most(), most, took), Ordering::Relaxed);
        moved
    }

    /// Renders the transaction that promotes up to `most` due events after `place`.
    fn behind(&self, place: &Place, most: u32) -> String {
        let (after, most) = (place.id.to_string(), most.to_string());
        filled(&self.promote, &[("{from}", &*place.from), ("{after}", &*after), ("{most}", &*most)])
    }
}

pub(crate) async fn promote(sessions: &Sessions, sql: &PromoteSql) -> Result<Promotion, StoreError> {
    let work = async {
        let (begun, mut events) = (Instant::now(), 0);
        // Check for due events first: the INSERT fires the doorbell's statement-level trigger even if it inserts no
        // rows.
        let mut due = ask(sessions.open().await?, &sql.due).await?.try_get(0)?;
        let mut from = Place::beginning();
        // Each batch resumes where the previous one ended, to avoid rescanning deleted rows that are not yet vacuumed.
        while due && begun.elapsed() < AT_ONCE {
            let most = sql.most();
            let moved = sql.move_behind(sessions, &from, most).await?;
            let count = count(&moved)?;
            events += count;
            from = match moved.try_get(1)? {
                // After a full batch, resume at the first ID of the last due time, because events with that due time
                // may have committed in the meantime. After a partial batch, rescan from the beginning.
                Some(last) if count >= u64::from(most) => Place::told(last, 0),
                Some(_) => Place::beginning(),
                None => {
                    due = false;
                    from
                }
            };
        }
        Ok(Promotion { events, more: due, refusal: None })
    };
    match sessions.within("promoting scheduled events", DEADLINE, work).await {
        Err(refusal) if is_about_a_row(&refusal) => around_refused(sessions, sql, refusal).await,
        promoted => promoted,
    }
}

/// Promotes due events while skipping those that a user-defined constraint or trigger on `events` rejects. Rejected
/// events stay in `scheduled` and do not block the others.
async fn around_refused(sessions: &Sessions, sql: &PromoteSql, refusal: StoreError) -> Result<Promotion, StoreError> {
    let known = sql.refused().clone();
    let mut pass = Pass { sessions, sql, begun: Instant::now(), events: 0, errors: 0, refusal };
    let beginning = Place::beginning();
    let front = known.as_ref().map_or(&beginning, |known| &known.front).clone();
    let (front, is_through) = pass.go(front, None).await?;
    let refused = match known {
        // One call covers all rejected events, so keep no position. Restarting from the beginning in each call also
        // finds late commits without delay.
        None if is_through => None,
        None => Some(Refused { front: front.clone(), tried: beginning, again: pass.begun + AGAIN }),
        Some(Refused { tried, again, .. }) if !is_through || pass.begun < again => {
            Some(Refused { front: front.clone(), tried, again })
        }
        Some(Refused { tried, again, .. }) => {
            let all_at_once = !tried.is_met();
            match pass.go(tried, Some(&front)).await? {
                (_, true) if all_at_once => None,
                (_, true) => Some(Refused { front: front.clone(), tried: beginning, again: pass.begun + AGAIN }),
                (tried, false) => Some(Refused { front: front.clone(), tried, again }),
            }
        }
    };
    *sql.refused() = refused;
    Ok(Promotion { events: pass.events, more: !is_through, refusal: front.is_met().then_some(pass.refusal) })
}

/// The state of one promotion call that skips rejected events.
struct Pass<'a> {
    sessions: &'a Sessions,
    sql: &'a PromoteSql,
    begun: Instant,
    events: u64,
    errors: u32,
    /// The most recent rejection.
    refusal: StoreError,
}

impl Pass<'_> {
    /// Promotes the due events after `place`, stopping at `end` if given.
    ///
    /// After a rejection, the batch size shrinks until the rejected event is isolated, and then grows again. Returns
    /// the position of the last rejected event, and whether the whole range was tried.
    async fn go(&mut self, mut place: Place, end: Option<&Place>) -> Result<(Place, bool), StoreError> {
        // Start with a single event: the first one is the most likely to have been rejected before.
        let (mut most, mut at_most) = (1, self.sql.most());
        while self.errors < MAX_REFUSED && self.begun.elapsed() < AT_ONCE {
            if end == Some(&place) {
                return Ok((place, true));
            }
            match self.move_behind(&place, most).await {
                Ok(0) => return Ok((place, true)),
                Ok(moved) => {
                    self.events += moved;
                    most = at_most.min(most * 10);
                }
                Err(error) if is_about_a_row(&error) => {
                    (self.refusal, self.errors) = (error, self.errors + 1);
                    at_most = most / 10;
                    if most == 1 {
                        place = place_of_next(self.sessions, self.sql, place).await?;
                        at_most = self.sql.most();
                    }
                    most = at_most.clamp(1, most);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((place, false))
    }

    async fn move_behind(&self, place: &Place, most: u32) -> Result<u64, StoreError> {
        let work = async { Ok(count(&self.sql.move_behind(self.sessions, place, most).await?)?) };
        self.sessions.within("promoting a scheduled event", DEADLINE, work).await
    }
}

/// Returns the position of the first due event after `place`, or `place` itself if there is none.
async fn place_of_next(sessions: &Sessions, sql: &PromoteSql, place: Place) -> Result<Place, StoreError> {
    let question = filled(&sql.place, &[("{from}", &*place.from), ("{after}", &*place.id.to_string())]);
    let work = async {
        let mut session = sessions.open().await?;
        let rows = session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(question))).await?;
        session.keep();
        let Some(row) = rows.first() else { return Ok(place) };
        Ok(Place::told(row.try_get(0)?, row.try_get(1)?))
    };
    sessions.within("promoting a scheduled event", DEADLINE, work).await
}

/// Whether the error may be specific to one event: an invalid value, a constraint violation, or an error raised in a
/// user-defined function, including a missing table or privilege there.
fn is_about_a_row(error: &StoreError) -> bool {
    match error.kind() {
        StoreErrorKind::Failed => server_error(error).is_some(),
        StoreErrorKind::Unprepared => is_in_function(error),
        _ => false,
    }
}

/// Returns the next batch size after a batch of up to `tried` events. `took` is `None` after a timeout. A fast batch
/// that was smaller than `limit` does not justify a larger one.
fn next_most(limit: u32, tried: u32, took: Option<Duration>) -> u32 {
    match took {
        None => (tried / 10).max(1),
        Some(took) if took < QUICK && tried >= limit => limit.saturating_mul(2).min(MOST),
        Some(_) => limit,
    }
}

/// Runs a whole transaction as one simple-query message and returns its single row after the commit.
async fn ask(mut session: Session<'_>, message: &str) -> Result<PgRow, CallError> {
    // `fetch_all` waits for the result of the COMMIT, which follows the row.
    match session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await {
        Ok(rows) => {
            session.keep();
            Ok(rows.into_iter().next().ok_or(sqlx::Error::RowNotFound)?)
        }
        Err(error @ sqlx::Error::Database(_)) => {
            // PostgreSQL reports an error before it releases the transaction's locks. Without this round trip, the next
            // batch could find the advisory lock taken and conclude that nothing is due. If the rollback fails, the
            // connection is dropped and the original error is reported.
            let _ = session.roll_back().await;
            Err(error.into())
        }
        Err(error) => Err(error.into()),
    }
}

fn count(moved: &PgRow) -> Result<u64, sqlx::Error> {
    Ok(moved.try_get::<i64, _>(0)?.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_shrinks_after_a_timeout_and_grows_after_a_fast_batch() {
        let (quick, slow) = (Some(Duration::from_millis(20)), Some(2 * QUICK));
        let moves = [
            (1_000, 1_000, None, 100),
            (100, 100, slow, 100),
            (100, 100, quick, 200),
            (100, 1, quick, 100),
            (800, 800, quick, MOST),
            (1, 1, None, 1),
        ];
        for (limit, tried, took, next) in moves {
            assert_eq!(next_most(limit, tried, took), next, "{tried} of {limit}: {took:?}");
        }
    }
}
