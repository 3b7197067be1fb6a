//! A lane: the one reader of a route, with its cursor, its notes and its memory of ids.

mod begin;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Buckets, Claimed, Lane, ReadBatch, ReadRequest, ReadScope, StoreError, SweepPage, Unwanted};
use sqlx::postgres::{PgArguments, PgConnection, PgRow};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, Postgres, Row as _};
use tokio::time::Instant;

use self::begin::Begun;
use crate::db::session::{CallError, Session, Sessions};
use crate::reader::cursor::{End, Memory, Start};
use crate::reader::epoch::Identity;
use crate::reader::matching::Matching;
use crate::reader::pace::{BASE_TIMEOUT, Pace};
use crate::reader::page::Page;
use crate::reader::plans::Guess;
use crate::reader::reach::Reach;
use crate::reader::statements::{ReadSql, Reads};
use crate::store::settle::sqlstate;

/// The longest time for a page of a sweep, which carries ids and keys only.
const SWEEP_DEADLINE: Duration = Duration::from_secs(5);

/// Rows that one read of spilled keys looks at: some tens of milliseconds.
const KEYS_SPAN: i64 = 100_000;

/// PostgreSQL compresses values of rows over some 2 kB only (`TOAST_TUPLE_THRESHOLD`), and an event counts for more
/// than its row.
const NEVER_COMPRESSED_BYTES: usize = 2000;

/// A read that finds fewer events than this is likely to be followed by another such one.
const TRICKLE: usize = 50;

/// Rows of one page of a full sweep.
const SWEEP_PAGE: i64 = 10_000;

pub(crate) struct PgLane {
    sessions: Arc<Sessions>,
    sql: Arc<ReadSql>,
    matching: Matching,
    /// Whose events are returned.
    buckets: Buckets,
    memory: Memory,
    reach: Reach,
    /// A read has failed, perhaps for want of time, and none has come to the end since: rows that can't be vacuumed may be in
    /// the way.
    is_slow: bool,
    sweep_reach: Reach,
    keys_reach: Reach,
    pace: Pace,
    /// The highest id read so far, to compare with the sequence. `None` once a lagging sequence has been logged.
    highest_id: Option<i64>,
    max_payload: i64,
    /// Rows of the last page were too large, or too likely to be compressed, for a limit for each.
    large_rows: bool,
    /// The last read has found all that there was: the next one is likely to find little.
    trickles: bool,
    /// Ids had been handed out when the last read began that followed one without a find, so the next such one is likely to
    /// find something too: events that come one by one are read as they come.
    finds_again: bool,
    /// As the last note told it.
    identity: Option<Identity>,
    /// When the last note was asked for that told the server's processes.
    identified: Option<Instant>,
}

impl fmt::Debug for PgLane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PgLane")
            .field("cursor", &self.memory.cursor())
            .field("low", &self.memory.notes().low())
            .field("aside", &self.memory.notes().aside())
            .finish_non_exhaustive()
    }
}

impl PgLane {
    pub(crate) fn new(sessions: Arc<Sessions>, sql: Arc<ReadSql>, matching: Matching, buckets: Buckets) -> Self {
        let (memory, reach, pace) = (Memory::default(), Reach::default(), Pace::default());
        let (sweep_reach, keys_reach) = (Reach::default(), Reach::default());
        let (large_rows, trickles, finds_again) = (false, false, false);
        Self {
            sessions,
            sql,
            matching,
            buckets,
            memory,
            reach,
            is_slow: false,
            sweep_reach,
            keys_reach,
            pace,
            large_rows,
            trickles,
            finds_again,
            max_payload: i64::MAX,
            highest_id: Some(0),
            identity: None,
            identified: None,
        }
    }

    /// Whether rows must be looked at to tell whether they are to be returned.
    fn is_filtered(&self) -> bool {
        self.matching.is_needed(self.buckets)
    }

    fn reads(&self) -> &Reads {
        if self.is_filtered() { &self.sql.matching } else { &self.sql.all }
    }

