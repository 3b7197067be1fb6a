//! The PostgreSQL implementation of [`Lane`]. See the [watermark argument](crate::reader) for why reads skip no event.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Buckets, Claimed, Lane, ReadBatch, ReadRequest, ReadScope, StoreError, StoreErrorKind, SweepPage, Unwanted,
};
use sqlx::postgres::{PgArguments, PgConnection, PgRow};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, Postgres, Row as _};
use tokio::time::Instant;

use crate::db::error::{replica, server_error};
use crate::db::session::{CallError, Session, Sessions};
use crate::db::sqlstate;
use crate::reader::cursor::{Bounds, Cursor, QuickBounds, ReadEnd};
use crate::reader::epoch::Epoch;
use crate::reader::limits::{BASE_TIMEOUT, ReadLimit, ScanRange};
use crate::reader::matching::Matching;
use crate::reader::page::Page;
use crate::reader::plans::QuickLimits;
use crate::reader::statements::{ReadSql, Reads};
use crate::reader::watermark::{LockHolder, Snapshot};

/// The timeout for one page of a sweep, which returns only IDs and keys.
const SWEEP_DEADLINE: Duration = Duration::from_secs(5);

/// The maximum number of rows scanned by one read that reloads spilled events. Such a scan takes tens of milliseconds.
const KEYS_SPAN: i64 = 100_000;

/// Events up to this size are never compressed. PostgreSQL compresses values only in rows over about 2 kB
/// (`TOAST_TUPLE_THRESHOLD`), and `Envelope::bytes` exceeds the size of the event's row.
const NEVER_COMPRESSED_BYTES: usize = 2000;

/// The event rate counts as low after a read that catches up and returns fewer events than this.
const LOW_RATE_EVENTS: usize = 50;

/// The row and byte limits of a quick read. They are low because the server buffers the whole result of `EXECUTE`.
const QUICK_EVENTS: usize = 64;
const QUICK_BYTES: usize = 4 * 1024 * 1024;

/// While the watermark is at least this many IDs behind the sequence, a read is sampled at least this often. With the
/// short interval alone, every event of a quiet outbox would pay for a sample.
const SAMPLE_INTERVALS: [(i64, Duration); 2] = [(32, Duration::from_secs(5)), (1, Duration::from_secs(60))];

/// The maximum number of rows in one page of a full sweep.
const SWEEP_PAGE: i64 = 10_000;

/// The limits and the filter of one forward read.
#[derive(Clone, Copy)]
struct ForwardParams<'a> {
    max_events: usize,
    max_bytes: usize,
    /// `Some` if the read filters rows by route, bucket or key, with the events that the relay has asked it to skip.
    /// `None` if the read returns every row.
    filter: Option<&'a Unwanted>,
}

/// The result of a forward read that has not yet been applied to the cursor.
struct Scan {
    snapshot: Snapshot,
    page: Page,
    /// For each ordering key that the relay asked the read to skip, the highest skipped ID.
    passed_over: Vec<(u64, i64)>,
}

pub(crate) struct PgLane {
    sessions: Arc<Sessions>,
    sql: Arc<ReadSql>,
    matching: Matching,
    /// The buckets whose events the lane returns.
    buckets: Buckets,
    cursor: Cursor,
    forward_range: ScanRange,
    /// Replaces `forward_range` while reads skip events at the relay's request.
    skipping_range: ScanRange,
    /// The last read scanned its whole range without skipping an event. Over a slow link `skipping_range` cannot grow,
    /// so it would take very many reads to cross a large gap in the IDs.
    is_in_gap: bool,
    /// A read failed and the lane has not caught up since; dead rows may be slowing the scan.
    is_recovering: bool,
    sweep_range: ScanRange,
    keys_range: ScanRange,
    read_limit: ReadLimit,
    max_payload: i64,
    /// The last page had large or possibly compressed rows, so the next read limits total bytes instead of row size.
    large_rows: bool,
    /// The last read caught up, so the next one probably returns few events.
    is_low_rate: bool,
    sampled_at: Instant,
    epoch: Epoch,
}

