//! A reference model of the buffer's environment: a table of rows, a reader that remembers the rows it has returned,
//! and a broker. Every step checks the invariants.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use outbox_core::{Envelope, NewEvent, Payload, RetryWait, Retrying};
use uuid::Uuid;

use super::super::retries::Phase;
use super::super::spill::BASE_EVENT_LIMIT;
use super::super::*;

use crate::engine::failure::Retry;
use outbox_core::{EventId, RetryState};

const MILLI: Duration = Duration::from_millis(1);
pub(super) const TOPICS: usize = 2;

#[derive(Debug, Clone, Copy)]
struct Row {
    key: u64,
    due: Option<Instant>,
    blocked: bool,
    visible: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Answer {
    Confirm,
    Dead,
    GiveBack,
    Retry(u64),
    /// The event has no attempts left, and is retried after this delay.
    Block(u64),
    /// The event's topic is paused.
    Park,
    /// The acknowledgement was lost.
    Cut,
}

#[derive(Debug, Clone)]
pub(super) enum Step {
    Insert {
        key: u64,
        count: usize,
        delay: Option<u64>,
    },
    /// Allocates an ID now, but the row becomes visible only at `Reveal`.
    Late {
        key: u64,
    },
    Reveal,
    Read {
        reload: bool,
        most: usize,
    },
    EndRead {
        lost: bool,
    },
    Take {
        events: usize,
        kib: usize,
    },
    TakeSuspect,
    TakeParked(usize),
    Answer {
        batch: usize,
        answers: Vec<Answer>,
    },
    /// The write-backs of this batch are blocked, as by a row lock.
    Hold(usize),
    Advance(u64),
    Unpause(usize),
    Refresh,
    Delete(usize),
    Unblock(usize),
}

pub(super) struct Model {
    pub(super) buffer: Buffer,
    ordering: Ordering,
    several: bool,
    budget: usize,
    pub(super) now: Instant,
    rows: BTreeMap<i64, Row>,
    last_id: i64,
    known: HashSet<i64>,
    dropped: HashSet<i64>,
    /// The key and ID of each row that the read in flight skipped. Only a reload returns them later.
    passed: Vec<(u64, i64)>,
    reading: Option<(Option<Reload>, Vec<Claimed>, i64)>,
    pub(super) out: Vec<Vec<BoxedEvent>>,
    paused: BTreeSet<usize>,
}

fn topic(key: u64) -> usize {
    usize::try_from(key).unwrap() % TOPICS
}

fn name(topic: usize) -> Arc<str> {
    Arc::from(format!("topic-{topic}"))
}

/// The delay was requested, so the event is never sent before it is due.
fn retrying(blocked: bool, due_in: Duration) -> Retrying {
    Retrying { attempts: 1, crashes: 0, blocked, due_in, wait: RetryWait::Delay }
}

pub(super) fn claimed(id: i64, key: u64, retrying: Option<Retrying>, payload: usize) -> Claimed {
    let envelope = Envelope::new(
        id,
        EventId::from_uuid(Uuid::from_u128(u128::from(id.cast_unsigned()))),
        NewEvent::new("a", key.to_string(), "e", Payload::raw_json(vec![b'1'; payload])),
    );
    Claimed { envelope, key, bucket: 0, retrying, defect: None }
}

impl Model {
    pub(super) fn new(ordering: Ordering, several: bool, budget: usize, batch: usize) -> Self {
        let mut config = RouteConfig::new("test");
        (config.ordering, config.queue_events, config.batch_size) = (ordering, budget, batch);
        config.max_batch_bytes = 64 * 1024;
        Self {
            buffer: Buffer::new(&config, Instant::now()),
            ordering,
            several,
            budget,
            now: Instant::now(),
            rows: BTreeMap::new(),
            last_id: 0,
            known: HashSet::new(),
            dropped: HashSet::new(),
            passed: Vec::new(),
            reading: None,
            out: Vec::new(),
            paused: BTreeSet::new(),
        }
    }

    fn insert(&mut self, key: u64, delay: Option<u64>, visible: bool) {
        // An open transaction holds the aggregate's lock, so no other writer can insert events for it.
        if visible && self.rows.values().any(|row| row.key == key && !row.visible) {
            return;
        }
        self.last_id += 1;
        let due = delay.map(|delay| self.now + MILLI * u32::try_from(delay).unwrap());
        self.rows.insert(self.last_id, Row { key, due, blocked: false, visible });
    }