    async fn forward(
        &mut self,
        max_events: usize,
        max_bytes: usize,
        unwanted: &Unwanted,
    ) -> Result<ReadBatch, StoreError> {
        let (sessions, sql) = (Arc::clone(&self.sessions), Arc::clone(&self.sql));
        let (max_bytes, timeout, begun) = (self.pace.bytes(max_bytes), self.pace.timeout(), Instant::now());
        let max_row_bytes = max_bytes / max_events.max(1);
        // Where little comes, what is unwanted costs less to read than to pass over.
        let passes_over = !unwanted.keys.is_empty() && !self.trickles;
        let filtered = self.is_filtered() || passes_over;
        let read = async {
            let mut session = sessions.open().await?;
            let guess = if filtered { None } else { self.guess(max_events, max_bytes) };
            // Opening transfers little data, so its timeout never grows.
            let opened = sessions
                .within("reading events", BASE_TIMEOUT, self.note_and_begin(&mut session, guess.as_ref()))
                .await?;
            self.pace.responded();
            let snapshot = match opened {
                Begun::NothingNew => {
                    session.keep();
                    return Ok(None);
                }
                Begun::Snapshot(snapshot) => snapshot,
                Begun::Read(snapshot, page) => {
                    if page.end == End::Nothing
                        && guess.is_some_and(|guess| guess.start == self.memory.forward(&snapshot, None))
                    {
                        session.keep();
                        return Ok(Some((snapshot, page, Vec::new())));
                    }
                    // There is more than was likely, or larger: a burst is one page, however quiet it was before. Or a long
                    // writer has ended, and the read has to begin where that did.
                    self.large_rows |= page.is_cut;
                    self.begin(session.connection()).await?
                }
            };
            let start = self.memory.forward(&snapshot, (filtered || self.is_slow).then_some(self.reach.ids()));
            let (reads, filter) = if filtered { (&sql.matching, Some(unwanted)) } else { (&sql.all, None) };
            let mut page = Page::default();
            if !self.large_rows {
                let rows = self.rows(&reads.forward, &start, max_events, max_row_bytes, filter);
                page = Page::of(&rows.fetch_all(session.connection()).await?, max_events)?;
                self.large_rows = page.is_cut;
            }
            if self.large_rows {
                let rows = self.rows(&reads.forward_sized, &start, max_events, max_bytes, filter);
                let rows = rows.fetch_all(session.connection()).await?;
                page = Page::at_least_one(rows, max_events, session.connection(), &sql.large, self.max_payload).await?;
                let is_large = |event: &Claimed| event.envelope.bytes() > max_row_bytes.min(NEVER_COMPRESSED_BYTES);
                self.large_rows = page.is_cut || page.events.is_empty() || page.events.iter().any(is_large);
            }
            if page.end == End::Nothing {
                page.end = self.memory.end_of(&start);
            }
            let passed_over = if unwanted.keys.is_empty() || !filtered {
                Vec::new()
            } else {
                let last = page.events.last().filter(|_| page.end == End::Limit);
                let through = last.map_or(start.through, |last| last.envelope.id);
                self.passed_over(session.connection(), unwanted, start.after, through).await?
            };
            commit(session).await?;
            Ok(Some((snapshot, page, passed_over)))
        };
        let read = sessions.within("reading events", timeout, read).await;
        self.trickles = false;
        match &read {
            Ok(Some((_, Page { end: End::Reach(_), .. }, _))) => self.reach.crossed(begun.elapsed()),
            Ok(Some((_, Page { end: End::Limit, .. }, _))) => {}
            _ => self.reach.begin_small(),
        }
        let caught_up = matches!(&read, Ok(Some((_, Page { end: End::Nothing | End::NothingOfOurs, .. }, _))));
        self.is_slow = read.is_err() || (self.is_slow && !caught_up);
        let Some((snapshot, Page { events, end, .. }, passed_over)) = self.paced(read, begun)? else {
            self.trickles = true;
            return Ok(ReadBatch { complete: true, covered_through: self.memory.cursor(), ..ReadBatch::default() });
        };
        self.highest_id = self.highest_id.map(|id| events.last().map_or(id, |last| id.max(last.envelope.id)));
        let late = self.memory.forward_made(&snapshot, &ids(&events), end);
        let complete = matches!(end, End::Nothing | End::NothingOfOurs);
        self.trickles = complete && events.len() < TRICKLE;
        Ok(ReadBatch { events, complete, late, covered_through: self.memory.cursor(), passed_over })
    }