impl fmt::Debug for PgLane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PgLane")
            .field("cursor", &self.cursor.position())
            .field("low", &self.cursor.watermark().low())
            .field("long_writers", &self.cursor.watermark().long_writers())
            .finish_non_exhaustive()
    }
}

impl PgLane {
    pub(crate) fn new(sessions: Arc<Sessions>, sql: Arc<ReadSql>, matching: Matching, buckets: Buckets) -> Self {
        Self {
            sessions,
            sql,
            matching,
            buckets,
            cursor: Cursor::default(),
            forward_range: ScanRange::default(),
            skipping_range: ScanRange::short(),
            is_in_gap: false,
            is_recovering: false,
            sweep_range: ScanRange::default(),
            keys_range: ScanRange::default(),
            read_limit: ReadLimit::default(),
            large_rows: false,
            is_low_rate: false,
            sampled_at: Instant::now(),
            max_payload: i64::MAX,
            epoch: Epoch::default(),
        }
    }

    /// Whether the route's filter or the lane's buckets exclude any rows.
    fn is_filtered(&self) -> bool {
        self.matching.is_needed(self.buckets)
    }

    fn reads(&self) -> &Reads {
        if self.is_filtered() { &self.sql.matching } else { &self.sql.all }
    }

    /// Reads the next page of events, in ID order, that the lane has not returned yet.
    ///
    /// Cancel safe: the cursor and the watermark move only after the last `.await`.
    async fn forward(
        &mut self,
        max_events: usize,
        max_bytes: usize,
        unwanted: &Unwanted,
    ) -> Result<ReadBatch, StoreError> {
        let sessions = Arc::clone(&self.sessions);
        if let Some(bounds) = self.quick_bounds() {
            // Until this read has succeeded, the next one is sampled.
            self.is_low_rate = false;
            let events = max_events.clamp(1, QUICK_EVENTS);
            let limits = QuickLimits { events, row_bytes: max_bytes.min(QUICK_BYTES) / events };
            let read = self.read_quickly(&sessions, &bounds, limits);
            if let Some(events) = sessions.within("reading events", BASE_TIMEOUT, read).await? {
                self.epoch.record_id(events.last().map_or(0, |last| last.envelope.id));
                let late = self.cursor.advance_quickly(&ids(&events));
                self.is_low_rate = events.len() < LOW_RATE_EVENTS;
                let covered_through = self.cursor.position();
                return Ok(ReadBatch { events, complete: true, late, covered_through, passed_over: Vec::new() });
            }
        }
        let (max_bytes, timeout, started) =
            (self.read_limit.bytes(max_bytes), self.read_limit.timeout(), Instant::now());
        // At a low event rate, reading the events that the relay asked to skip costs less than filtering them out.
        let skips_unwanted = !unwanted.keys.is_empty() && !self.is_low_rate;
        let filter = (self.is_filtered() || skips_unwanted).then_some(unwanted);
        let params = ForwardParams { max_events, max_bytes, filter };

        let scan = sessions.within("reading events", timeout, self.scan(&sessions, params)).await;
        self.is_low_rate = false;
        self.adapt_forward_range(&scan, params, started);
        let scan = self.record_outcome(scan, started)?;
        Ok(self.advance(scan))
    }

    /// Returns the bounds of the next read if it can be a quick one.
    fn quick_bounds(&self) -> Option<QuickBounds> {
        let behind = self.epoch.sequence().saturating_sub(self.cursor.watermark().final_through());
        let is_sample_due =
            SAMPLE_INTERVALS.iter().any(|(ids, interval)| behind >= *ids && self.sampled_at.elapsed() >= *interval);
        (self.is_low_rate && !self.read_limit.is_slow() && !is_sample_due).then(|| self.cursor.quick_bounds())?
    }