    fn read(&mut self, reload: bool, most: usize) {
        if self.reading.is_some() {
            return;
        }
        let request = if reload { self.buffer.begin_reload(self.now) } else { None };
        if reload && request.is_none() {
            return;
        }
        for id in self.buffer.take_newly_spilled() {
            assert!(self.known.remove(&id), "{id} was dropped without having been read");
            self.dropped.insert(id);
        }
        let unwanted = self.buffer.unwanted();
        let is_unwanted = |id: i64, row: &Row| id > unwanted.above && unwanted.keys.contains(&row.key);
        let wanted = |id: i64, row: &Row| match &request {
            Some(request) => request.aggregates.contains(&row.key) && id > request.after && id <= request.through,
            None => !self.dropped.contains(&id) && !is_unwanted(id, row),
        };
        let found = self.rows.iter().filter(|(id, row)| row.visible && !self.known.contains(id) && wanted(**id, row));
        let found: Vec<(i64, Row)> = found.take(most).map(|(id, row)| (*id, *row)).collect();
        let complete = found.len() < most;
        let events: Vec<Claimed> = found
            .iter()
            .map(|(id, row)| {
                let due_in = row.due.map(|due| due.saturating_duration_since(self.now));
                let retrying = due_in.map(|due_in| retrying(row.blocked, due_in));
                claimed(*id, row.key, retrying, usize::try_from(*id % 7).unwrap() * 100)
            })
            .collect();
        let through = request.as_ref().map_or(i64::MAX, |request| request.through);
        let covered = if complete { through } else { found.last().map_or(through, |(id, _)| *id) };
        if request.is_none() {
            // The read skips these rows and moves its cursor past them, so only a reload returns them.
            let passed = self.rows.range(..=covered).filter(|(id, row)| row.visible && is_unwanted(**id, row));
            self.passed = passed.map(|(id, row)| (row.key, *id)).filter(|(_, id)| !self.known.contains(id)).collect();
        }
        self.reading = Some((request, events, covered));
    }

    fn end_read(&mut self, lost: bool) {
        match self.reading.take() {
            None => {}
            Some((None, _, _)) if lost => {}
            Some((Some(request), _, _)) if lost => {
                self.buffer.abort_reload(&request);
            }
            Some((request, events, covered)) => {
                for event in &events {
                    self.known.insert(event.envelope.id);
                    self.dropped.remove(&event.envelope.id);
                }
                match request {
                    Some(request) => self.buffer.end_reload(&request, covered, events, None, self.now),
                    None => {
                        self.buffer.add_new_events(events, &self.passed, None, self.now);
                        self.dropped.extend(self.passed.drain(..).map(|(_, id)| id));
                    }
                }
            }
        }
    }

    fn take(&mut self, events: usize, bytes: usize) {
        let idle = self.out.is_empty();
        let room =
            BatchLimits { max_events: events, max_keys: usize::MAX, max_bytes: bytes, first_may_exceed_bytes: idle };
        let paused = |head: &Event| Some(topic(head.aggregate)).filter(|t| self.paused.contains(t)).map(name);
        let batch = self.buffer.take(room, self.now, |head| paused(head).map(State::TopicPaused), |_| self.several);
        let load: usize = batch.iter().map(|pending| pending.bytes).sum();
        assert!(batch.len() <= events && (load <= bytes || (idle && batch.len() == 1)));
        self.hand_over(batch);
    }

    fn hand_over(&mut self, batch: Vec<BoxedEvent>) {
        if batch.is_empty() {
            return;
        }
        let mut in_batch: HashSet<i64> = HashSet::new();
        for pending in &batch {
            let (id, key) = (pending.id(), pending.aggregate);
            let is_out = |id: i64| self.out.iter().flatten().any(|out| out.id() == id);
            assert!(!is_out(id) && in_batch.insert(id), "{id} is in flight twice");
            let row = self.rows.get(&id).unwrap_or_else(|| panic!("{id} was dispatched again after it finished"));
            assert!(row.due.is_none_or(|due| due <= self.now), "{id} is not due");
            assert_eq!(pending.is_blocked, row.blocked, "{id}");
            let has_company = batch.iter().any(|other| other.key == pending.key && other.id() != id);
            assert!(!(pending.is_waiting() && has_company), "failed event {id} was sent with others of its key");
            if self.ordering == Ordering::Aggregate {
                let others: Vec<i64> =
                    self.out.iter().flatten().filter(|o| o.aggregate == key).map(|event| event.id()).collect();
                assert!(others.is_empty(), "{id} was sent while {others:?} of its key are in flight");
                let mut earlier =
                    self.rows.range(..id).filter(|(other, row)| row.key == key && !in_batch.contains(other));
                assert_eq!(earlier.next().map(|(id, _)| *id), None, "{id} overtook an earlier event");
            }
        }
        let mut keys = HashSet::new();
        assert!(
            self.several || batch.iter().all(|pending| keys.insert(pending.key)),
            "two events of one key are in the same batch"
        );
        self.out.push(batch);
    }

