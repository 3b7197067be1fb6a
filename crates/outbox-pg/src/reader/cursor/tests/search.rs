//! Every interleaving of a few producers, the steps of reads, confirms, and long mishaps, run through the lane's own memory.
//! Small where the schedules are random and large: what is wrong at all is mostly wrong with two transactions.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;

use super::server::{Server, Step, Transaction};
use super::*;

/// What a read looks at before it takes its rows, one after another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Look {
    Sequence,
    Holders,
    Snapshot,
}

use Look::{Holders, Sequence, Snapshot as Rows};

/// As [`PgLane`](crate::reader::lane::PgLane) does.
const DESIGN: [Look; 3] = [Sequence, Holders, Rows];

/// What a read has seen so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Read {
    looks: usize,
    value: i64,
    holders: Vec<Holder>,
    view: Option<(Snapshot, BTreeMap<i64, u64>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    server: Server,
    producers: Vec<Option<Transaction>>,
    memory: Cursor,
    read: Read,
    /// Reads that may still be made while producers write.
    reads: usize,
    /// So often a read may be dropped in the middle, or time pass until writers are kept aside.
    mishaps: usize,
    now: Instant,
    delivered: Vec<(i64, u64)>,
    unsettled: Vec<i64>,
    forget: Vec<i64>,
}

struct Search {
    looks: [Look; 3],
    /// Rows of a page.
    limit: usize,
    /// The hashes of all states seen: two of a million are equal by chance once in ten million runs.
    seen: HashSet<u64>,
    hasher: RandomState,
}

impl State {
    fn new(transactions: &[Vec<Step>], reads: usize, mishaps: usize, now: Instant) -> Self {
        let mut server = Server::new(800);
        let producers = transactions.iter().map(|steps| Some(server.begin(steps.clone()))).collect();
        let (memory, read) = (Cursor::default(), Read::default());
        let (delivered, unsettled, forget) = (Vec::new(), Vec::new(), Vec::new());
        Self { server, producers, memory, read, reads, mishaps, now, delivered, unsettled, forget }
    }

    /// One step of a producer, and with it those before that no reader can see.
    fn produce(&mut self, producer: usize) {
        let Some(mut running) = self.producers[producer].take() else { return };
        if running.is_unseen() {
            running = self.server.step(running).expect("it inserts later");
        }
        let waits = running.is_unseen();
        self.producers[producer] = if waits { Some(running) } else { self.server.step(running) };
    }

    /// One step of a read. Whether that was its last.
    fn read(&mut self, looks: [Look; 3], limit: usize) -> bool {
        if self.read.looks == 0 {
            self.memory.take_in(&std::mem::take(&mut self.forget), &[]);
        }
        if let Some(look) = looks.get(self.read.looks) {
            // A look at the sequence alone may tell that there is nothing to read.
            if self.read.looks == 0 && *look == Sequence && self.memory.is_nothing_new(self.server.sequence) {
                return true;
            }
            self.read.looks += 1;
            match look {
                Sequence => self.read.value = self.server.sequence,
                Holders => self.read.holders = self.server.listed(),
                Rows => self.read.view = Some(self.server.view()),
            }
            return false;
        }
        let Read { value, holders, view, .. } = std::mem::take(&mut self.read);
        let (snapshot, table) = view.expect("it has looked");
        self.memory.note(value, holders, self.now);
        let start = self.memory.forward(&snapshot, None);
        let rows = table.range(start.after + 1..).filter(|(id, _)| !start.leave_out.contains(id));
        let rows: Vec<(i64, u64)> = rows.take(limit).map(|(id, aggregate)| (*id, *aggregate)).collect();
        let ids: Vec<i64> = rows.iter().map(|(id, _)| *id).collect();
        let end = if ids.len() == limit { End::Limit } else { End::Nothing };
        self.memory.forward_made(&snapshot, &ids, end);
        self.unsettled.extend(&ids);
        self.delivered.extend(rows);
        true
    }

    /// The broker has confirmed what it has, and its DELETE commits.
    fn settle(&mut self) {
        for id in self.unsettled.drain(..) {
            self.server.table.remove(&id);
            self.forget.push(id);
        }
    }

