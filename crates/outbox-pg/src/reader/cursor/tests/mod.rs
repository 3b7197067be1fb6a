//! Randomized model test of [`Cursor`] with concurrent producers. It checks that no event is lost or duplicated and
//! that each aggregate stays in order. Deliberately broken variants show that the model detects each kind of defect.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use outbox_fixtures::tier::workload;

use super::*;
use crate::reader::page::PageEnd;
use server::{Random, Server, Transaction};

mod exhaustive;
mod rebalance;
mod server;

/// The behaviour of the modelled relay: correct, or with one defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    /// Behaves like [`PgLane`](crate::reader::lane::PgLane).
    Correct,
    /// Reads above the cursor only.
    NoLookBack,
    /// Samples the lock holders before the sequence.
    HoldersFirst,
    /// Uses a snapshot's running transactions instead of the lock holders.
    HoldersFromSnapshot,
    /// Does not look for the events of a long-running writer when that writer ends.
    IgnoresLongWriters,
    /// Takes the snapshot before the sample.
    SnapshotFirst,
    /// Does not move the cursor back after a full page.
    KeepsCursorOnFullPage,
    /// Forgets IDs as soon as they are settled, instead of at the start of the next read.
    ForgetsOnSettle,
    /// Treats the end of a filtered read's range as the end of the table.
    RangeLimitAsEndOfTable,
    /// Does not move the cursor back when a read's ID range ends below the cursor.
    KeepsCursorOnPartialLookBack,
    /// Moves the watermark to the sequence value that a quick read saw.
    QuickReadMovesWatermark,
    /// Uses the rows of a quick read although a long writer has ended in its snapshot.
    QuickReadIgnoresLongWriters,
    /// Does not rewind the cursor after gaining buckets.
    GainsWithoutRewind,
    /// Releases a bucket while its events are in flight.
    ReleasesUndrained,
    /// Accepts rows that were read under an earlier fencing token.
    AcceptsStaleRows,
    /// Does not forget the IDs of a released bucket.
    KeepsReleasedIds,
    /// Keeps its list of spilled aggregates after gaining buckets, although the rewound cursor rereads their events.
    KeepsSpillsOnGain,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Violations {
    lost: usize,
    duplicated: usize,
    reordered: usize,
    found_by_sweep: usize,
}

/// The progress of the current read.
#[derive(Debug)]
enum Phase {
    Idle,
    SequenceRead(i64),
    Sampled,
    Snapshot(Snapshot, BTreeMap<i64, u64>),
    Quick(QuickBounds),
    Keys { table: BTreeMap<i64, u64>, after: i64 },
}

struct Schedule {
    random: Random,
    variant: Variant,
    server: Server,
    producers: Vec<Option<Transaction>>,
    transactions_left: u64,
    aggregates: u64,
    cursor: Cursor,
    phase: Phase,
    limit: usize,
    /// The maximum number of IDs that a filtered read scans, or `None` if the route has no filter.
    range: Option<i64>,
    /// The number of routes. An aggregate belongs to the route under test if it is a multiple of this number.
    routes: u64,
    /// Disables rebalancing, which resets the cursor to zero and could thereby hide events that reads have missed.
    single_relay: bool,
    /// The route's aggregates that the other relay currently owns. Each aggregate is its own bucket.
    released: BTreeSet<u64>,
    /// Aggregates that will be released once none of their events is in flight.
    draining: BTreeSet<u64>,
    /// The fencing token of each aggregate, incremented whenever this relay regains it.
    tokens: BTreeMap<u64, u64>,
    /// The buckets that the lane reads, which are updated only between reads.
    lane_buckets: BTreeSet<u64>,
    gained: bool,
    /// The fencing tokens at the start of the current read.
    read_tokens: BTreeMap<u64, u64>,
    /// IDs that the other relay has delivered but not yet settled.
    other_unsettled: Vec<i64>,
    now: Instant,
    early_holders: Option<Vec<LockHolder>>,
    early_snapshot: Option<(Snapshot, BTreeMap<i64, u64>)>,
    forget: Vec<i64>,
    dropped: Vec<i64>,
    /// The first and last dropped ID of each spilled aggregate.
    spilled: BTreeMap<u64, (i64, i64)>,
    reread_from: Option<i64>,
    delivered: Vec<(i64, u64)>,
    returned: usize,
    unsettled: Vec<i64>,
    spills: bool,
    violations: Violations,
}

