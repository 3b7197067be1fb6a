//! Random schedules of producers and one relay, run through the lane's own memory: nothing lost, nothing twice, the
//! order of each aggregate kept. The broken variants show that the model sees what each part of the design is for.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use super::*;
use server::{Random, Server, Transaction};

mod exhaustive;
mod rebalance;
mod server;

/// How the relay of a schedule works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    /// As [`PgLane`](crate::reader::lane::PgLane) does.
    Correct,
    /// Reads above the cursor only.
    NoLookBack,
    /// Looks at the lock's holders before the sequence.
    HoldersFirst,
    /// Takes those for holders that the server's snapshot calls in progress, not those that hold the lock.
    HoldersFromSnapshot,
    /// Keeps long writers aside and never comes back for them.
    IgnoresLongWriters,
    /// Takes its snapshot before it makes the note.
    SnapshotFirst,
    /// Keeps the cursor where it was when a page was full.
    KeepsCursorOnFullPage,
    /// Forgets events when they are settled, not with the next request.
    ForgetsOnSettle,
    /// Takes the end of a filtered read's reach for the end of the table.
    RangeLimitAsEndOfTable,
    /// Leaves the cursor where it was when a look-back was made in parts.
    KeepsCursorOnPartialLookBack,
    /// Spares a read when no id was handed out since one that found nothing, though writers are open.
    SkipsWithOpenWriters,
    /// Gains buckets and goes on reading from where it is.
    GainsWithoutRewind,
    /// Gives a bucket back while its events are at the broker.
    ReleasesUndrained,
    /// Takes in rows that were read in an earlier ownership of their bucket.
    AcceptsStaleRows,
    /// Keeps to the memory of what it had of a bucket that it gave back.
    KeepsReleasedIds,
    /// Goes on with reads of spilled keys that it began before it gained buckets.
    KeepsSpillsOnGain,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Violations {
    lost: usize,
    duplicated: usize,
    reordered: usize,
    found_by_sweep: usize,
}

/// What the relay is in the middle of.
#[derive(Debug)]
enum Phase {
    Idle,
    SequenceRead(i64),
    Sampled,
    Snapshot(Snapshot, BTreeMap<i64, u64>),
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
    /// Of a filtered read; `None` without a filter.
    range: Option<i64>,
    /// Every so many-th aggregate is ours, the others are another route's.
    routes: u64,
    /// No other relay shares the route: going back to zero would hide what goes wrong without it.
    single_relay: bool,
    /// Of our aggregates those that another relay owns for the time being; each is a bucket of its own.
    released: BTreeSet<u64>,
    /// Being given back, until none of their events is at the broker.
    draining: BTreeSet<u64>,
    /// How often each was given back: the token.
    tokens: BTreeMap<u64, u64>,
    /// What the lane keeps to, and the tokens when it last turned.
    lane_buckets: BTreeSet<u64>,
    gained: bool,
    /// Tokens when the read under way began.
    read_tokens: BTreeMap<u64, u64>,
    /// Read by the other relay and not settled yet.
    other_unsettled: Vec<i64>,
    now: Instant,
    early_holders: Option<Vec<LockHolder>>,
    early_snapshot: Option<(Snapshot, BTreeMap<i64, u64>)>,
    forget: Vec<i64>,
    dropped: Vec<i64>,
    /// Aggregates of which events were dropped, with the first and the last.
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
        // Some cross the end of an epoch of transaction ids.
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
        // What is not read once nothing new has come for so long never will be.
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
        // A read is four steps, and one with the least reach passes one id.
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
        assert!(ids.iter().all(|id| self.server.committed.contains_key(id)), "invented");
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

