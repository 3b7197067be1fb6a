//! Decides when to probe each outbox of a database, when to take its doorbell lock and when to wake it. Pure.
//!
//! No wakeup is lost, by the [doorbell argument](crate::doorbell): an outbox is *covered* while a relay holds its lock
//! and this session listens, and it is probed once more after it becomes covered. An outbox that is not covered is
//! polled. Covered outboxes are still probed occasionally, for scheduled events and in case the lock's holder has died.
//! The same holds for an outbox that is awake, whose relay reads on each change of cover and polls without one.

use std::collections::HashMap;
use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

use super::bell::Bell;
use crate::SchemaName;
use crate::outboxes::probe::{Backlog, Probe, Probed, Target};

/// The most outboxes in one probe. Each takes up to 14 locks, and notifications wait while the probe runs.
const CHUNK: usize = 25;

/// The time per outbox between probes of covered outboxes, which limits them to 100 per second and database.
const SWEEP_PACE: Duration = Duration::from_millis(10);

/// The same for polled outboxes: 500 per second.
const POLL_PACE: Duration = Duration::from_millis(2);

/// How often an observer refreshes the counts of an outbox.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(5);

/// How long an outbox is polled after its commits were too frequent to notify.
const SILENCE: Duration = Duration::from_secs(2);

/// How long the process that holds an outbox's lock has to take its lease, before this one tries.
const HEAD_START: Duration = Duration::from_millis(100);

/// An outbox whose remaining events could not be published is woken again after this long, even if it looks the
/// same. The probe's counts are capped, so it can miss a change.
const REVISIT: Duration = Duration::from_secs(60);

/// The delay between lock attempts while a producer's open transaction holds the lock.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// Who holds an outbox's doorbell lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cover {
    None,
    Ours,
    Theirs,
}

/// A notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ring {
    Commit,
    Release,
}

/// What a [`Watcher`](super::Watcher) has learned about an outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// It needs a relay. It is not reported again until [`Watcher::resume`](super::Watcher::resume) is called.
    Ready,
    /// It was read.
    Seen {
        /// Its event counts.
        backlog: Backlog,
        /// Whether a relay, in this process or another, owns it.
        is_leased: bool,
    },
    /// It cannot be read, for this reason.
    Failed(String),
}

#[derive(Debug)]
struct Entry {
    due: Instant,
    doorbell: Option<i64>,
    cover: Cover,
    /// It has been probed since it became covered.
    is_verified: bool,
    /// It was reported as ready, and its relay has not stopped.
    is_awake: bool,
    bell: Option<Bell>,
    /// The last probe found that another process owns it.
    is_elsewhere: bool,
    /// Its lock is not tried before this time.
    lock_after: Instant,
    /// The last probe found no event of any kind.
    is_empty: bool,
    /// The work that the probe that woke it saw.
    seen: Option<String>,
    /// The work that an idle relay has left behind, and when to try it again anyway.
    left: Option<(String, Instant)>,
    failures: u32,
    lock_attempts: u32,
}

#[derive(Debug)]
pub(super) struct Sleepers {
    interval: Duration,
    /// Whether outboxes with work are reported as ready. Otherwise they are only observed.
    wakes: bool,
    started: Instant,
    /// How many doorbell locks may be held. Zero without a listening session.
    max_locks: usize,
    entries: HashMap<SchemaName, Entry>,
    /// Locks to release.
    pub(super) unlock: Vec<i64>,
    /// Doorbells to stop listening to.
    forget: Vec<i64>,
    pub(super) notices: Vec<(SchemaName, Notice)>,
}

impl Sleepers {
    pub(super) fn new(interval: Duration, wakes: bool, now: Instant) -> Self {
        let (unlock, forget, notices) = (Vec::new(), Vec::new(), Vec::new());
        Self { interval, wakes, started: now, max_locks: 0, entries: HashMap::new(), unlock, forget, notices }
    }

    pub(super) fn add(&mut self, schema: SchemaName, now: Instant) {
        self.entries.entry(schema).or_insert(Entry {
            due: now,
            doorbell: None,
            cover: Cover::None,
            is_verified: false,
            is_awake: false,
            bell: None,
            is_elsewhere: false,
            lock_after: now,
            is_empty: false,
            seen: None,
            left: None,
            failures: 0,
            lock_attempts: 0,
        });
    }

    pub(super) fn remove(&mut self, schema: &SchemaName) {
        if let Some(mut entry) = self.entries.remove(schema) {
            entry.uncover(&mut self.unlock);
            self.forget.extend(entry.doorbell);
        }
    }

