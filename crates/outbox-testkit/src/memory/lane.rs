//! The in-memory `Lane`. Like the PostgreSQL reader, it derives a low watermark from the holders of the table lock and
//! rescans above the watermark for late commits.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{
    Buckets, Claimed, Lane, ReadBatch, ReadRequest, ReadScope, Routes, Selection, StoreError, StoreErrorKind, SweepPage,
};
use tokio::time::Instant;

use super::connection::Connection;
use super::faults::Call;
use super::tables::{Row, Tables, bucket};

/// The maximum number of rows scanned by one call of `sweep`, the search for events that reads have missed.
const SWEEP_PAGE: usize = 10_000;

/// The sequence's last value, and the transactions that held the table lock just after it was read. Every ID up to
/// `last_id` either belongs to one of these transactions or is already committed or rolled back.
#[derive(Debug)]
struct LockSample {
    last_id: i64,
    holders: BTreeSet<u64>,
}

/// Selects the events that a lane returns.
#[derive(Debug)]
pub(super) enum EventFilter {
    /// The events of one route.
    Route(Selection),
    /// The events that match none of these routes.
    Unrouted(Routes),
}

impl EventFilter {
    fn matches(&self, row: &Row) -> bool {
        let (aggregate_type, event_type) = (&row.envelope.aggregate_type, &row.envelope.event_type);
        match self {
            Self::Route(selection) => selection.matches(aggregate_type, event_type),
            Self::Unrouted(routes) => routes.index_of(aggregate_type, event_type).is_none(),
        }
    }
}

#[derive(Debug)]
pub(super) struct MemoryLane {
    connection: Arc<Connection>,
    epoch: u64,
    event_filter: EventFilter,
    /// Only events in these buckets are returned.
    buckets: Buckets,
    /// Forward reads, which look for new events, have scanned all IDs up to this one.
    cursor: i64,
    /// The low watermark: no new event can appear at or below this ID.
    watermark: i64,
    samples: VecDeque<LockSample>,
    known: HashSet<i64>,
    /// The IDs of events that the relay evicted from memory. Forward reads skip them, even when rescanning their range
    /// for late commits; the relay reloads them by ordering key.
    dropped: HashSet<i64>,
}

/// The result of a forward read. It is applied to the lane only on success, so a cancelled read has no effect.
struct ForwardRead {
    batch: ReadBatch,
    cursor: i64,
    watermark: i64,
    samples: VecDeque<LockSample>,
}

impl MemoryLane {
    pub(super) fn new(connection: Arc<Connection>, epoch: u64, event_filter: EventFilter, buckets: Buckets) -> Self {
        let (known, dropped) = (HashSet::new(), HashSet::new());
        Self {
            connection,
            epoch,
            event_filter,
            buckets,
            cursor: 0,
            watermark: 0,
            samples: VecDeque::new(),
            known,
            dropped,
        }
    }

    fn matches(&self, row: &Row) -> bool {
        self.buckets.contains(bucket(row.key)) && self.event_filter.matches(row)
    }

    fn check_epoch(&self, tables: &Tables) -> Result<(), StoreError> {
        if tables.epoch == self.epoch {
            return Ok(());
        }
        Err(StoreError::new(StoreErrorKind::Restarted, "the server was restarted or its ids were reset"))
    }

    fn read_forward(&self, tables: &mut Tables, request: &ReadRequest, now: Instant) -> ForwardRead {
        let sample = LockSample { last_id: tables.last_id(), holders: tables.holders.clone() };
        // Rescan the IDs between the watermark and the cursor for late commits (the look-back) in the same pass as the
        // new IDs, so that a read returns the lowest IDs of one snapshot that the lane has not returned yet.
        let from = self.watermark.min(self.cursor);
        let mut rows_scanned = 0;
        let rows = tables.rows.range((Excluded(from), Included(i64::MAX))).map(|(_, row)| row);
        let rows = rows.inspect(|_| rows_scanned += 1).filter(|row| !self.dropped.contains(&row.envelope.id));
        let mut batch = self.collect_batch(tables, rows, request, now);
        tables.rows_scanned += rows_scanned;
        batch.late = batch.events.iter().filter(|event| event.envelope.id <= self.cursor).count();

        let last_read = batch.events.last().map_or(self.cursor, |event| event.envelope.id);
        let highest = if batch.complete { tables.rows.last_key_value().map_or(0, |(id, _)| *id) } else { last_read };
        // If the row or byte limit ended this read below the cursor, late commits may remain unread, so the watermark
        // must not advance past the last row read.
        let watermark_limit = if !batch.complete && last_read < self.cursor { last_read } else { i64::MAX };

        // If all lock holders of an earlier sample have ended, their committed rows were visible to this read, so the
        // watermark can advance to that sample's `last_id`.
        let (mut watermark, mut samples) = (self.watermark, VecDeque::new());
        for earlier in &self.samples {
            if earlier.holders.is_disjoint(&sample.holders) {
                watermark = watermark.max(earlier.last_id.min(watermark_limit));
            }
            if !earlier.holders.is_disjoint(&sample.holders) || earlier.last_id > watermark_limit {
                samples.push_back(LockSample { last_id: earlier.last_id, holders: earlier.holders.clone() });
            }
        }
        samples.push_back(sample);
        let cursor = self.cursor.max(highest);
        batch.covered_through = cursor;
        ForwardRead { batch, cursor, watermark, samples }
    }

