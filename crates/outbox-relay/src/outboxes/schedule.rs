//! Decides which outbox gets the next turn, and which turns must end to make room. Pure.
//!
//! A turn is cut short only while another outbox waits. An outbox whose turn published nothing is *stalled*: it backs
//! off, and stalled outboxes together get at most half of the turns.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

/// How long a turn that is not idle runs at least.
const QUANTUM: Duration = Duration::from_secs(1);

/// The same, if the waiting outbox is stalled.
const STALLED_QUANTUM: Duration = Duration::from_secs(5);

/// How long an outbox that was interrupted while publishing lets newly woken outboxes go first. Interrupting a turn
/// discards the events that it has read ahead, so this also limits that waste.
const YIELD: Duration = Duration::from_secs(2);

const STALL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Identifies an outbox for as long as its settings stay the same.
pub(super) type Id = u64;

/// How a turn ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Everything that could be published was.
    Complete,
    /// Another process owns some or all of the outbox.
    Shared,
    /// It was stopped after publishing events.
    Interrupted,
    /// It was stopped, or failed, without publishing any.
    Stalled,
}

#[derive(Debug, Clone, Copy, Default)]
struct Past {
    stalls: u32,
    was_interrupted: bool,
    is_waiting: bool,
}

#[derive(Debug)]
struct Running {
    since: Instant,
    /// Orders turns that started at the same time.
    arrival: u64,
    is_stalled: bool,
    stopped: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Ordered by the time from which each may interrupt another turn, then by arrival.
    waiting: BTreeSet<(Instant, u64, Id)>,
    arrivals: u64,
    running: HashMap<Id, Running>,
    past: HashMap<Id, Past>,
}

impl Schedule {
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Queues an outbox, and returns `false` if it is already waiting or running.
    pub(super) fn ready(&mut self, id: Id, now: Instant) -> bool {
        let past = self.past.entry(id).or_default();
        if self.running.contains_key(&id) || std::mem::replace(&mut past.is_waiting, true) {
            return false;
        }
        self.arrivals += 1;
        self.waiting.insert((if past.was_interrupted { now + YIELD } else { now }, self.arrivals, id))
    }

    pub(super) fn remove(&mut self, id: Id) {
        self.past.remove(&id);
        self.waiting.retain(|(.., waiting)| *waiting != id);
    }

    /// Starts the turn of the first outbox that may run, if `take_turn` returns one.
    pub(super) fn start<T>(
        &mut self,
        max_turns: usize,
        now: Instant,
        take_turn: impl FnOnce() -> Option<T>,
    ) -> Option<(Id, T)> {
        let has_room = self.stalled_room(max_turns) > 0;
        let place @ (_, arrival, id) = *self.waiting.iter().find(|(.., id)| has_room || !self.is_stalled(*id))?;
        let turn = take_turn()?;
        self.waiting.remove(&place);
        self.past.entry(id).or_default().is_waiting = false;
        self.running.insert(id, Running { since: now, arrival, is_stalled: self.is_stalled(id), stopped: None });
        Some((id, turn))
    }

    /// Returns the turns to stop for the outboxes that are still waiting: idle ones first, then the oldest.
    pub(super) fn preempt(&mut self, max_turns: usize, now: Instant, is_idle: impl Fn(Id) -> bool) -> Vec<Id> {
        // A turn that takes long to stop, because its publishes hang, no longer counts as making room.
        let mut freeing =
            self.running.values().filter(|turn| turn.stopped.is_some_and(|at| now < at + QUANTUM)).count();
        let mut stalled_room = self.stalled_room(max_turns);
        let candidates = self.running.iter().filter(|(_, turn)| turn.stopped.is_none());
        let mut candidates: Vec<_> =
            candidates.map(|(id, turn)| (!is_idle(*id), turn.since, turn.arrival, turn.is_stalled, *id)).collect();
        candidates.sort_unstable();
        let mut victims = Vec::new();
        for (due, _, id) in &self.waiting {
            let is_stalled = self.is_stalled(*id);
            let needs_stalled = is_stalled && stalled_room == 0;
            stalled_room -= usize::from(is_stalled && !needs_stalled);
            if freeing > 0 && !needs_stalled {
                freeing -= 1;
                continue;
            }
            let quantum = if is_stalled { STALLED_QUANTUM } else { QUANTUM };
            let fits = |(is_busy, since, _, was_stalled, _): &(bool, Instant, u64, bool, Id)| {
                (*was_stalled || !needs_stalled) && (!is_busy || *due <= now && *since + quantum <= now)
            };
            victims.extend(candidates.iter().position(fits).map(|at| candidates.remove(at).4));
        }
        for id in &victims {
            self.running.entry(*id).and_modify(|turn| turn.stopped = Some(now));
        }
        victims
    }