    pub(super) fn attach(&mut self, schema: &SchemaName, bell: Bell) {
        if let Some(entry) = self.entries.get_mut(schema) {
            entry.bell = Some(bell);
            entry.ring();
        }
    }

    /// Puts an outbox to sleep. `is_complete` means that its relay published everything that could be published.
    pub(super) fn resume(&mut self, schema: &SchemaName, is_complete: bool, at: Instant) {
        let Some(entry) = self.entries.get_mut(schema) else { return };
        entry.left = entry.seen.take().filter(|_| is_complete).map(|work| (work, at + REVISIT));
        (entry.is_awake, entry.bell, entry.is_empty, entry.due) = (false, None, false, at);
    }

    /// Records that a listening session with room for `max_locks` has opened, or with zero, that it has closed.
    pub(super) fn set_listening(&mut self, max_locks: usize, now: Instant) {
        self.max_locks = max_locks;
        self.unlock.clear();
        for entry in self.entries.values_mut() {
            entry.set_cover(Cover::None);
            entry.due = now;
        }
    }

    pub(super) fn on_ring(&mut self, doorbell: i64, ring: Ring, now: Instant) {
        let found = self.entries.iter_mut().find(|(_, entry)| entry.doorbell == Some(doorbell));
        let Some((schema, entry)) = found else { return };
        let needs_probe = match ring {
            Ring::Commit if entry.is_awake || entry.is_elsewhere => {
                entry.ring();
                false
            }
            Ring::Commit if entry.cover == Cover::Ours => {
                entry.wake(None);
                self.notices.push((schema.clone(), Notice::Ready));
                false
            }
            Ring::Commit => {
                entry.left = None;
                true
            }
            Ring::Release if entry.cover == Cover::Theirs => {
                entry.set_cover(Cover::None);
                true
            }
            Ring::Release => entry.is_elsewhere,
        };
        if needs_probe {
            // The full probe also shows whether another process has taken the lease.
            (entry.is_empty, entry.is_verified, entry.due) = (false, false, entry.due.min(now + HEAD_START));
        }
    }

    /// Releases an outbox's lock for a while, so that its producers stop notifying.
    pub(super) fn silence(&mut self, doorbell: i64, now: Instant) {
        for entry in self.entries.values_mut().filter(|entry| entry.doorbell == Some(doorbell)) {
            entry.lock_after = now + SILENCE;
            if entry.cover == Cover::Ours {
                entry.uncover(&mut self.unlock);
                entry.due = entry.due.min(entry.lock_after);
            }
        }
    }

    /// Returns the doorbells that no outbox uses any more.
    pub(super) fn take_forgotten(&mut self) -> Vec<i64> {
        let mut forgotten = std::mem::take(&mut self.forget);
        forgotten.retain(|doorbell| self.entries.values().all(|entry| entry.doorbell != Some(*doorbell)));
        forgotten
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.entries.values().map(|entry| entry.due).min()
    }

    /// Returns the next outboxes to probe. Those that rely on the probe for their wakeup come first. An outbox that
    /// failed last time is probed alone, because one error aborts the whole query.
    pub(super) fn due(&self, now: Instant) -> Vec<Target> {
        let mut due: Vec<_> = self.entries.iter().filter(|(_, entry)| entry.due <= now).collect();
        due.sort_unstable_by_key(|(_, entry)| (entry.can_wait(), entry.due));
        let is_failing = due.first().is_some_and(|(_, entry)| entry.failures > 0);
        let alike = due.into_iter().filter(|(_, entry)| (entry.failures > 0) == is_failing);
        // The quick probe does not look for a lease, which matters only before trying the lock.
        let target = |(schema, entry): (&SchemaName, &Entry)| Target {
            schema: schema.clone(),
            was_empty: entry.is_empty && (entry.cover != Cover::None || self.max_locks == 0),
        };
        alike.take(if is_failing { 1 } else { CHUNK }).map(target).collect()
    }

