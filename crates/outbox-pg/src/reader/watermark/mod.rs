//! Computes the *low watermark*: the event ID at or below which no new event can appear, except from a long writer (see
//! below). A route's reader looks back over the IDs above it, because their transactions may commit late. No I/O.
//!
//! A transaction locks the table `events` before it allocates an ID, and keeps the lock until it ends. The holders of
//! that lock are the *writers*. A *sample* reads the ID sequence's value, and then lists them. Suppose that a sample
//! finds the value 100 and the writers A and B. Only A and B can still commit an ID up to 100. Once a later sample
//! lists neither of them, and the read that follows it has succeeded, the watermark advances to 100.
//!
//! One slow transaction would hold the watermark back indefinitely. After [`LONG_WRITER_AGE`], a writer therefore
//! becomes a *long writer*, for which the watermark no longer waits. When a read's snapshot shows that it has ended,
//! that read starts at the writer's *floor*, an ID below all of its events.
//!
//! For each read that takes a sample, the caller uses `add_sample`, `effective_low` and, if the read succeeds,
//! `advance`. The module documentation of `crate::reader` proves that this skips no event.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// The age at which a transaction that writes events counts as a long writer, for which the watermark no longer waits.
/// The watermark therefore normally lags by at most this long.
const LONG_WRITER_AGE: Duration = Duration::from_secs(2);

/// The maximum number of samples that wait for their writers to end. A sample is normally removed within
/// [`LONG_WRITER_AGE`]. Dropping the oldest is safe: the watermark then waits for a later sample.
const MAX_SAMPLES: usize = 4_096;

/// The low watermark of one route's reader, and the samples and writers from which it advances.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub(crate) struct Watermark {
    /// The low watermark.
    low: i64,
    /// Samples that wait for their writers to end, oldest first. The latest sample is always among them.
    samples: VecDeque<Sample>,
    /// The writers that are not yet known to have ended.
    writers: BTreeMap<Vxid, Writer>,
}

impl Watermark {
    /// Adds the sample for the next read. The caller must observe `sequence`, then `holders`, then the read's snapshot.
    pub(crate) fn add_sample(&mut self, sequence: i64, holders: Vec<LockHolder>, now: Instant) {
        for holder in &holders {
            let writer = self.writers.entry(holder.vxid.clone()).or_insert(Writer {
                first_seen: now,
                floor: self.low,
                xid: None,
                is_long: false,
            });
            writer.observe(holder.xid, now);
        }

        if self.samples.len() >= MAX_SAMPLES {
            self.samples.pop_front();
        }
        let vxids = holders.into_iter().map(|holder| holder.vxid).collect();
        self.samples.push_back(Sample { sequence, vxids });
    }

    /// Returns the ID above which a read in this snapshot must look for late commits. This is the watermark, unless
    /// long writers have ended; it is then the lowest of their `floor` values.
    pub(crate) fn effective_low(&self, snapshot: &Snapshot) -> i64 {
        self.ended_long_writers(snapshot).map(|writer| writer.floor).fold(self.low, i64::min)
    }

    pub(crate) fn has_ended_long_writer(&self, snapshot: &Snapshot) -> bool {
        self.ended_long_writers(snapshot).next().is_some()
    }

    fn ended_long_writers(&self, snapshot: &Snapshot) -> impl Iterator<Item = &Writer> {
        self.writers.values().filter(|writer| writer.is_long && writer.ended_in(snapshot))
    }

    /// Returns what the watermark would be if it also waited for long writers. No event can appear up to this ID.
    pub(crate) fn low_including_long_writers(&self) -> i64 {
        self.writers.values().map(|writer| writer.floor).fold(self.low, i64::min)
    }

    /// Advances the watermark after the read for the latest sample has succeeded in this snapshot.
    pub(crate) fn advance(&mut self, snapshot: &Snapshot) {
        let Some(latest) = self.samples.pop_back() else { return };
        self.forget_ended_writers(&latest, snapshot);

        // The watermark still waits for these writers, and for no others.
        let awaited: Vec<&Vxid> = latest.vxids.iter().filter(|vxid| !self.is_long_writer(vxid)).collect();
        self.finish_samples_without(&awaited);
        if awaited.is_empty() {
            self.low = self.low.max(latest.sequence);
        }

        // The latest sample is kept in any case, because `sampled_sequence` reads it.
        self.samples.push_back(latest);
    }

    fn forget_ended_writers(&mut self, latest: &Sample, snapshot: &Snapshot) {
        self.writers.retain(|vxid, writer| {
            let ended_before_sample = !latest.vxids.contains(vxid);
            // A long writer can commit between the sample and the snapshot, and this read has then started at its
            // floor. The sample still lists it, so once forgotten it is awaited again. That only delays the watermark.
            let ended_before_snapshot = writer.is_long && writer.ended_in(snapshot);

            let has_ended = ended_before_sample || ended_before_snapshot;
            !has_ended
        });
    }