impl Schedule {
    fn new(seed: u64, variant: Variant, start: Instant) -> Self {
        let mut random = Random(seed);
        let producers = (0..random.pick(&[2, 3, 4])).map(|_| None).collect();
        // Some schedules cross a transaction ID wraparound.
        let first_xid = random.pick(&[800, (1 << 32) - 6, (3 << 32) - 3]);
        let range = random.pick(&[None, Some(1), Some(2), Some(5), Some(50)]);
        let routes = if range.is_some() { random.pick(&[1, 2, 2, 3]) } else { 1 };
        Self {
            variant,
            server: Server::new(first_xid),
            producers,
            transactions_left: 6 + random.below(9),
            aggregates: random.pick(&[1, 2, 3]),
            cursor: Cursor::default(),
            phase: Phase::Idle,
            limit: random.pick(&[1, 2, 5, 100]),
            range,
            routes,
            single_relay: random.one_in(2),
            released: BTreeSet::new(),
            draining: BTreeSet::new(),
            tokens: BTreeMap::new(),
            lane_buckets: BTreeSet::new(),
            gained: false,
            read_tokens: BTreeMap::new(),
            other_unsettled: Vec::new(),
            now: start,
            early_holders: None,
            early_snapshot: None,
            returned: 0,
            forget: Vec::new(),
            dropped: Vec::new(),
            spilled: BTreeMap::new(),
            reread_from: None,
            delivered: Vec::new(),
            unsettled: Vec::new(),
            spills: random.one_in(2),
            random,
            violations: Violations::default(),
        }
    }

    fn run(mut self) -> Violations {
        for _ in 0..60 + self.random.below(140) {
            match self.random.below(20) {
                0..=10 => self.produce(),
                11..=15 => self.relay(),
                16 => self.change_owner(),
                17 => self.sweep(),
                _ => self.settle(),
            }
            let milliseconds = self.random.pick(&[1, 20, 20, 700]);
            self.now += Duration::from_millis(milliseconds);
        }
        self.transactions_left = 0;
        while self.producers.iter().any(Option::is_some) {
            self.produce();
        }
        // Drain the outbox. An event that is still unread after many idle steps counts as lost.
        self.spills = false;
        let draining = self.draining.clone();
        let stays = |id: &i64| self.server.table.get(id).is_none_or(|aggregate| !draining.contains(aggregate));
        let (unsettled, settled) = std::mem::take(&mut self.unsettled).into_iter().partition(stays);
        self.unsettled = unsettled;
        self.settled(settled);
        self.release_drained();
        if self.random.one_in(2) {
            self.other_relay_settles(true);
            for aggregate in std::mem::take(&mut self.released) {
                self.gain(aggregate);
            }
        }
        let mut quiet = 0;
        // Allow enough idle steps to scan every ID: a read takes four steps, and may advance by only one ID.
        let enough = if self.range.is_some() { 40 + 8 * self.server.sequence } else { 40 };
        while quiet < enough || !self.spilled.is_empty() {
            let before = (self.returned, self.delivered.len(), self.other_unsettled.len());
            self.relay();
            self.other_relay();
            let now = (self.returned, self.delivered.len(), self.other_unsettled.len());
            quiet = if now == before && self.other_unsettled.is_empty() { quiet + 1 } else { 0 };
        }
        self.sweep();
        self.check_deliveries()
    }

    fn check_deliveries(mut self) -> Violations {
        let ids: HashSet<i64> = self.delivered.iter().map(|(id, _)| *id).collect();
        self.violations.duplicated = self.delivered.len() - ids.len();
        let ours = self.server.committed.iter().filter(|(_, aggregate)| self.matches_route(**aggregate));
        self.violations.lost = ours.filter(|(id, _)| !ids.contains(id)).count();
        let (mut seen, mut last) = (HashSet::new(), BTreeMap::new());
        for (id, aggregate) in self.delivered.iter().filter(|(id, _)| seen.insert(*id)) {
            let last = last.entry(*aggregate).or_insert(0);
            self.violations.reordered += usize::from(*last > *id);
            *last = (*last).max(*id);
        }
        assert!(ids.iter().all(|id| self.server.committed.contains_key(id)), "an uncommitted event was delivered");
        self.violations
    }