    /// Handles the results of a probe, and returns the doorbells whose locks to try.
    pub(super) fn on_probed(&mut self, targets: Vec<Target>, results: Vec<Probed>, now: Instant) -> Vec<i64> {
        let (poll, sweep) =
            (self.next_tick(self.interval, POLL_PACE, now), self.next_tick(self.interval * 2, SWEEP_PACE, now));
        let held = self.entries.values().filter(|entry| entry.cover == Cover::Ours).count();
        let mut to_lock = Vec::new();
        for (Target { schema, .. }, result) in targets.into_iter().zip(results) {
            let Some(entry) = self.entries.get_mut(&schema) else { continue };
            let Probe { doorbell, backlog, is_leased, due_in, work, is_guess } = match result {
                Ok(probe) => probe,
                Err(problem) => {
                    entry.uncover(&mut self.unlock);
                    entry.failures = entry.failures.saturating_add(1);
                    let paced = if entry.failures > 3 { sweep } else { now };
                    (entry.due, entry.is_empty) = (paced.max(now + FAILURE_BACKOFF.delay(entry.failures)), false);
                    // Forget the doorbell, because a renamed schema takes it along.
                    self.forget.extend(entry.doorbell.take());
                    // A single failure is normal, for example while vacuum truncates the table.
                    self.notices.extend((entry.failures > 1).then_some((schema, Notice::Failed(problem))));
                    continue;
                }
            };
            self.notices.extend((!is_guess).then(|| (schema.clone(), Notice::Seen { backlog, is_leased })));
            if entry.doorbell != doorbell {
                entry.uncover(&mut self.unlock);
                self.forget.extend(std::mem::replace(&mut entry.doorbell, doorbell));
            }
            (entry.failures, entry.is_verified, entry.is_elsewhere) = (0, true, is_leased && !entry.is_awake);
            entry.is_empty = work.is_none() && due_in.is_none() && backlog == Backlog::default() && !entry.is_elsewhere;
            entry.left.take_if(|(left, until)| Some(&*left) != work.as_ref() || *until <= now);
            if !self.wakes {
                entry.due = sweep.max(now + OBSERVE_INTERVAL);
                continue;
            }
            if let Some(bell) = entry.bell.as_ref().filter(|_| work.is_some()) {
                bell.ring_scheduled();
                entry.ring();
            } else if work.is_some() && entry.left.is_none() && !entry.is_awake && !is_leased {
                entry.wake(work);
                self.notices.push((schema, Notice::Ready));
            }
            let may_lock = held + to_lock.len() < self.max_locks && entry.lock_after <= now;
            to_lock.extend(doorbell.filter(|_| entry.cover != Cover::Ours && may_lock));
            let next = if entry.cover == Cover::None && !entry.is_awake { poll } else { sweep };
            let next = if entry.lock_after > now { next.min(entry.lock_after) } else { next };
            entry.due = due_in.map_or(next, |due_in| next.min(now + due_in));
        }
        to_lock
    }

    pub(super) fn on_locked(&mut self, results: &[(i64, Cover)], now: Instant) {
        for entry in self.entries.values_mut() {
            let Some((_, cover)) = results.iter().find(|(doorbell, _)| entry.doorbell == Some(*doorbell)) else {
                continue;
            };
            entry.lock_attempts = if *cover == Cover::None { entry.lock_attempts.saturating_add(1) } else { 0 };
            if *cover == Cover::None {
                entry.due = entry.due.min(now + BUSY_BACKOFF.delay(entry.lock_attempts));
            } else if *cover != entry.cover {
                (entry.due, entry.is_verified) = (now, false);
            }
            entry.set_cover(*cover);
        }
    }

    /// Reports every outbox as failed, because the database cannot be reached, and postpones their probes.
    pub(super) fn on_unreachable(&mut self, problem: &str, retry_at: Instant) {
        for (schema, entry) in &mut self.entries {
            entry.due = retry_at;
            self.notices.push((schema.clone(), Notice::Failed(problem.to_owned())));
        }
    }

    /// Returns the next multiple of the period, so that outboxes become due together and share their queries.
    fn next_tick(&self, shortest: Duration, pace: Duration, now: Instant) -> Instant {
        let period = shortest.max(pace * u32::try_from(self.entries.len()).unwrap_or(u32::MAX));
        let into_period = (now - self.started).as_nanos() % period.as_nanos();
        now + (period - Duration::from_nanos(u64::try_from(into_period).unwrap_or(0)))
    }
}

impl Entry {
    /// Whether no wakeup depends on its next probe.
    fn can_wait(&self) -> bool {
        self.is_awake || self.failures > 0 || self.cover != Cover::None && self.is_verified
    }

    /// Makes the outbox's relay read, if it has one.
    fn ring(&self) {
        self.bell.iter().for_each(|bell| bell.ring(self.cover != Cover::None));
    }

    fn set_cover(&mut self, cover: Cover) {
        if std::mem::replace(&mut self.cover, cover) != cover {
            self.ring();
        }
    }

    fn uncover(&mut self, unlock: &mut Vec<i64>) {
        unlock.extend(self.doorbell.filter(|_| self.cover == Cover::Ours));
        self.set_cover(Cover::None);
    }

    fn wake(&mut self, seen: Option<String>) {
        (self.is_awake, self.is_empty, self.seen, self.left) = (true, false, seen, None);
    }
}

#[cfg(test)]
mod tests;