    /// Removes the samples that list none of the `awaited` writers, and raises the watermark to their values.
    fn finish_samples_without(&mut self, awaited: &[&Vxid]) {
        for sample in &self.samples {
            if !sample.lists_any(awaited) {
                self.low = self.low.max(sample.sequence);
            }
        }

        self.samples.retain(|sample| sample.lists_any(awaited));
    }

    fn is_long_writer(&self, vxid: &str) -> bool {
        self.writers.get(vxid).is_some_and(|writer| writer.is_long)
    }

    pub(crate) fn long_writer_count(&self) -> usize {
        self.writers.values().filter(|writer| writer.is_long).count()
    }

    /// Returns the sequence value of the latest sample. Before the first sample, any ID may have been allocated, so
    /// this returns `i64::MAX`.
    pub(crate) fn sampled_sequence(&self) -> i64 {
        self.samples.back().map_or(i64::MAX, |sample| sample.sequence)
    }

    pub(crate) fn low(&self) -> i64 {
        self.low
    }
}

/// The sequence value, and the writers that were listed after it was read.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
struct Sample {
    sequence: i64,
    vxids: BTreeSet<Vxid>,
}

impl Sample {
    fn lists_any(&self, writers: &[&Vxid]) -> bool {
        writers.iter().any(|vxid| self.vxids.contains(*vxid))
    }
}

/// A virtual transaction ID, which every transaction has from its start. It is not reused while the server runs, and a
/// prepared transaction keeps it.
pub(crate) type Vxid = String;

/// A writer as the server lists it: a holder of `RowExclusiveLock` on `events`, with its transaction ID if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(crate) struct LockHolder {
    pub(crate) vxid: Vxid,
    pub(crate) xid: Option<u32>,
}

/// What is known about a writer from all samples that have listed it.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
struct Writer {
    first_seen: Instant,
    /// The watermark when a sample first listed this writer. All of its event IDs are higher.
    floor: i64,
    /// Its transaction ID, which PostgreSQL assigns only at the transaction's first write.
    xid: Option<u32>,
    /// The watermark no longer waits for this writer.
    is_long: bool,
}

impl Writer {
    /// Records that a sample lists this writer, with its transaction ID if it has one.
    fn observe(&mut self, xid: Option<u32>, now: Instant) {
        self.xid = self.xid.or(xid);

        // A snapshot cannot show the end of a writer without a transaction ID, so the watermark must wait for it.
        if self.xid.is_some() && now.saturating_duration_since(self.first_seen) >= LONG_WRITER_AGE {
            self.is_long = true;
        }
    }

    fn ended_in(&self, snapshot: &Snapshot) -> bool {
        self.xid.is_some_and(|xid| snapshot.has_ended(xid))
    }
}

/// A snapshot as returned by `pg_current_snapshot()`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(crate) struct Snapshot {
    /// Every lower transaction ID has ended.
    xmin: u64,
    /// No transaction ID from here upwards has ended.
    xmax: u64,
    /// The transaction IDs between the two that have not ended.
    in_progress: BTreeSet<u64>,
}

impl Snapshot {
    /// Parses the text form `xmin:xmax:xip,xip,…`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let xmin = parts.next()?.parse().ok()?;
        let xmax = parts.next()?.parse().ok()?;

        let mut in_progress = BTreeSet::new();
        for xid in parts.next()?.split(',').filter(|xid| !xid.is_empty()) {
            in_progress.insert(xid.parse().ok()?);
        }

        Some(Self { xmin, xmax, in_progress })
    }

    /// Whether a transaction had committed or aborted when the snapshot was taken.
    fn has_ended(&self, xid: u32) -> bool {
        let xid = self.widen(xid);
        xid < self.xmin || (xid < self.xmax && !self.in_progress.contains(&xid))
    }

    /// Converts a 32-bit transaction ID from the lock table into a 64-bit one, as the snapshot has them.
    ///
    /// The missing upper half, the *epoch*, counts wraparounds. This chooses the epoch that puts the ID nearest to
    /// `xmax`, because a running transaction is always within 2^31 IDs of it.
    fn widen(&self, xid: u32) -> u64 {
        const IDS_PER_EPOCH: u64 = 1 << 32;
        const HALF_EPOCH: u64 = 1 << 31;

        let in_same_epoch = (self.xmax & !(IDS_PER_EPOCH - 1)) | u64::from(xid);
        if in_same_epoch > self.xmax.saturating_add(HALF_EPOCH) {
            in_same_epoch.saturating_sub(IDS_PER_EPOCH)
        } else if in_same_epoch.saturating_add(HALF_EPOCH) < self.xmax {
            in_same_epoch.saturating_add(IDS_PER_EPOCH)
        } else {
            in_same_epoch
        }
    }
}

#[cfg(test)]
mod tests;