    /// Reads without a sample, in one round trip. Returns `None` if a sampled read must follow instead.
    async fn read_quickly(
        &mut self,
        sessions: &Sessions,
        bounds: &QuickBounds,
        limits: QuickLimits,
    ) -> Result<Option<Vec<Claimed>>, CallError> {
        let mut session = sessions.open().await?;
        let (is_verified, sent_at) = (self.epoch.has_verified(&session), Instant::now());
        let rows =
            self.sql.plans.read(&mut session, is_verified, bounds, limits, (&self.matching, self.buckets)).await?;
        let head = rows.first().ok_or(sqlx::Error::RowNotFound)?;
        let is_rewritten = self.epoch.is_rewritten(head)?;
        let sequence = self.epoch.verify(&self.sql.schema, head, sent_at)?;
        session.keep();
        let snapshot = head.try_get::<Option<&str>, _>("snapshot")?.map(parse_snapshot).transpose()?;
        let page = Page::from_rows(&rows, limits.events)?;
        let is_complete = page.end == ReadEnd::NoMoreRows && sequence <= bounds.max_sequence && !is_rewritten;
        let is_usable = is_complete && !snapshot.is_some_and(|snapshot| self.cursor.missed_long_writer(&snapshot));
        Ok(is_usable.then_some(page.events))
    }

    /// Makes the database calls of a sampled read: the sample, then the snapshot, then the rows.
    async fn scan(&mut self, sessions: &Sessions, params: ForwardParams<'_>) -> Result<Scan, CallError> {
        let mut session = sessions.open().await?;
        // Taking the sample and opening the snapshot transfer little data, so they keep the base timeout even when slow
        // reads have extended the overall one.
        let snapshot = sessions.within("reading events", BASE_TIMEOUT, self.sample_and_begin(&mut session)).await?;
        self.read_limit.responded();
        let range = (params.filter.is_some() || self.is_recovering).then_some(self.range_of(params).ids());
        let bounds = self.cursor.forward_bounds(&snapshot, range);
        let page = self.fetch_page(session.connection(), &bounds, params).await?;
        let passed_over = self.passed_over(session.connection(), &bounds, &page, params.filter).await?;
        session.commit().await?;
        Ok(Scan { snapshot, page, passed_over })
    }

    /// Fetches the rows within `bounds` in the open transaction. Tries the cheaper statement, which limits the size of
    /// each row, and falls back to the one that limits the size of the page.
    async fn fetch_page(
        &mut self,
        connection: &mut PgConnection,
        bounds: &Bounds,
        params: ForwardParams<'_>,
    ) -> Result<Page, sqlx::Error> {
        let ForwardParams { max_events, max_bytes, filter } = params;
        let sql = Arc::clone(&self.sql);
        let reads = if filter.is_some() { &sql.matching } else { &sql.all };
        let max_row_bytes = max_bytes / max_events.max(1);
        let mut page = Page::default();
        if !self.large_rows {
            let rows = self.forward_query(&reads.forward, bounds, max_events, max_row_bytes, filter);
            page = Page::fetch(rows, max_events, connection).await?;
            self.large_rows = page.is_truncated();
        }
        if self.large_rows {
            let rows = self.forward_query(&reads.forward_sized, bounds, max_events, max_bytes, filter);
            page = Page::at_least_one(rows, max_events, connection, &sql.large, self.max_payload).await?;
            let is_large = |event: &Claimed| event.envelope.bytes() > max_row_bytes.min(NEVER_COMPRESSED_BYTES);
            self.large_rows = page.is_truncated() || page.events.is_empty() || page.events.iter().any(is_large);
        }
        if page.end == ReadEnd::NoMoreRows {
            page.end = self.cursor.classify_end(bounds);
        }
        Ok(page)
    }

    fn range_of(&mut self, params: ForwardParams<'_>) -> &mut ScanRange {
        let is_skipping = params.filter.is_some_and(|unwanted| !unwanted.keys.is_empty());
        if is_skipping && !self.is_in_gap { &mut self.skipping_range } else { &mut self.forward_range }
    }

    fn reset_forward_ranges(&mut self) {
        self.forward_range.reset();
        self.skipping_range.reset();
    }