    /// The broker has confirmed some, and their DELETE commits.
    fn settle(&mut self) {
        let unsettled = std::mem::take(&mut self.unsettled);
        let (settled, unsettled) = unsettled.into_iter().partition(|_| self.random.below(5) < 2);
        self.unsettled = unsettled;
        self.settled(settled);
        // The other route is as quick or as slow.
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
                Variant::ForgetsOnSettle => self.cursor.update_known(&[id], &[]),
                _ => self.forget.push(id),
            }
        }
    }

    /// One step of the relay: producers and settles go on between any two of them.
    fn relay(&mut self) {
        if matches!(self.phase, Phase::Idle) {
            self.update_lane_buckets();
            let (forget, dropped) = (std::mem::take(&mut self.forget), std::mem::take(&mut self.dropped));
            self.cursor.update_known(&forget, &dropped);
            self.early_holders = (self.variant == Variant::HoldersFirst).then(|| self.server.lock_holders());
            self.early_snapshot = (self.variant == Variant::SnapshotFirst).then(|| self.server.view());
        } else if self.random.one_in(25) {
            self.phase = Phase::Idle; // the read is dropped
            return;
        }
        self.phase = match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Idle => match self.reread_from.filter(|_| self.random.one_in(2)) {
                Some(after) => Phase::Keys { table: self.server.table.clone(), after },
                // A look at the sequence tells that there is nothing to read.
                None if self.skips_read() => Phase::Idle,
                None => Phase::SequenceRead(self.server.sequence),
            },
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

    fn skips_read(&self) -> bool {
        let ignores_writers = self.variant == Variant::SkipsWithOpenWriters && self.cursor.skips_left > 0;
        let sequence = self.server.sequence;
        self.cursor.can_skip_read(sequence) || ignores_writers && self.cursor.watermark.sampled_sequence() == sequence
    }

    fn page(
        &mut self,
        table: &BTreeMap<i64, u64>,
        bounds: &Bounds,
        take: impl Fn(i64, u64) -> bool,
    ) -> (Vec<i64>, ReadEnd) {
        let rows = table.range(bounds.after.saturating_add(1)..=bounds.through.max(bounds.after.saturating_add(1)));
        let rows = rows.filter(|(id, _)| **id <= bounds.through);
        let rows = rows.filter(|(id, aggregate)| !bounds.excluded.contains(id) && take(**id, **aggregate));
        let ids: Vec<i64> = rows.map(|(id, _)| *id).take(self.limit).collect();
        let end = if ids.len() >= self.limit { ReadEnd::PageLimit } else { ReadEnd::NoMoreRows };
        self.returned += ids.len();
        (ids, end)
    }

    fn forward(&mut self, snapshot: &Snapshot, table: &BTreeMap<i64, u64>) {
        // Who does not own all looks at rows that are not its own, like a route with a filter.
        let owns_all =
            (0..self.aggregates).filter(|aggregate| self.matches_route(*aggregate)).count() == self.lane_buckets.len();
        let range = self.range.or((!owns_all).then_some(5));
        let mut bounds = self.cursor.forward_bounds(snapshot, range);
        bounds.after = match self.variant {
            Variant::NoLookBack => self.cursor.position(),
            Variant::IgnoresLongWriters => bounds.after.max(self.cursor.watermark().low().min(self.cursor.position())),
            _ => bounds.after,
        };
        let lane_buckets = self.lane_buckets.clone();
        let (ids, mut end) = self.page(table, &bounds, |_, aggregate| lane_buckets.contains(&aggregate));
        if range.is_some() && end == ReadEnd::NoMoreRows {
            end = self.cursor.classify_end(&bounds);
        }
        let reported = match (self.variant, end) {
            (Variant::KeepsCursorOnFullPage, ReadEnd::PageLimit) => ReadEnd::NoMoreRows,
            (Variant::RangeLimitAsEndOfTable, ReadEnd::RangeLimit(_)) => ReadEnd::EndOfTable,
            (Variant::KeepsCursorOnPartialLookBack, ReadEnd::RangeLimit(through)) => {
                ReadEnd::RangeLimit(through.max(self.cursor.position()))
            }
            (_, end) => end,
        };
        self.cursor.advance(snapshot, &ids, reported);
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
        let (bounds, lane_buckets) = (self.cursor.keys_bounds(after), self.lane_buckets.clone());
        let spilled: BTreeSet<u64> = self.spilled.keys().copied().collect();
        let (ids, end) = self.page(table, &bounds, |id, aggregate| {
            id <= through && spilled.contains(&aggregate) && lane_buckets.contains(&aggregate)
        });
        self.cursor.mark_returned(&ids);
        for id in &ids {
            match self.is_current(table[id]) {
                true => self.deliver(*id, table[id]),
                false => self.discard_row(*id),
            }
        }
        match end {
            ReadEnd::PageLimit => self.reread_from = ids.last().copied(),
            ReadEnd::NoMoreRows | ReadEnd::EndOfTable | ReadEnd::RangeLimit(_) => {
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

/// How many of these schedules lose, repeat, disorder, and leave something to the sweep.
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
    println!("{variant:?}: {schedules} schedules, with {total:?}, the first of them {first:?}");
    (total, first)
}

#[test]
fn no_schedule_loses_repeats_or_disorders() {
    let schedules = if std::env::var_os("OUTBOX_TEST_FULL").is_some() { 60_000 } else { 5_000 };
    assert_eq!(count(Variant::Correct, schedules), (Violations::default(), None));
}

#[test]
fn without_each_part_of_the_design_schedules_go_wrong() {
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
    assert!(runs(Variant::SkipsWithOpenWriters).any(|violations| violations.lost > 0));
    assert!(runs(Variant::GainsWithoutRewind).any(|violations| violations.lost > 0));
    assert!(runs(Variant::ReleasesUndrained).any(|violations| violations.duplicated > 0));
    assert!(runs(Variant::AcceptsStaleRows).any(|violations| violations.duplicated > 0));
    assert!(runs(Variant::KeepsReleasedIds).any(|violations| violations.lost > 0));
    assert!(runs(Variant::KeepsSpillsOnGain).any(|violations| violations.reordered > 0));
}
