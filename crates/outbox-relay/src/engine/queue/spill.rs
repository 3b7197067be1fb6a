//! What was dropped for want of room, so that it is read again. Pure.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use foldhash::HashMap;
use outbox_core::Unwanted;
use tokio::time::Instant;

use crate::Ordering;

/// Queued events per key, unless it has a larger [share](Spill::share). Enough to keep an aggregate busy between two
/// reads, and few enough for a thousand busy aggregates to fit.
pub(super) const EVENTS_PER_KEY: usize = 64;

/// Ordering keys that may be spilled at once; each costs about 100 bytes. At the limit the route stops reading new
/// events until some have gone out.
pub(super) const MAX_SPILLED_KEYS: usize = 1_000_000;

/// Keys read again by one statement: enough to fill a batch when each has one event.
const KEYS_PER_READ: usize = 1_000;

/// Keys of which new events are not even read: the store compares each row with them.
const MAX_HEAVY: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Dropped {
    range: Range,
    /// Dropped since the read under way began: it may not have seen these.
    fresh: Option<Range>,
    state: State,
    /// Events that were dropped, since it had to wait the last time.
    drops: usize,
    /// Reads of it that were made: so often it had room again.
    reads: u32,
    is_heavy: bool,
    /// Without an order: dropped while the range was about to be read, or was being read. It comes after the range, however
    /// many pages that has: an event that may go must not wait for those before it that may not.
    next: Option<Range>,
    /// When that may be read, if it must wait.
    next_from: Option<Instant>,
}

/// Ids from the first to the last, both included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range {
    first: i64,
    last: i64,
}

impl Range {
    fn with(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Its events in memory come first.
    Behind,
    /// Queued to be read again.
    Requested,
    /// Not before this time: its first event waits for a retry or a paused topic.
    Gated(Instant),
    /// A read is under way; after it the key is gated if a time is given.
    Reading(Option<Instant>),
}

/// The spilled keys with the first and last id that was dropped of each.
///
/// A key leaves only when a read of its whole range, begun after the last drop, left nothing dropped.
///
/// A key of which very many were dropped is *heavy*: forward reads pass its events over, so that those behind them come in
/// time. What they have passed counts as dropped. The range ends with an event that was there, never behind it: an
/// aggregate's next events may not be visible yet, and a read that stops between them would part them.
#[derive(Debug)]
pub(super) struct Spill {
    ordering: Ordering,
    /// Events of a batch. So many dropped ones make a key heavy.
    batch: usize,
    heavy: Vec<u64>,
    keys: HashMap<u64, Dropped>,
    requested: VecDeque<u64>,
    gates: BinaryHeap<Reverse<(Instant, u64)>>,
}

/// A read of spilled keys: `after < id <= through`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refill {
    pub(crate) keys: Vec<u64>,
    pub(crate) after: i64,
    pub(crate) through: i64,
    /// Events for which the keys have room.
    pub(crate) room: usize,
}