    /// Adapts the ID range of later forward reads to the outcome of this one.
    fn adapt_forward_range(&mut self, scan: &Result<Scan, StoreError>, params: ForwardParams<'_>, started: Instant) {
        let end = scan.as_ref().ok().map(|scan| scan.page.end);
        match end {
            Some(ReadEnd::RangeLimit(_)) => self.range_of(params).adapt(started.elapsed()),
            Some(ReadEnd::PageLimit) => {}
            _ => self.reset_forward_ranges(),
        }
        let has_skipped = matches!(scan, Ok(scan) if !scan.passed_over.is_empty());
        self.is_in_gap = matches!(end, Some(ReadEnd::RangeLimit(_))) && !has_skipped;
        let caught_up = matches!(end, Some(ReadEnd::NoMoreRows | ReadEnd::EndOfTable));
        self.is_recovering = scan.is_err() || (self.is_recovering && !caught_up);
    }

    /// Advances the cursor and the watermark after a successful scan, and returns its events.
    fn advance(&mut self, scan: Scan) -> ReadBatch {
        let Scan { snapshot, page: Page { events, end, .. }, passed_over } = scan;
        self.epoch.record_id(events.last().map_or(0, |last| last.envelope.id));
        let late = self.cursor.advance(&snapshot, &ids(&events), end);
        let complete = matches!(end, ReadEnd::NoMoreRows | ReadEnd::EndOfTable);
        self.is_low_rate = complete && events.len() < LOW_RATE_EVENTS;
        ReadBatch { events, complete, late, covered_through: self.cursor.position(), passed_over }
    }

    /// Samples the sequence and the lock holders, then opens the snapshot.
    async fn sample_and_begin(&mut self, session: &mut Session<'_>) -> Result<Snapshot, CallError> {
        let (is_verified, sent_at) = (self.epoch.has_verified(session), Instant::now());
        let rows = self.sql.plans.sample(session, is_verified, &self.sql.begin).await?;
        let [sample, snapshot] = rows.as_slice() else { return Err(sqlx::Error::RowNotFound.into()) };
        let sequence = self.epoch.verify(&self.sql.schema, sample, sent_at)?;
        let holders: Vec<String> = sample.try_get("holders")?;
        let xids: Vec<String> = sample.try_get("xids")?;
        self.sampled_at = Instant::now();
        self.cursor.add_sample(sequence, with_xids(holders, &xids), self.sampled_at);
        self.finish_begin(session.connection(), snapshot).await
    }

    async fn begin(&self, connection: &mut PgConnection) -> Result<Snapshot, CallError> {
        let snapshot = connection.fetch_one(sqlx::raw_sql(AssertSqlSafe(&*self.sql.begin))).await?;
        self.finish_begin(connection, &snapshot).await
    }

    /// Extends the timeouts of a newly opened transaction if reads are slow, and parses its snapshot.
    async fn finish_begin(&self, connection: &mut PgConnection, snapshot: &PgRow) -> Result<Snapshot, CallError> {
        if self.read_limit.is_slow() {
            let milliseconds = self.read_limit.timeout().as_millis().to_string();
            let set_timeout = sqlx::query(AssertSqlSafe(&*self.sql.set_timeout)).persistent(false).bind(milliseconds);
            connection.execute(set_timeout).await?;
        }
        if snapshot.try_get(1)? {
            return Err(replica().into());
        }
        parse_snapshot(snapshot.try_get(0)?)
    }

