//! Scheduled events that are due move into `events`, where they get their place in the order.
//!
//! Any relay may do it. Question and moves are one message each, which the server brings to its end by itself: a relay that
//! stands still or dies in the middle holds up nobody.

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

/// The longest time for the question, which the server ends after 5 s, and for moves, of which the last is begun after
/// [`AT_ONCE`] and ended after 15 s.
const DEADLINE: Duration = Duration::from_secs(25);

/// How long moves follow one another.
const AT_ONCE: Duration = Duration::from_secs(5);

/// Events in one move: some tens of milliseconds. Fewer where a move took too long, as with a slow trigger of somebody's own.
const MOST: u32 = 1_000;

/// After a move that took less, the next one may be larger.
const QUICK: Duration = Duration::from_secs(1);

/// How many moves may be refused in one call: each is an error in the server's log.
const MAX_REFUSED: u32 = 100;

/// How long after the last of those that are due all that were refused are tried again.
const AGAIN: Duration = Duration::from_secs(60);

/// Behind which event a move begins.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Place {
    /// When it was due, as an expression.
    from: String,
    id: i64,
}

impl Place {
    fn at(from: &str, id: i64) -> Self {
        Self { from: from.to_owned(), id }
    }

    /// Before all that can be due.
    fn beginning() -> Self {
        Self::at("timestamptz '-infinity'", 0)
    }

    /// Whether it is that of an event.
    fn is_met(&self) -> bool {
        self.id > 0
    }

    /// As the database has told it.
    fn told(time: &str, id: i64) -> Self {
        Self::at(&format!("timestamptz '{time}'"), id)
    }
}

#[derive(Debug)]
pub(crate) struct PromoteSql {
    due: Arc<str>,
    promote: Arc<str>,
    place: Arc<str>,
    /// Events in the next move.
    most: AtomicU32,
    refused: Mutex<Option<Refused>>,
}

/// What is known of events that were refused, where there are more than one call tries.
#[derive(Debug, Clone)]
struct Refused {
    /// The last one that was met. Calls go on behind it: what falls due is not kept waiting by those that were met.
    front: Place,
    /// How far those up to there have been tried again.
    tried: Place,
    /// When they are tried again.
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

    /// Moves events that are due behind a place, and learns how many there is time for. Nobody can tell a slow trigger from a
    /// lock that was waited for: so a move that ran out of time is tried again, smaller, and passes nothing by.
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

    /// The message that moves up to `most` events that are due behind a place.
    fn behind(&self, place: &Place, most: u32) -> String {
        let (after, most) = (place.id.to_string(), most.to_string());
        filled(&self.promote, &[("{from}", &*place.from), ("{after}", &*after), ("{most}", &*most)])
    }
}

pub(crate) async fn promote(sessions: &Sessions, sql: &PromoteSql) -> Result<Promotion, StoreError> {
    let work = async {
        let (begun, mut events) = (Instant::now(), 0);
        // A move rings the doorbell even when it moves nothing, hence the question.
        let mut due = ask(sessions.open().await?, &sql.due).await?.try_get(0)?;
        let mut from = Place::beginning();
        // Each move begins where the one before has ended: what that has left behind can't be vacuumed yet.
        while due && begun.elapsed() < AT_ONCE {
            let most = sql.most();
            let moved = sql.move_behind(sessions, &from, most).await?;
            let count = count(&moved)?;
            events += count;
            from = match moved.try_get(1)? {
                // What was written together may have become visible just now: it is looked for from its first event on,
                // unless that would take long.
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

/// An event that the table `events` refuses, by a constraint or a trigger of somebody's own, holds up no other: it stays
/// where it is.
async fn around_refused(sessions: &Sessions, sql: &PromoteSql, refusal: StoreError) -> Result<Promotion, StoreError> {
    let known = sql.refused().clone();
    let mut pass = Pass { sessions, sql, begun: Instant::now(), events: 0, errors: 0, refusal };
    let beginning = Place::beginning();
    let front = known.as_ref().map_or(&beginning, |known| &known.front).clone();
    let (front, is_through) = pass.go(front, None).await?;
    let refused = match known {
        // Few are tried each time, so one that is committed late need not wait for its turn.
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

/// Moves in one call, where some are refused.
struct Pass<'a> {
    sessions: &'a Sessions,
    sql: &'a PromoteSql,
    begun: Instant,
    events: u64,
    errors: u32,
    /// The last one.
    refusal: StoreError,
}

impl Pass<'_> {
    /// Moves what is due behind a place, or up to another. A move that is refused is followed by smaller ones, until the event
    /// is found; then they grow again. Returns the place of the last event that was refused, and whether all were tried.
    async fn go(&mut self, mut place: Place, end: Option<&Place>) -> Result<(Place, bool), StoreError> {
        // The first is the likeliest to be refused: it was before.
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

/// The place of the first event behind another; the same when there is none any more.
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

/// Whether a move may succeed with other events: a value, a constraint, or whatever a function of somebody's own says, also of
/// tables and rights that it lacks.
fn is_about_a_row(error: &StoreError) -> bool {
    match error.kind() {
        StoreErrorKind::Failed => server_error(error).is_some(),
        StoreErrorKind::Unprepared => is_in_function(error),
        _ => false,
    }
}

/// How many events there is time for, after a move of up to `tried`; `None`: it ran out of time. One that was smaller than the
/// limit tells nothing about it.
fn next_most(limit: u32, tried: u32, took: Option<Duration>) -> u32 {
    match took {
        None => (tried / 10).max(1),
        Some(took) if took < QUICK && tried >= limit => limit.saturating_mul(2).min(MOST),
        Some(_) => limit,
    }
}

/// Runs a message that is a whole transaction, and returns its one row after the transaction has ended.
async fn ask(mut session: Session<'_>, message: &str) -> Result<PgRow, CallError> {
    // All rows: the answer to the COMMIT comes behind it.
    match session.connection().fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await {
        Ok(rows) => {
            session.keep();
            Ok(rows.into_iter().next().ok_or(sqlx::Error::RowNotFound)?)
        }
        Err(error @ sqlx::Error::Database(_)) => {
            // PostgreSQL reports an error before it releases the transaction's locks. Without this round trip, the next
            // move could find the advisory lock taken and conclude that nothing is due. If the rollback fails, the
            // connection is dropped and the original error is the one to report.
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
    fn moves_are_as_large_as_there_is_time_for() {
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