    /// Every producer has ended: what is not read now never will be.
    fn ends_right(mut self, search: &Search) -> bool {
        let quiet = 3 + self.server.committed.len();
        for _ in 0..quiet {
            while !self.read(search.looks, search.limit) {}
        }
        let ids: BTreeSet<i64> = self.delivered.iter().map(|(id, _)| *id).collect();
        let mut last = BTreeMap::new();
        let in_order = |(id, aggregate): &(i64, u64)| last.insert(*aggregate, *id).is_none_or(|before| before < *id);
        ids.len() == self.delivered.len()
            && ids.iter().eq(self.server.committed.keys())
            && self.delivered.iter().all(in_order)
    }
}

impl Search {
    /// The first end in which something is lost, repeated or disordered.
    fn wrong(&mut self, start: State) -> Option<State> {
        let mut open = vec![start];
        while let Some(state) = open.pop() {
            if state.producers.iter().all(Option::is_none) {
                if !state.clone().ends_right(self) {
                    return Some(state);
                }
                continue;
            }
            let mut next = Vec::new();
            let mut then = |change: &dyn Fn(&mut State)| {
                let mut state = state.clone();
                change(&mut state);
                next.push(state);
            };
            for producer in (0..state.producers.len()).filter(|producer| state.producers[*producer].is_some()) {
                then(&|state| state.produce(producer));
            }
            if state.reads > 0 {
                let (looks, limit) = (self.looks, self.limit);
                then(&|state| state.reads -= usize::from(state.read(looks, limit)));
            }
            if !state.unsettled.is_empty() {
                then(&|state| state.settle());
            }
            if state.mishaps > 0 {
                then(&|state| (state.mishaps, state.now) = (state.mishaps - 1, state.now + Duration::from_secs(3)));
                then(&|state| (state.mishaps, state.read) = (state.mishaps - 1, Read::default()));
            }
            open.extend(next.into_iter().filter(|state| self.seen.insert(self.hasher.hash_one(state))));
        }
        None
    }
}

/// The steps of a transaction that writes events of these aggregates.
fn writes(aggregates: &[u64], row_first: bool, commits: bool) -> Vec<Step> {
    let mut steps = if row_first { vec![Step::TakeXid] } else { Vec::new() };
    for aggregate in aggregates {
        steps.extend([Step::LockAggregate(*aggregate), Step::TakeTableLock, Step::Insert(*aggregate)]);
        steps.extend((!row_first).then_some(Step::TakeXid));
    }
    steps.extend([if commits { Step::BecomeVisible } else { Step::Abort }, Step::ReleaseTableLock]);
    steps
}

/// How many states were seen, and the first wrong end.
fn search(looks: [Look; 3], limit: usize, mishaps: usize, transactions: &[Vec<Step>]) -> (usize, Option<State>) {
    let mut search = Search { looks, limit, seen: HashSet::new(), hasher: RandomState::new() };
    let wrong = search.wrong(State::new(transactions, 2, mishaps, Instant::now()));
    (search.seen.len(), wrong)
}

#[test]
fn no_interleaving_loses_repeats_or_disorders() {
    let is_full = std::env::var_os("OUTBOX_TEST_FULL").is_some();
    let (mut states, begun) = (0, Instant::now());
    let mut check = |limit, transactions: &[Vec<Step>]| {
        let (seen, wrong) = search(DESIGN, limit, usize::from(is_full), transactions);
        states += seen;
        assert_eq!(wrong, None, "{transactions:?}, {limit} rows a page");
    };
    for second in [0, 1] {
        check(1, &[writes(&[0], true, true), writes(&[second], false, true)]);
        if is_full {
            check(9, &[writes(&[0], false, true), writes(&[second], false, true)]);
            check(9, &[writes(&[0], true, true), writes(&[second], true, true)]);
            check(1, &[writes(&[0], false, false), writes(&[second], true, true)]);
            check(1, &[writes(&[0, 1], true, true), writes(&[second], false, true)]);
        }
    }
    println!("{states} states in {:?}", begun.elapsed());
}

/// A note is the sequence and then the holders, and the snapshot comes after both: every other order loses events.
#[test]
fn every_other_order_of_looks_loses() {
    let transactions = [writes(&[0], true, true), writes(&[1], true, true)];
    for looks in [
        [Holders, Sequence, Rows],
        [Sequence, Rows, Holders],
        [Holders, Rows, Sequence],
        [Rows, Sequence, Holders],
        [Rows, Holders, Sequence],
    ] {
        assert!(search(looks, 9, 0, &transactions).1.is_some(), "{looks:?}");
    }
}