    /// Binds the parameters of a forward read. `filter` must be `Some` exactly for the `*_matching.sql` statements.
    fn forward_query<'q>(
        &self,
        sql: &'q str,
        bounds: &'q Bounds,
        max_events: usize,
        max_bytes: usize,
        filter: Option<&'q Unwanted>,
    ) -> Query<'q, Postgres, PgArguments> {
        let rows = sqlx::query(AssertSqlSafe(sql))
            .persistent(false)
            .bind(bounds.after)
            .bind(&bounds.excluded)
            .bind(limit(max_events))
            .bind(limit(max_bytes))
            .bind(bounds.through);
        let Some(unwanted) = filter else { return rows };
        self.matching.bind(rows, self.buckets).bind(unwanted.above).bind(signed(&unwanted.keys))
    }

    /// For each ordering key that the relay asked a forward read to skip, returns the highest skipped ID. Must run in
    /// that read's snapshot.
    async fn passed_over(
        &self,
        connection: &mut PgConnection,
        bounds: &Bounds,
        page: &Page,
        filter: Option<&Unwanted>,
    ) -> Result<Vec<(u64, i64)>, sqlx::Error> {
        let Some(unwanted) = filter.filter(|unwanted| !unwanted.keys.is_empty()) else { return Ok(Vec::new()) };
        // A full page ends the scan at its last row.
        let last_row = page.events.last().filter(|_| page.end == ReadEnd::PageLimit);
        let through = last_row.map_or(bounds.through, |event| event.envelope.id);
        let last = sqlx::query_as(AssertSqlSafe(&*self.sql.passed_over)).persistent(false);
        let last = last.bind(bounds.after.max(unwanted.above)).bind(through).bind(signed(&unwanted.keys));
        let last: Vec<(i64, i64)> = last.fetch_all(connection).await?;
        Ok(last.into_iter().map(|(key, id)| (key.cast_unsigned(), id)).collect())
    }

    /// Binds the route filter and buckets as the last parameters, if the lane is filtered.
    fn bind_filter<'q>(&self, rows: Query<'q, Postgres, PgArguments>) -> Query<'q, Postgres, PgArguments> {
        if self.is_filtered() { self.matching.bind(rows, self.buckets) } else { rows }
    }

    /// Reloads the spilled events of these ordering keys. Moves neither the cursor nor the watermark.
    async fn keys(
        &mut self,
        keys: &[u64],
        after: i64,
        through: i64,
        max_events: usize,
        max_bytes: usize,
    ) -> Result<ReadBatch, StoreError> {
        let sessions = Arc::clone(&self.sessions);
        let (max_bytes, timeout, started) =
            (self.read_limit.bytes(max_bytes), self.read_limit.timeout(), Instant::now());
        // `KEYS_SPAN` limits only live rows. Limit the ID range too, or the read could scan any number of dead rows.
        let end = through.min(after.saturating_add(self.keys_range.ids()));
        let read = async {
            let mut session = sessions.open().await?;
            sessions.within("rereading events", BASE_TIMEOUT, self.begin(session.connection())).await?;
            self.read_limit.responded();
            let bounds = self.cursor.keys_bounds(after);
            let sql = &self.reads().keys;
            let rows = sqlx::query(AssertSqlSafe(&**sql))
                .persistent(false)
                .bind(bounds.after)
                .bind(bounds.excluded)
                .bind(limit(max_events))
                .bind(limit(max_bytes))
                .bind(end)
                .bind(signed(keys))
                .bind(KEYS_SPAN);
            let rows = self.bind_filter(rows);
            let page =
                Page::at_least_one(rows, max_events, session.connection(), &self.sql.large, self.max_payload).await?;
            let covered = match page.events.last() {
                Some(last) if page.end == ReadEnd::PageLimit => last.envelope.id,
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
            session.commit().await?;
            Ok((page.events, covered))
        };
        let read = sessions.within("rereading events", timeout, read).await;
        match &read {
            Ok((_, covered)) => self.keys_range.record_scan(*covered, end, through, started.elapsed()),
            Err(_) => self.keys_range.reset(),
        }
        let (events, covered_through) = self.record_outcome(read, started)?;
        self.cursor.mark_returned(&ids(&events));
        Ok(ReadBatch { events, complete: covered_through >= through, covered_through, ..ReadBatch::default() })
    }

    /// Adapts the byte limit and the timeout of later reads to the outcome of this one, and passes the outcome through.
    fn record_outcome<T>(&mut self, read: Result<T, StoreError>, started: Instant) -> Result<T, StoreError> {
        match &read {
            Ok(_) => self.read_limit.succeeded(),
            Err(error) => {
                let timed_out = server_error(error).is_some_and(|cause| sqlstate::TRANSACTION_TIMEOUT.matches(cause));
                self.read_limit.failed(started.elapsed(), timed_out);
            }
        }
        read
    }
}