    fn read_keys(&self, tables: &Tables, request: &ReadRequest, now: Instant) -> ReadBatch {
        let ReadScope::Keys { keys, after, through } = &request.scope else { return ReadBatch::default() };
        if after >= through {
            return ReadBatch { complete: true, covered_through: *through, ..ReadBatch::default() };
        }
        let keys: HashSet<u64> = keys.iter().copied().collect();
        let rows = tables.rows.range((Excluded(*after), Included(*through))).map(|(_, row)| row);
        let mut batch = self.collect_batch(tables, rows.filter(|row| keys.contains(&row.key)), request, now);
        let last = batch.events.last().map_or(*through, |event| event.envelope.id);
        batch.covered_through = if batch.complete { *through } else { last };
        batch
    }

    /// Collects the first rows that match the lane and are not in `known`, up to the request's row and byte limits.
    fn collect_batch<'a>(
        &self,
        tables: &Tables,
        rows: impl Iterator<Item = &'a Row>,
        request: &ReadRequest,
        now: Instant,
    ) -> ReadBatch {
        let mut batch = ReadBatch { complete: true, ..ReadBatch::default() };
        let mut bytes = 0;
        let is_new = |row: &&Row| self.matches(row) && !self.known.contains(&row.envelope.id);
        for row in rows.filter(is_new) {
            bytes += row.envelope.bytes();
            batch.events.push(tables.claimed(row, now));
            if batch.events.len() >= request.max_events.max(1) || bytes >= request.max_bytes {
                batch.complete = false;
                break;
            }
        }
        batch
    }

    fn track(&mut self, events: &[Claimed]) {
        for event in events {
            self.known.insert(event.envelope.id);
            self.dropped.remove(&event.envelope.id);
        }
    }
}

#[async_trait]
impl Lane for MemoryLane {
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError> {
        for id in &request.forget {
            self.known.remove(id);
            self.dropped.remove(id);
        }
        for id in &request.dropped {
            self.known.remove(id);
            self.dropped.insert(*id);
        }
        let connection = Arc::clone(&self.connection);
        if let ReadScope::Keys { .. } = request.scope {
            let work = |tables: &mut Tables, now| {
                self.check_epoch(tables)?;
                Ok(self.read_keys(tables, &request, now))
            };
            let batch = connection.call(Call::Read, work).await??;
            self.track(&batch.events);
            return Ok(batch);
        }
        let work = |tables: &mut Tables, now| {
            self.check_epoch(tables)?;
            Ok(self.read_forward(tables, &request, now))
        };
        let result = connection.call(Call::Read, work).await??;
        (self.cursor, self.watermark, self.samples) = (result.cursor, result.watermark, result.samples);
        self.track(&result.batch.events);
        let scan_start = self.watermark.min(self.cursor);
        self.dropped.retain(|id| *id > scan_start);
        Ok(result.batch)
    }

    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError> {
        // Sweep only up to the low watermark. An event above it has not been missed, because normal reads still find
        // it.
        let through = self.watermark.min(self.cursor);
        let connection = Arc::clone(&self.connection);
        let work = |tables: &mut Tables, _| {
            self.check_epoch(tables)?;
            if after >= through {
                return Ok(SweepPage::default());
            }
            let mut ids = tables.rows.range((Excluded(after), Included(through)));
            let page: Vec<_> = ids.by_ref().take(SWEEP_PAGE).collect();
            let unknown = page.iter().filter(|(id, row)| !self.known.contains(id) && self.matches(row));
            let unknown = unknown.map(|(id, row)| (**id, row.key));
            let more = ids.next().is_some();
            let next = page.last().filter(|_| more).map(|(id, _)| **id);
            Ok(SweepPage { unknown: unknown.collect(), next, scanned_rows: page.len() })
        };
        connection.call(Call::Sweep, work).await?
    }

    fn set_buckets(&mut self, buckets: Buckets, gained: Buckets) {
        self.buckets = buckets;
        if !gained.is_empty() {
            self.cursor = 0;
            self.dropped.clear();
        }
    }
}