impl Spill {
    pub(super) fn new(ordering: Ordering, batch: usize) -> Self {
        let (keys, requested, gates) = (HashMap::default(), VecDeque::new(), BinaryHeap::new());
        Self { ordering, batch, heavy: Vec::new(), keys, requested, gates }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether this id of this key comes after something of the key that was dropped.
    pub(super) fn is_ahead_of(&self, key: u64, id: i64) -> bool {
        self.keys
            .get(&key)
            .is_some_and(|dropped| dropped.range.first < id || dropped.fresh.is_some_and(|fresh| fresh.first < id))
    }

    /// Whether something of this key was dropped after the read under way began.
    pub(super) fn dropped_meanwhile(&self, key: u64) -> bool {
        self.keys.get(&key).is_some_and(|dropped| dropped.fresh.is_some())
    }

    /// Whether this id of this key lies in a dropped range.
    pub(super) fn covers(&self, key: u64, id: i64) -> bool {
        let within = |range: Range| range.first <= id && id <= range.last;
        self.keys.get(&key).is_some_and(|dropped| {
            within(dropped.range) || dropped.fresh.is_some_and(within) || dropped.next.is_some_and(within)
        })
    }

    /// Notes that an event was dropped. The key waits behind its events in memory until it is called requested.
    pub(super) fn drop_event(&mut self, key: u64, id: i64) {
        let event = Range { first: id, last: id };
        let is_known = self.keys.contains_key(&key);
        let dropped = self.keys.entry(key).or_insert(Dropped {
            range: event,
            fresh: None,
            state: State::Behind,
            drops: 0,
            reads: 0,
            is_heavy: false,
            next: None,
            next_from: None,
        });
        dropped.drops += 1;
        if dropped.drops >= self.batch && !dropped.is_heavy && self.heavy.len() < MAX_HEAVY {
            dropped.is_heavy = true;
            self.heavy.push(key);
        }
        match dropped.state {
            State::Reading(_) => dropped.fresh = joined(dropped.fresh, Some(event)),
            State::Behind | State::Requested if is_known && self.ordering == Ordering::None => {
                dropped.next = joined(dropped.next, Some(event));
            }
            _ => dropped.range = dropped.range.with(event),
        }
    }

    /// Forgets everything.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.ordering, self.batch);
    }

    /// How many events of a spilled key may be in memory: a read that brings few costs nearly as much as one that brings
    /// many. So the keys that are far behind share a batch, if they are few. Each begins small, since it may be stuck.
    pub(super) fn share(&self, key: u64) -> usize {
        let reads = self.keys.get(&key).map_or(0, |dropped| dropped.reads);
        let fair = (self.batch / self.keys.len().max(1)).max(EVENTS_PER_KEY);
        EVENTS_PER_KEY.saturating_mul(1 << reads).min(fair)
    }

    /// What the next forward read need not return. No read of keys may be under way.
    pub(super) fn unwanted(&self) -> Unwanted {
        let firsts = self.heavy.iter().filter_map(|key| self.keys.get(key)).map(|dropped| dropped.range.first);
        Unwanted { above: firsts.max().unwrap_or(i64::MAX), keys: self.heavy.clone() }
    }

    /// A forward read has passed over this key up to and with this event.
    pub(super) fn passed_over(&mut self, key: u64, id: i64) {
        if let Some(dropped) = self.keys.get_mut(&key) {
            dropped.range.last = dropped.range.last.max(id);
        }
    }

    /// The key has room in memory: its dropped events may be read. No effect on a key that is gated or not spilled.
    pub(super) fn request(&mut self, key: u64) {
        if let Some(dropped) = self.keys.get_mut(&key)
            && dropped.state == State::Behind
        {
            dropped.state = State::Requested;
            self.requested.push_back(key);
        }
    }

    /// The key's first event may not go before `until`: read it again then. Of two times the earlier holds. That goes
    /// for a key that is requested for later events too: read again at once, its first event would be given up at once
    /// for want of room, and the same read would be made over and over.
    pub(super) fn gate(&mut self, key: u64, until: Instant) {
        let Some(dropped) = self.keys.get_mut(&key) else { return };
        (dropped.reads, dropped.drops) = (0, 0);
        match &mut dropped.state {
            State::Reading(gate) => *gate = earlier(*gate, Some(until)),
            State::Behind | State::Requested if dropped.next.is_some() => {
                dropped.next_from = earlier(dropped.next_from, Some(until));
            }
            State::Gated(earlier) if *earlier <= until => {}
            State::Behind | State::Requested | State::Gated(_) => {
                dropped.state = State::Gated(until);
                self.gates.push(Reverse((until, key)));
            }
        }
    }

    /// Opens the key's gate before its time.
    pub(super) fn open(&mut self, key: u64, now: Instant) {
        let Some(dropped) = self.keys.get_mut(&key) else { return };
        match &mut dropped.state {
            State::Gated(_) => {
                dropped.state = State::Requested;
                self.requested.push_back(key);
                return;
            }
            State::Reading(gate) => *gate = None,
            State::Behind | State::Requested => {}
        }
        if self.ordering == Ordering::None {
            dropped.next_from = Some(now);
        }
    }