#[async_trait]
impl Lane for PgLane {
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError> {
        self.cursor.update_known(&request.forget, &request.dropped);
        match request.scope {
            ReadScope::Forward => self.forward(request.max_events, request.max_bytes, &request.unwanted).await,
            ReadScope::Keys { keys, after, through } => {
                self.keys(&keys, after, through, request.max_events, request.max_bytes).await
            }
        }
    }

    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError> {
        let sessions = Arc::clone(&self.sessions);
        // `SWEEP_PAGE` limits only live rows. Limit the ID range too, or the sweep could scan any number of dead rows.
        let (end, started) = (self.cursor.sweep_limit(), Instant::now());
        let through = end.min(after.saturating_add(self.sweep_range.ids()));
        let read = async {
            let mut session = sessions.open().await?;
            self.begin(session.connection()).await?;
            let rows = sqlx::query(AssertSqlSafe(&*self.reads().sweep))
                .persistent(false)
                .bind(after)
                .bind(through)
                .bind(SWEEP_PAGE);
            let rows = session.connection().fetch_all(self.bind_filter(rows)).await?;
            session.commit().await?;
            let filtered = self.is_filtered();
            let row = |row: &PgRow| Ok((row.try_get(0)?, row.try_get(1)?, !filtered || row.try_get(2)?));
            Ok(rows.iter().map(row).collect::<Result<Vec<(i64, i64, bool)>, sqlx::Error>>()?)
        };
        let page = sessions.within("sweeping", SWEEP_DEADLINE, read).await;
        let page = page.inspect_err(|_| self.sweep_range.reset())?;
        let is_full = i64::try_from(page.len()).is_ok_and(|rows| rows >= SWEEP_PAGE);
        let covered = page.last().filter(|_| is_full).map_or(through, |(id, ..)| *id);
        self.sweep_range.record_scan(covered, through, end, started.elapsed());
        let next = (is_full || through < end).then_some(covered);
        let unknown = page.into_iter().filter(|(id, _, own)| *own && self.cursor.is_unknown(*id));
        Ok(SweepPage { unknown: unknown.map(|(id, key, _)| (id, key.cast_unsigned())).collect(), next })
    }

    fn limit_event_bytes(&mut self, max_bytes: usize) {
        self.max_payload = limit(max_bytes);
    }

    fn turn_to(&mut self, buckets: Buckets, gained: Buckets) {
        self.buckets = buckets;
        if !gained.is_empty() {
            self.cursor.rewind();
            self.reset_forward_ranges();
        }
    }
}

fn limit(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Converts ordering keys to PostgreSQL's signed `bigint`.
fn signed(keys: &[u64]) -> Vec<i64> {
    keys.iter().map(|key| key.cast_signed()).collect()
}

fn ids(events: &[Claimed]) -> Vec<i64> {
    events.iter().map(|claimed| claimed.envelope.id).collect()
}

fn parse_snapshot(text: &str) -> Result<Snapshot, CallError> {
    let unreadable = || StoreError::new(StoreErrorKind::Failed, format!("unreadable snapshot `{text}`"));
    Ok(Snapshot::parse(text).ok_or_else(unreadable)?)
}

/// Pairs each lock holder with its top-level transaction ID. A transaction with savepoints has several IDs, of which
/// the top-level one is assigned first and is therefore the oldest.
fn with_xids(holders: Vec<String>, xids: &[String]) -> Vec<LockHolder> {
    let older = |a: u32, b: u32| if a.wrapping_sub(b) > u32::MAX / 2 { a } else { b };
    holders
        .into_iter()
        .map(|vxid| {
            let own = xids.iter().filter_map(|entry| entry.split_once(' ')).filter(|(holder, _)| *holder == vxid);
            let xid = own.filter_map(|(_, xid)| xid.parse().ok()).reduce(older);
            LockHolder { vxid, xid }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_holder_with_several_transaction_ids_is_tracked_by_the_oldest() {
        let xids = ["3/7 4294967295".to_owned(), "3/7 2".to_owned(), "9/1 5".to_owned()];
        let holders = with_xids(vec!["3/7".into(), "4/4".into()], &xids);
        assert_eq!(holders[0], LockHolder { vxid: "3/7".into(), xid: Some(u32::MAX) });
        assert_eq!(holders[1], LockHolder { vxid: "4/4".into(), xid: None });
    }
}