    /// The next read, if it is likely to find little.
    fn guess(&self, max_events: usize, max_bytes: usize) -> Option<Guess> {
        let may_guess = self.trickles && !self.pace.is_slow();
        may_guess.then(|| self.sql.plans.guess(self.memory.likely(), max_events, max_bytes)).flatten()
    }

    /// A forward read: all rows, or those that the filter leaves.
    fn rows<'q>(
        &self,
        sql: &'q str,
        start: &'q Start,
        max_events: usize,
        max_bytes: usize,
        filter: Option<&'q Unwanted>,
    ) -> Query<'q, Postgres, PgArguments> {
        let rows = sqlx::query(AssertSqlSafe(sql))
            .persistent(false)
            .bind(start.after)
            .bind(&start.leave_out)
            .bind(limit(max_events))
            .bind(limit(max_bytes))
            .bind(start.through);
        let Some(unwanted) = filter else { return rows };
        self.matching.bind(rows, self.buckets).bind(unwanted.above).bind(signed(&unwanted.keys))
    }

    /// How far a forward read has passed over what is unwanted, in its snapshot.
    async fn passed_over(
        &self,
        connection: &mut PgConnection,
        unwanted: &Unwanted,
        after: i64,
        through: i64,
    ) -> Result<Vec<(u64, i64)>, sqlx::Error> {
        let last = sqlx::query_as(AssertSqlSafe(&*self.sql.passed_over)).persistent(false);
        let last = last.bind(after.max(unwanted.above)).bind(through).bind(signed(&unwanted.keys));
        let last: Vec<(i64, i64)> = last.fetch_all(connection).await?;
        Ok(last.into_iter().map(|(key, id)| (key.cast_unsigned(), id)).collect())
    }

    /// Binds the filter, which the statements of a lane with one have last.
    fn matching<'q>(&self, rows: Query<'q, Postgres, PgArguments>) -> Query<'q, Postgres, PgArguments> {
        if self.is_filtered() { self.matching.bind(rows, self.buckets) } else { rows }
    }

    async fn keys(
        &mut self,
        keys: &[u64],
        after: i64,
        through: i64,
        max_events: usize,
        max_bytes: usize,
    ) -> Result<ReadBatch, StoreError> {
        let sessions = Arc::clone(&self.sessions);
        let (max_bytes, timeout, begun) = (self.pace.bytes(max_bytes), self.pace.timeout(), Instant::now());
        // The span counts no rows that can't be vacuumed, so ids are a limit too.
        let end = through.min(after.saturating_add(self.keys_reach.ids()));
        let read = async {
            let mut session = sessions.open().await?;
            sessions.within("reading events again", BASE_TIMEOUT, self.begin(session.connection())).await?;
            self.pace.responded();
            let start = self.memory.keys(after);
            let sql = &self.reads().keys;
            let rows = sqlx::query(AssertSqlSafe(&**sql))
                .persistent(false)
                .bind(start.after)
                .bind(start.leave_out)
                .bind(limit(max_events))
                .bind(limit(max_bytes))
                .bind(end)
                .bind(signed(keys))
                .bind(KEYS_SPAN);
            let rows = session.connection().fetch_all(self.matching(rows)).await?;
            let page =
                Page::at_least_one(rows, max_events, session.connection(), &self.sql.large, self.max_payload).await?;
            let covered = match page.events.last() {
                Some(last) if page.end == End::Limit => last.envelope.id,
                _ => {
                    let span = sqlx::query_scalar(AssertSqlSafe(&*self.sql.span))
                        .persistent(false)
                        .bind(after)
                        .bind(end)
                        .bind(KEYS_SPAN - 1)
                        .fetch_optional(session.connection());
                    span.await?.unwrap_or(end)
                }
            };
            commit(session).await?;
            Ok((page.events, covered))
        };
        let read = sessions.within("reading events again", timeout, read).await;
        match &read {
            Ok((_, covered)) => self.keys_reach.looked(*covered, end, through, begun.elapsed()),
            Err(_) => self.keys_reach.begin_small(),
        }
        let (events, covered_through) = self.paced(read, begun)?;
        self.memory.learn(&ids(&events));
        Ok(ReadBatch { events, complete: covered_through >= through, covered_through, ..ReadBatch::default() })
    }

    /// Learns from how a read went.
    fn paced<T>(&mut self, read: Result<T, StoreError>, begun: Instant) -> Result<T, StoreError> {
        match &read {
            Ok(_) => self.pace.succeeded(),
            // `transaction_timeout`, of PostgreSQL 17 and later.
            Err(error) => self.pace.failed(begun.elapsed(), sqlstate(error).as_deref() == Some("25P04")),
        }
        read
    }
}