    fn answer(&mut self, batch: usize, answers: &[Answer]) {
        if self.out.is_empty() {
            return;
        }
        let batch = self.out.swap_remove(batch % self.out.len());
        let mut failed = HashSet::new();
        let mut answered = Vec::new();
        for (at, pending) in batch.into_iter().enumerate() {
            let mut answer = answers[at % answers.len()];
            if failed.contains(&pending.key) {
                answer = Answer::GiveBack;
            } else if !matches!(answer, Answer::Confirm | Answer::Dead) {
                failed.insert(pending.key);
            }
            answered.push((pending, answer));
        }
        for (mut pending, answer) in answered.into_iter().rev() {
            let (id, aggregate) = (pending.id(), pending.aggregate);
            match answer {
                Answer::Confirm | Answer::Dead => {
                    self.rows.remove(&id);
                    self.buffer.finish(&pending);
                    if answer == Answer::Confirm && self.paused.remove(&topic(aggregate)) {
                        self.buffer.wake_paused(&name(topic(aggregate)), self.now);
                    }
                    continue;
                }
                Answer::GiveBack => {}
                Answer::Retry(delay) | Answer::Block(delay) => {
                    let due = self.now + Duration::from_millis(delay);
                    self.buffer.record_failure(pending.key);
                    pending.retry = Some(Retry { due, earliest: due });
                    pending.is_blocked |= matches!(answer, Answer::Block(_));

                    let row = self.rows.get_mut(&id).unwrap();
                    row.due = Some(due);
                    row.blocked = pending.is_blocked;
                }
                Answer::Park => drop(self.paused.insert(topic(aggregate))),
                Answer::Cut => pending.suspicion.record_lost_ack(),
            }
            self.buffer.put_back(pending);
        }
        self.buffer.update_states(self.now);
    }

    fn unpause(&mut self, topic: usize) {
        self.paused.remove(&topic);
        self.buffer.wake_paused(&name(topic), self.now);
    }

    fn waiting(&self) -> Vec<Waiting> {
        let mut waiting = self.buffer.waiting_after(None, usize::MAX);
        waiting.retain(|event| self.buffer.retries.get(event.key).is_some_and(|entry| entry.phase == Phase::Waiting));
        waiting.extend(self.buffer.waiting_for_topics());
        waiting
    }

    fn refresh(&mut self) {
        for asked in self.waiting() {
            let state = match self.rows.get(&asked.id) {
                None => RetryState::Gone,
                Some(Row { due: None, .. }) => RetryState::Clear,
                Some(Row { due: Some(due), blocked, .. }) => {
                    let due_in = due.saturating_duration_since(self.now);
                    RetryState::Waiting(retrying(*blocked, due_in))
                }
            };
            if let Refreshed::Deleted(gone) = self.buffer.apply_stored_state(&asked, state, self.now) {
                self.buffer.finish(&gone);
                self.buffer.update_states(self.now);
            }
        }
    }

    /// Chooses a waiting event for an operator to change. It is none that the read in flight has already seen.
    fn waiting_id(&mut self, at: usize) -> Option<i64> {
        let waiting = self.waiting();
        let id = waiting.get(at % waiting.len().max(1))?.id;
        let is_being_read =
            self.reading.as_ref().is_some_and(|(_, events, _)| events.iter().any(|read| read.envelope.id == id));
        (!is_being_read).then_some(id)
    }

