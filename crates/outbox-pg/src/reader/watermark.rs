//! `low`: the id below which no unseen event can appear. Pure; proved by locks.
//!
//! A *note* is the sequence's value and, after it, the list of who holds RowExclusiveLock on `events`. Ids up to the
//! value belong to the listed holders or are visible to every later snapshot. When a list, the note's own or a later one,
//! has none of its holders and a read was made after that list, `low` moves to the note's value.
//!
//! A holder that stays for long is kept aside with the `low` at which it was first seen, so that it does not hold
//! everything back. A read whose snapshot sees it finished looks back to that `low` once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// A holder older than this is kept aside. Shorter ones are waited for: `low` then trails by their length at most.
const LONG_WRITER_AGE: Duration = Duration::from_secs(2);

/// Notes kept. One is made with each read and goes when its holders are gone, within [`LONG`] as a rule. Dropping the
/// oldest is safe: `low` then waits for a later one.
const MAX_SAMPLES: usize = 4_096;

/// A virtual transaction: never reused while the server runs, and kept by a prepared transaction.
pub(crate) type Vxid = String;

/// Who holds the lock, with the transaction id if it has one yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(crate) struct LockHolder {
    pub(crate) vxid: Vxid,
    pub(crate) xid: Option<u32>,
}

/// A snapshot as `pg_current_snapshot()` tells it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(crate) struct Snapshot {
    xmin: u64,
    xmax: u64,
    in_progress: BTreeSet<u64>,
}

impl Snapshot {
    /// Reads `xmin:xmax:xip,xip,…`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let xmin = parts.next()?.parse().ok()?;
        let xmax = parts.next()?.parse().ok()?;
        let list = parts.next()?.split(',').filter(|xid| !xid.is_empty());
        let in_progress = list.map(|xid| xid.parse().ok()).collect::<Option<_>>()?;
        Some(Self { xmin, xmax, in_progress })
    }

    /// Whether a transaction had ended when the snapshot was taken. `xid` is the short form of the lock table: its
    /// epoch is that which puts it nearest to the snapshot, as transactions in progress always are.
    fn has_ended(&self, xid: u32) -> bool {
        const EPOCH: u64 = 1 << 32;
        const HALF: u64 = 1 << 31;
        let mut full = (self.xmax & !(EPOCH - 1)) | u64::from(xid);
        if full > self.xmax.saturating_add(HALF) {
            full = full.saturating_sub(EPOCH);
        } else if full.saturating_add(HALF) < self.xmax {
            full = full.saturating_add(EPOCH);
        }
        full < self.xmin || (full < self.xmax && !self.in_progress.contains(&full))
    }
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
struct Writer {
    first_seen: Instant,
    /// `low` when it was first listed: its ids are above.
    floor: i64,
    xid: Option<u32>,
    is_long: bool,
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
struct Sample {
    sequence: i64,
    holders: BTreeSet<Vxid>,
}

/// The notes of one lane.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, PartialEq, Eq, Hash))]
pub(crate) struct Watermark {
    low: i64,
    /// The last one belongs to the read that is being made.
    samples: VecDeque<Sample>,
    writers: BTreeMap<Vxid, Writer>,
}

impl Watermark {
    /// Takes down a note: made before the read's snapshot, the value before the list.
    pub(crate) fn add_sample(&mut self, sequence: i64, holders: Vec<LockHolder>, now: Instant) {
        for holder in &holders {
            let writer = self.writers.entry(holder.vxid.clone()).or_insert(Writer {
                first_seen: now,
                floor: self.low,
                xid: None,
                is_long: false,
            });
            writer.xid = writer.xid.or(holder.xid);
            // One without a transaction id can't be recognised as finished in a snapshot: it holds `low` back.
            writer.is_long = writer.is_long
                || (writer.xid.is_some() && now.saturating_duration_since(writer.first_seen) >= LONG_WRITER_AGE);
        }
        if self.samples.len() >= MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { sequence, holders: holders.into_iter().map(|holder| holder.vxid).collect() });
    }

    /// Where a read in this snapshot must begin to see every event that it may not have seen: above this id.
    pub(crate) fn look_back_start(&self, snapshot: &Snapshot) -> i64 {
        let ended = self.writers.values().filter(|writer| writer.is_long && writer.ended_in(snapshot));
        ended.map(|writer| writer.floor).fold(self.low, i64::min)
    }

    /// Below and at this id every visible event has been returned and no other can appear, kept-aside writers
    /// included: what a sweep may check.
    pub(crate) fn final_through(&self) -> i64 {
        self.writers.values().map(|writer| writer.floor).fold(self.low, i64::min)
    }

    /// The read that the last note was made for has been made, in this snapshot.
    pub(crate) fn advance(&mut self, snapshot: &Snapshot) {
        let Some(current) = self.samples.pop_back() else { return };
        self.writers
            .retain(|vxid, writer| current.holders.contains(vxid) && !(writer.is_long && writer.ended_in(snapshot)));
        let writers = &self.writers;
        let holds_back = |vxid: &Vxid| {
            let is_long = writers.get(vxid).is_some_and(|writer| writer.is_long);
            !is_long && current.holders.contains(vxid)
        };
        let mut low = self.low;
        let mut is_held = |sample: &Sample| {
            let held = sample.holders.iter().any(holds_back);
            if !held {
                low = low.max(sample.sequence);
            }
            held
        };
        self.samples.retain(&mut is_held);
        // Held by nobody, it moves `low` at once, but stays as the last one.
        is_held(&current);
        self.low = low;
        self.samples.push_back(current);
    }

    /// How many writers are kept aside.
    pub(crate) fn long_writers(&self) -> usize {
        self.writers.values().filter(|writer| writer.is_long).count()
    }

    /// The sequence's value in the last note; before the first one everything is still to come.
    pub(crate) fn sampled_sequence(&self) -> i64 {
        self.samples.back().map_or(i64::MAX, |sample| sample.sequence)
    }

    pub(crate) fn low(&self) -> i64 {
        self.low
    }
}

impl Writer {
    fn ended_in(&self, snapshot: &Snapshot) -> bool {
        self.xid.is_some_and(|xid| snapshot.has_ended(xid))
    }
}

#[cfg(test)]
mod tests;