#[async_trait]
impl Lane for PgLane {
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError> {
        self.memory.take_in(&request.forget, &request.dropped);
        match request.scope {
            ReadScope::Forward => self.forward(request.max_events, request.max_bytes, &request.unwanted).await,
            ReadScope::Keys { keys, after, through } => {
                self.keys(&keys, after, through, request.max_events, request.max_bytes).await
            }
        }
    }

    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError> {
        let sessions = Arc::clone(&self.sessions);
        // What is left of rows that can't be vacuumed is no limit to a page either, so ids are.
        let (end, begun) = (self.memory.swept_through(), Instant::now());
        let through = end.min(after.saturating_add(self.sweep_reach.ids()));
        let read = async {
            let mut session = sessions.open().await?;
            self.begin(session.connection()).await?;
            let rows = sqlx::query(AssertSqlSafe(&*self.reads().sweep))
                .persistent(false)
                .bind(after)
                .bind(through)
                .bind(SWEEP_PAGE);
            let rows = session.connection().fetch_all(self.matching(rows)).await?;
            commit(session).await?;
            let filtered = self.is_filtered();
            let row = |row: &PgRow| Ok((row.try_get(0)?, row.try_get(1)?, !filtered || row.try_get(2)?));
            Ok(rows.iter().map(row).collect::<Result<Vec<(i64, i64, bool)>, sqlx::Error>>()?)
        };
        let page = sessions.within("sweeping", SWEEP_DEADLINE, read).await;
        let page = page.inspect_err(|_| self.sweep_reach.begin_small())?;
        let is_full = i64::try_from(page.len()).is_ok_and(|rows| rows >= SWEEP_PAGE);
        let covered = page.last().filter(|_| is_full).map_or(through, |(id, ..)| *id);
        self.sweep_reach.looked(covered, through, end, begun.elapsed());
        let next = (is_full || through < end).then_some(covered);
        let unknown = page.into_iter().filter(|(id, _, own)| *own && self.memory.is_unknown(*id));
        Ok(SweepPage { unknown: unknown.map(|(id, key, _)| (id, key.cast_unsigned())).collect(), next })
    }

    fn limit_event_bytes(&mut self, max_bytes: usize) {
        self.max_payload = limit(max_bytes);
    }

    fn turn_to(&mut self, buckets: Buckets, gained: Buckets) {
        self.buckets = buckets;
        if !gained.is_empty() {
            self.memory.rewind();
            self.reach.begin_small();
        }
    }
}

async fn commit(mut session: Session<'_>) -> Result<(), CallError> {
    session.connection().execute(sqlx::raw_sql("COMMIT")).await?;
    session.keep();
    Ok(())
}

fn limit(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Keys as the database has them.
fn signed(keys: &[u64]) -> Vec<i64> {
    keys.iter().map(|key| key.cast_signed()).collect()
}

fn ids(events: &[Claimed]) -> Vec<i64> {
    events.iter().map(|claimed| claimed.envelope.id).collect()
}