    pub(super) fn step(&mut self, step: &Step) {
        match step {
            Step::Insert { key, count, delay } => (0..*count).for_each(|_| self.insert(*key, *delay, true)),
            Step::Late { key } => self.insert(*key, None, false),
            Step::Reveal => self.rows.values_mut().for_each(|row| row.visible = true),
            Step::Read { reload, most } => self.read(*reload, *most),
            Step::EndRead { lost } => self.end_read(*lost),
            Step::Take { events, kib } => self.take(*events, *kib * 1024),
            Step::TakeSuspect => {
                let paused = |head: &Event| Some(topic(head.aggregate)).filter(|t| self.paused.contains(t)).map(name);
                let suspect = self.buffer.take_connection_suspect(self.now, paused);
                self.hand_over(suspect.into_iter().collect());
            }
            Step::TakeParked(topic) => {
                if self.paused.contains(topic) {
                    match self.buffer.take_for_probe(&name(*topic)) {
                        Some(head) => self.hand_over(vec![head]),
                        None => self.unpause(*topic),
                    }
                }
            }
            Step::Answer { batch, answers } => self.answer(*batch, answers),
            Step::Hold(batch) => {
                let keys = self.out.get(batch % self.out.len().max(1)).into_iter().flatten();
                for key in keys.map(|pending| pending.key) {
                    self.buffer.spill_until_written_back(key);
                    assert!(self.buffer.keys.head(key).is_none(), "a held key keeps no events in memory");
                }
            }
            Step::Advance(millis) => {
                self.now += MILLI * u32::try_from(*millis).unwrap();
                self.buffer.update_states(self.now);
            }
            Step::Unpause(topic) => self.unpause(*topic),
            Step::Refresh => self.refresh(),
            Step::Unblock(at) => {
                if let Some(row) = self.waiting_id(*at).and_then(|id| self.rows.get_mut(&id))
                    && std::mem::take(&mut row.blocked)
                {
                    row.due = None;
                    self.refresh();
                }
            }
            // Deletes only a delayed event and its successors. The engine notices other deletions when it settles them.
            Step::Delete(at) => {
                if let Some(Row { key, .. }) = self.waiting_id(*at).and_then(|id| self.rows.remove(&id)) {
                    if self.ordering == Ordering::Aggregate && self.reading.is_none() {
                        self.rows.retain(|_, row| row.key != key);
                    }
                    self.refresh();
                }
            }
        }
        self.check();
    }

    fn check(&self) {
        let load = |stuck: bool| {
            let keys = self.buffer.keys.iter().map(|(_, key)| key).filter(|key| key.state.is_stuck() == stuck);
            keys.fold(Load::default(), |load, key| {
                assert_eq!(key.bytes, key.events.iter().map(|pending| pending.bytes).sum::<usize>());
                assert!(key.events.iter().is_sorted_by_key(|event| event.id()));
                Load { events: load.events + key.events.len(), bytes: load.bytes + key.bytes }
            })
        };
        assert_eq!((self.buffer.active(), self.buffer.stuck()), (load(false), load(true)));
        let waiting = self
            .buffer
            .keys
            .iter()
            .map(|(_, key)| key)
            .filter(|key| matches!(key.state, State::Failed | State::TopicPaused(_)));
        let waiting: usize = waiting.map(|key| key.events.len()).sum();
        // A paused topic keeps two keys as its probes.
        assert!(
            waiting <= self.budget + 2 * TOPICS * BASE_EVENT_LIMIT,
            "{waiting} wait, the budget is {}",
            self.budget
        );
        let out: usize = self.buffer.keys.iter().map(|(_, key)| key).map(|key| key.in_flight).sum();
        assert_eq!(out, self.out.iter().map(Vec::len).sum::<usize>());
        let blocked = self.rows.values().filter(|row| row.blocked).count();
        assert!(self.buffer.blocked_events() >= blocked, "the gauge misses some of {blocked} blocked events");
    }

    /// Runs without faults until the table is empty, and asserts that nothing is left in the buffer.
    pub(super) fn drain(&mut self) {
        self.step(&Step::Reveal);
        self.step(&Step::EndRead { lost: true });
        for round in 0.. {
            while !self.out.is_empty() {
                self.step(&Step::Answer { batch: 0, answers: vec![Answer::Confirm] });
            }
            if self.rows.is_empty() {
                break;
            }
            assert!(round < 2_000, "never taken: {:?}", self.rows.iter().take(5).collect::<Vec<_>>());
            for topic in 0..TOPICS {
                self.step(&Step::Unpause(topic));
            }
            self.step(&Step::Take { events: 100, kib: 1024 });
            self.step(&Step::TakeSuspect);
            for reload in [true, false] {
                self.step(&Step::Read { reload, most: 50 });
                self.step(&Step::EndRead { lost: false });
            }
            if self.out.is_empty() && self.buffer.next_due(self.now).is_some() && !self.buffer.wants_reload() {
                self.step(&Step::Advance(1_000));
            }
        }
        assert_eq!((self.buffer.active(), self.buffer.stuck()), (Load::default(), Load::default()));
        assert!(self.buffer.keys.iter().next().is_none(), "all keys are removed");
        self.refresh();
        assert_eq!(self.buffer.waiting_count(), 0);
    }
}