    /// Records the end of a turn, and returns how long the outbox must wait before it is probed again.
    pub(super) fn ended(&mut self, id: Id, end: End) -> Duration {
        self.running.remove(&id);
        let Some(past) = self.past.get_mut(&id) else { return Duration::ZERO };
        past.was_interrupted = end == End::Interrupted;
        past.stalls = if end == End::Stalled { past.stalls.saturating_add(1) } else { 0 };
        if past.stalls > 0 { STALL_BACKOFF.delay(past.stalls) } else { Duration::ZERO }
    }

    fn is_stalled(&self, id: Id) -> bool {
        self.past.get(&id).is_some_and(|past| past.stalls > 0)
    }

    fn stalled_room(&self, max_turns: usize) -> usize {
        (max_turns / 2).max(1).saturating_sub(self.running.values().filter(|turn| turn.is_stalled).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURNS: usize = 2;

    fn start_all(schedule: &mut Schedule, now: Instant) -> Vec<Id> {
        let mut started = Vec::new();
        loop {
            let has_room = schedule.running.len() < TURNS;
            let Some((id, ())) = schedule.start(TURNS, now, || has_room.then_some(())) else { return started };
            started.push(id);
        }
    }

    #[test]
    fn idle_turn_yields_at_once_and_a_busy_one_after_its_quantum() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        (1..=4).for_each(|id| assert!(schedule.ready(id, now)));
        assert_eq!(start_all(&mut schedule, now), [1, 2]);
        assert!(!schedule.ready(1, now) && !schedule.ready(3, now));
        assert_eq!(schedule.preempt(TURNS, now, |id| id == 2), [2]);
        assert_eq!(schedule.preempt(TURNS, now + QUANTUM / 2, |_| false), [0; 0]);
        schedule.ended(2, End::Complete);
        assert_eq!(start_all(&mut schedule, now + QUANTUM / 2), [3]);
        assert_eq!(schedule.preempt(TURNS, now + QUANTUM, |_| false), [1]);
    }

    #[test]
    fn busy_outboxes_get_equal_numbers_of_turns() {
        let (mut schedule, mut now, mut turns) = (Schedule::default(), Instant::now(), [0; 7]);
        (0..7).for_each(|id| assert!(schedule.ready(id, now)));
        for _ in 0..7_000 {
            start_all(&mut schedule, now).into_iter().for_each(|id| turns[usize::try_from(id).unwrap()] += 1);
            for id in schedule.preempt(TURNS, now, |_| false) {
                schedule.ended(id, End::Interrupted);
                schedule.ready(id, now);
            }
            now += QUANTUM / 10;
        }
        assert!(turns.iter().min().unwrap() + 1 >= *turns.iter().max().unwrap() && turns[0] > 100, "{turns:?}");
    }

    #[test]
    fn stalled_outboxes_back_off_and_leave_half_of_the_turns() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        (1..=2).for_each(|id| assert!(schedule.ready(id, now)));
        for id in start_all(&mut schedule, now) {
            assert_eq!(schedule.ended(id, End::Stalled), STALL_BACKOFF.delay(1));
            schedule.ready(id, now);
        }
        assert_eq!(start_all(&mut schedule, now), [1]);
        schedule.ready(3, now);
        assert_eq!(start_all(&mut schedule, now), [3]);
        assert_eq!(schedule.preempt(TURNS, now + STALLED_QUANTUM, |id| id == 3), [1], "2 may only replace 1");
    }

    #[test]
    fn turn_that_does_not_stop_is_replaced_by_another_victim() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        (1..=3).for_each(|id| assert!(schedule.ready(id, now)));
        start_all(&mut schedule, now);
        assert_eq!(schedule.preempt(TURNS, now + QUANTUM, |_| false), [1]);
        assert_eq!(schedule.preempt(TURNS, now + QUANTUM, |_| false), [0; 0]);
        assert_eq!(schedule.preempt(TURNS, now + 2 * QUANTUM, |_| false), [2]);
    }
}