    fn produce(&mut self) {
        let slot = usize::try_from(self.random.below(self.producers.len() as u64)).unwrap();
        match self.producers[slot].take() {
            Some(transaction) => self.producers[slot] = self.server.step(transaction),
            None if self.transactions_left > 0 => {
                self.transactions_left -= 1;
                self.producers[slot] = Some(self.server.begin_random(&mut self.random, self.aggregates));
            }
            None => {}
        }
    }

    /// Settles a random subset of the delivered events.
    fn settle(&mut self) {
        let unsettled = std::mem::take(&mut self.unsettled);
        let (settled, unsettled) = unsettled.into_iter().partition(|_| self.random.below(5) < 2);
        self.unsettled = unsettled;
        self.settled(settled);
        // The other routes settle their events at the same rate.
        let other_route: Vec<i64> = self
            .server
            .table
            .iter()
            .filter(|(_, aggregate)| !self.matches_route(**aggregate))
            .map(|(id, _)| *id)
            .collect();
        for id in other_route {
            if self.random.below(5) < 2 {
                self.server.table.remove(&id);
            }
        }
        self.release_drained();
        self.other_relay();
    }

    fn settled(&mut self, ids: Vec<i64>) {
        for id in ids {
            self.server.table.remove(&id);
            match self.variant {
                Variant::ForgetsOnSettle => self.cursor.forget(&[id]),
                _ => self.forget.push(id),
            }
        }
    }