    /// The key has to wait: should it be read, then for a few events.
    pub(super) fn stalled(&mut self, key: u64) {
        if let Some(dropped) = self.keys.get_mut(&key) {
            dropped.reads = 0;
        }
    }

    /// When the next gate opens.
    pub(super) fn next_gate(&self) -> Option<Instant> {
        self.gates.peek().map(|Reverse((until, _))| *until)
    }

    /// Opens the gates that are due.
    pub(super) fn open_gates(&mut self, now: Instant) {
        while let Some(Reverse((until, key))) = self.gates.peek().copied() {
            if until > now {
                break;
            }
            self.gates.pop();
            if let Some(dropped) = self.keys.get_mut(&key)
                && dropped.state == State::Gated(until)
            {
                dropped.state = State::Requested;
                self.requested.push_back(key);
            }
        }
    }

    /// Whether the key is spilled, and nothing but room keeps its events away.
    pub(super) fn is_coming(&self, key: u64) -> bool {
        self.keys.get(&key).is_some_and(|dropped| !matches!(dropped.state, State::Gated(_) | State::Reading(Some(_))))
    }

    /// Nothing of this key is to be read again.
    pub(super) fn forget(&mut self, key: u64) {
        if self.keys.remove(&key).is_some_and(|dropped| dropped.is_heavy) {
            self.heavy.retain(|heavy| *heavy != key);
        }
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// The next read: the keys that have waited longest, all in one statement.
    pub(super) fn begin(&mut self) -> Option<Refill> {
        let mut keys = Vec::new();
        let (mut first, mut last, mut room) = (i64::MAX, i64::MIN, 0_usize);
        while keys.len() < KEYS_PER_READ
            && let Some(key) = self.requested.pop_front()
        {
            let share = self.share(key);
            if let Some(dropped) = self.keys.get_mut(&key)
                && dropped.state == State::Requested
            {
                dropped.state = State::Reading(None);
                room = room.saturating_add(share);
                first = first.min(dropped.range.first);
                last = last.max(dropped.range.last);
                keys.push(key);
            }
        }
        // Ids are positive, so the subtraction can't overflow; saturating for what a table may hold anyway.
        (!keys.is_empty()).then(|| Refill { keys, after: first.saturating_sub(1), through: last, room })
    }

    /// The read has ended and covered every id up to `covered`; what was dropped since it began stays. An abandoned
    /// read covered nothing. Returns the keys that are still spilled.
    pub(super) fn end(&mut self, refill: &Refill, covered: i64) -> Vec<u64> {
        let mut left = Vec::new();
        for &key in &refill.keys {
            let Some(dropped) = self.keys.get_mut(&key) else { continue };
            let Range { first, last } = dropped.range;
            dropped.reads += u32::from(covered >= first && dropped.reads < 16);
            let uncovered = (last > covered).then(|| Range { first: first.max(covered.saturating_add(1)), last });
            let gate = if let State::Reading(gate) = dropped.state { gate } else { None };
            (dropped.next, dropped.next_from) =
                (joined(dropped.next, dropped.fresh.take()), earlier(dropped.next_from, gate));
            let rest = uncovered.filter(|_| self.ordering == Ordering::None);
            let Some(range) = rest.or_else(|| joined(uncovered, dropped.next.take())) else {
                self.forget(key);
                continue;
            };
            (dropped.range, dropped.state) = (range, State::Behind);
            if rest.is_none()
                && let Some(from) = dropped.next_from.take()
            {
                self.gates.push(Reverse((from, key)));
                dropped.state = State::Gated(from);
            }
            left.push(key);
        }
        left
    }
}

fn joined(one: Option<Range>, other: Option<Range>) -> Option<Range> {
    one.into_iter().chain(other).reduce(Range::with)
}

fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    one.into_iter().chain(other).min()
}

#[cfg(test)]
mod tests;
