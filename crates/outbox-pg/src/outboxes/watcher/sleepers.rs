//! Decides when to probe each outbox of a database, when to take its doorbell lock and when it needs a turn. Pure.
//!
//! No wakeup is lost, by the [doorbell argument](crate::doorbell): an outbox is *covered* while a relay holds its lock
//! and this session listens, and it is probed once more after it becomes covered. An outbox that is not covered is
//! polled. Covered outboxes are still probed occasionally, for scheduled events and in case the lock's holder has died.

use std::collections::HashMap;
use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

use crate::SchemaName;
use crate::outboxes::probe::{Backlog, Probe, Probed, Target};

/// The most outboxes in one probe. Each takes up to 14 locks, and notifications wait while the probe runs.
const CHUNK: usize = 25;

/// The time per outbox between probes of covered outboxes, which limits them to 100 per second and database.
const SWEEP_PACE: Duration = Duration::from_millis(10);

/// The same for polled outboxes: 500 per second.
const POLL_PACE: Duration = Duration::from_millis(2);

/// How often the counts of an outbox are refreshed during its turn.
const AWAKE_INTERVAL: Duration = Duration::from_secs(5);

/// How long the process that holds an outbox's lock has to take its lease, before this one tries.
const HEAD_START: Duration = Duration::from_millis(100);

/// An outbox whose remaining events could not be published gets another turn after this long, even if it looks the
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
    /// It needs a turn. It is not reported again until [`Watcher::resume`](super::Watcher::resume) is called.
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
    /// It is waiting for its turn or having it.
    is_awake: bool,
    /// The last probe found no event of any kind.
    is_empty: bool,
    /// The work that the probe before its current turn saw.
    seen: Option<String>,
    /// The work that a complete turn has left behind, and when to try it again anyway.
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

    /// Ends an outbox's turn. `is_complete` means that the turn published everything that could be published.
    pub(super) fn resume(&mut self, schema: &SchemaName, is_complete: bool, at: Instant) {
        let Some(entry) = self.entries.get_mut(schema) else { return };
        entry.left = entry.seen.take().filter(|_| is_complete).map(|work| (work, at + REVISIT));
        (entry.is_awake, entry.is_empty, entry.due) = (false, false, at);
    }

    /// Records that a listening session with room for `max_locks` has opened, or with zero, that it has closed.
    pub(super) fn set_listening(&mut self, max_locks: usize, now: Instant) {
        self.max_locks = max_locks;
        self.unlock.clear();
        for entry in self.entries.values_mut().filter(|entry| !entry.is_awake) {
            (entry.cover, entry.due) = (Cover::None, now);
        }
    }

    pub(super) fn on_ring(&mut self, doorbell: i64, ring: Ring, now: Instant) {
        let found = self.entries.iter_mut().find(|(_, entry)| entry.doorbell == Some(doorbell));
        let Some((schema, entry)) = found.filter(|(_, entry)| !entry.is_awake) else { return };
        if ring == Ring::Commit {
            entry.left = None;
        }
        match (entry.cover, ring) {
            (Cover::Ours, Ring::Commit) => {
                entry.wake(None, now, &mut self.unlock);
                self.notices.push((schema.clone(), Notice::Ready));
            }
            (Cover::Theirs, _) | (Cover::None, Ring::Commit) => {
                (entry.cover, entry.due) = (Cover::None, entry.due.min(now + HEAD_START));
            }
            (Cover::Ours | Cover::None, Ring::Release) => {}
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
            (entry.failures, entry.is_verified) = (0, true);
            entry.is_empty = work.is_none() && due_in.is_none() && backlog == Backlog::default() && !is_leased;
            entry.left.take_if(|(left, until)| Some(&*left) != work.as_ref() || *until <= now);
            if entry.is_awake || !self.wakes {
                entry.due = sweep.max(now + AWAKE_INTERVAL);
            } else if is_leased {
                entry.uncover(&mut self.unlock);
                entry.due = now + self.interval;
            } else if work.is_some() && entry.left.is_none() {
                entry.wake(work, now, &mut self.unlock);
                self.notices.push((schema, Notice::Ready));
            } else {
                let has_room = held + to_lock.len() < self.max_locks;
                to_lock.extend(doorbell.filter(|_| entry.cover != Cover::Ours && has_room));
                let next = if entry.cover == Cover::None { poll } else { sweep };
                entry.due = due_in.map_or(next, |due_in| next.min(now + due_in));
            }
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
            entry.cover = *cover;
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

    fn uncover(&mut self, unlock: &mut Vec<i64>) {
        if std::mem::replace(&mut self.cover, Cover::None) == Cover::Ours {
            unlock.extend(self.doorbell);
        }
    }

    /// Hands the outbox over for a turn. Its lock is released, so that producers stop notifying.
    fn wake(&mut self, seen: Option<String>, now: Instant, unlock: &mut Vec<i64>) {
        self.uncover(unlock);
        (self.is_awake, self.is_empty, self.seen, self.due) = (true, false, seen, now + AWAKE_INTERVAL);
    }
}

#[cfg(test)]
mod tests;