    /// Runs one step of a read. Producers and deletions can run between any two steps.
    fn relay(&mut self) {
        if matches!(self.phase, Phase::Idle) {
            self.update_lane_buckets();
            let (forget, dropped) = (std::mem::take(&mut self.forget), std::mem::take(&mut self.dropped));
            self.cursor.forget(&forget);
            self.cursor.mark_spilled(&dropped);
            self.early_holders = (self.variant == Variant::HoldersFirst).then(|| self.server.lock_holders());
            self.early_snapshot = (self.variant == Variant::SnapshotFirst).then(|| self.server.view());
        } else if self.random.one_in(25) {
            self.phase = Phase::Idle; // The read is cancelled.
            return;
        }
        self.phase = match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Idle => match self.reread_from.filter(|_| self.random.one_in(2)) {
                Some(after) => Phase::Keys { table: self.server.table.clone(), after },
                None => match self.cursor.quick_bounds().filter(|_| !self.random.one_in(3)) {
                    Some(bounds) => Phase::Quick(bounds),
                    None => Phase::SequenceRead(self.server.sequence),
                },
            },
            Phase::Quick(bounds) => self.read_quickly(bounds),
            Phase::SequenceRead(mut sequence) => {
                if self.variant == Variant::HoldersFirst {
                    sequence = self.server.sequence;
                }
                let from_snapshot = self.variant == Variant::HoldersFromSnapshot;
                let lock_holders = if from_snapshot { self.server.in_progress() } else { self.server.lock_holders() };
                let holders = self.early_holders.take().unwrap_or(lock_holders);
                self.cursor.add_sample(sequence, holders, self.now);
                Phase::Sampled
            }
            Phase::Sampled => {
                let (snapshot, table) = self.early_snapshot.take().unwrap_or_else(|| self.server.view());
                Phase::Snapshot(snapshot, table)
            }
            Phase::Snapshot(snapshot, table) => {
                self.forward(&snapshot, &table);
                Phase::Idle
            }
            Phase::Keys { table, after } => {
                self.keys(&table, after);
                Phase::Idle
            }
        };
    }

    fn read_quickly(&mut self, QuickBounds { after, excluded, needs_snapshot, .. }: QuickBounds) -> Phase {
        let ((snapshot, table), lane_buckets) = (self.server.view(), self.lane_buckets.clone());
        let bounds = Bounds { after, excluded, through: i64::MAX, look_back_only: false };
        let (ids, end) = self.page(&table, &bounds, |_, aggregate| lane_buckets.contains(&aggregate));
        let checks_writers = needs_snapshot && self.variant != Variant::QuickReadIgnoresLongWriters;
        if end == PageEnd::Full || checks_writers && self.cursor.must_discard_quick_read(&snapshot) {
            return Phase::SequenceRead(self.server.sequence);
        }
        self.cursor.advance_after_quick_read(&ids);
        if self.variant == Variant::QuickReadMovesWatermark {
            self.cursor.add_sample(self.server.sequence, Vec::new(), self.now);
            self.cursor.watermark.advance(&snapshot);
        }
        self.admit(ids, &table);
        Phase::Idle
    }

    fn page(
        &mut self,
        table: &BTreeMap<i64, u64>,
        bounds: &Bounds,
        take: impl Fn(i64, u64) -> bool,
    ) -> (Vec<i64>, PageEnd) {
        let rows = table.range(bounds.after.saturating_add(1)..=bounds.through.max(bounds.after.saturating_add(1)));
        let rows = rows.filter(|(id, _)| **id <= bounds.through);
        let rows = rows.filter(|(id, aggregate)| !bounds.excluded.contains(id) && take(**id, **aggregate));
        let ids: Vec<i64> = rows.map(|(id, _)| *id).take(self.limit).collect();
        let end = if ids.len() >= self.limit { PageEnd::Full } else { PageEnd::NoMoreRows };
        self.returned += ids.len();
        (ids, end)
    }

    fn forward(&mut self, snapshot: &Snapshot, table: &BTreeMap<i64, u64>) {
        // A relay that owns only some buckets uses filtered reads.
        let owns_all =
            (0..self.aggregates).filter(|aggregate| self.matches_route(*aggregate)).count() == self.lane_buckets.len();
        let range = self.range.or((!owns_all).then_some(5));
        let mut bounds = self.cursor.sampled_bounds(snapshot, range);
        bounds.after = match self.variant {
            Variant::NoLookBack => self.cursor.position(),
            Variant::IgnoresLongWriters => bounds.after.max(self.cursor.watermark().get().min(self.cursor.position())),
            _ => bounds.after,
        };
        let lane_buckets = self.lane_buckets.clone();
        let (ids, page_end) = self.page(table, &bounds, |_, aggregate| lane_buckets.contains(&aggregate));
        let end = match page_end {
            PageEnd::Full => ReadEnd::PageLimit,
            PageEnd::NoMoreRows => bounds.end_if_exhausted(),
        };
        let reported = match (self.variant, end) {
            (Variant::KeepsCursorOnFullPage, ReadEnd::PageLimit) => ReadEnd::EndOfLookBack,
            (Variant::RangeLimitAsEndOfTable, ReadEnd::RangeLimit(_)) => ReadEnd::EndOfTable,
            (Variant::KeepsCursorOnPartialLookBack, ReadEnd::RangeLimit(through)) => {
                ReadEnd::RangeLimit(through.max(self.cursor.position()))
            }
            (_, end) => end,
        };
        self.cursor.advance_after_sampled_read(snapshot, &ids, reported);
        self.admit(ids, table);
    }

    fn admit(&mut self, ids: Vec<i64>, table: &BTreeMap<i64, u64>) {
        for id in ids {
            let aggregate = table[&id];
            if !self.is_current(aggregate) {
                self.discard_row(id);
                continue;
            }
            let no_room = self.spills && self.random.one_in(6);
            if no_room || self.spilled.contains_key(&aggregate) {
                self.dropped.push(id);
                let (first, last) = self.spilled.entry(aggregate).or_insert((id, id));
                (*first, *last) = ((*first).min(id), (*last).max(id));
            } else {
                self.deliver(id, aggregate);
            }
        }
        if !self.spilled.is_empty() {
            self.reread_from = self.spilled.values().map(|(first, _)| first - 1).min();
        }
    }

    fn keys(&mut self, table: &BTreeMap<i64, u64>, after: i64) {
        let through = self.spilled.values().map(|(_, last)| *last).max().unwrap_or(0);
        let (bounds, lane_buckets) = (self.cursor.refill_bounds(after), self.lane_buckets.clone());
        let spilled: BTreeSet<u64> = self.spilled.keys().copied().collect();
        let (ids, end) = self.page(table, &bounds, |id, aggregate| {
            id <= through && spilled.contains(&aggregate) && lane_buckets.contains(&aggregate)
        });
        self.cursor.mark_in_memory(&ids);
        for id in &ids {
            match self.is_current(table[id]) {
                true => self.deliver(*id, table[id]),
                false => self.discard_row(*id),
            }
        }
        match end {
            PageEnd::Full => self.reread_from = ids.last().copied(),
            PageEnd::NoMoreRows => {
                self.spilled.clear();
                self.reread_from = None;
            }
        }
    }

    fn deliver(&mut self, id: i64, aggregate: u64) {
        self.delivered.push((id, aggregate));
        self.unsettled.push(id);
    }
}

/// Returns the number of schedules with each kind of violation, and the first failing seed.
fn count(variant: Variant, schedules: u64) -> (Violations, Option<u64>) {
    let (start, mut total, mut first) = (Instant::now(), Violations::default(), None);
    for seed in 0..schedules {
        let violations = Schedule::new(seed, variant, start).run();
        total.lost += violations.lost.min(1);
        total.duplicated += violations.duplicated.min(1);
        total.reordered += violations.reordered.min(1);
        total.found_by_sweep += violations.found_by_sweep.min(1);
        if violations != Violations::default() {
            first = first.or(Some(seed));
        }
    }
    println!("{variant:?}: {schedules} schedules, {total:?}, first failing seed {first:?}");
    (total, first)
}

#[test]
fn random_schedules_deliver_each_event_once_and_in_order() {
    let schedules = workload(200, 5_000, 60_000);
    assert_eq!(count(Variant::Correct, schedules), (Violations::default(), None));
}

#[test]
fn random_schedules_detect_each_injected_reader_defect() {
    let start = Instant::now();
    let runs = |variant: Variant| (0..2_000).map(move |seed| Schedule::new(seed, variant, start).run());
    assert!(runs(Variant::NoLookBack).any(|violations| violations.lost > 0));
    assert!(runs(Variant::HoldersFirst).any(|violations| violations.lost > 0));
    assert!(runs(Variant::HoldersFromSnapshot).any(|violations| violations.lost > 0));
    assert!(runs(Variant::IgnoresLongWriters).any(|violations| violations.lost > 0));
    assert!(runs(Variant::SnapshotFirst).any(|violations| violations.lost > 0));
    assert!(runs(Variant::KeepsCursorOnFullPage).any(|violations| violations.lost > 0));
    assert!(runs(Variant::ForgetsOnSettle).any(|violations| violations.duplicated > 0));
    assert!(runs(Variant::RangeLimitAsEndOfTable).any(|violations| violations.lost > 0));
    assert!(runs(Variant::KeepsCursorOnPartialLookBack).any(|violations| violations.lost > 0));
    assert!(runs(Variant::QuickReadMovesWatermark).any(|violations| violations.lost > 0));
    assert!(runs(Variant::QuickReadIgnoresLongWriters).any(|violations| violations.reordered > 0));
    assert!(runs(Variant::GainsWithoutRewind).any(|violations| violations.lost > 0));
    assert!(runs(Variant::ReleasesUndrained).any(|violations| violations.duplicated > 0));
    assert!(runs(Variant::AcceptsStaleRows).any(|violations| violations.duplicated > 0));
    assert!(runs(Variant::KeepsReleasedIds).any(|violations| violations.lost > 0));
}

/// Random schedules rarely release and regain a bucket during one refill, so these start in that state.
#[test]
fn spilled_events_must_be_forgotten_when_a_bucket_is_regained_during_their_refill() {
    let reordered = |variant| {
        let run = |seed| {
            let new = Schedule::new(seed, variant, Instant::now());
            let mut schedule = Schedule { single_relay: false, routes: 1, aggregates: 1, limit: 1, ..new };
            while schedule.transactions_left > 0 || schedule.producers.iter().any(Option::is_some) {
                schedule.produce();
            }
            let table = schedule.server.table.clone();
            schedule.update_lane_buckets();
            schedule.spilled.insert(0, (1, schedule.server.sequence));
            schedule.change_owner();
            schedule.keys(&table, 0);
            schedule.change_owner();
            schedule.run().reordered
        };
        (0..200).map(run).sum::<usize>()
    };
    assert_eq!(reordered(Variant::Correct), 0);
    assert!(reordered(Variant::KeepsSpillsOnGain) > 0);
}
