//! Decides when to look for work in each outbox of a database, and when to start a relay for it. No I/O.
//!
//! No relay runs for a sleeping outbox. One that has work is woken with a [`Notice::Ready`], after
//! which the process starts a relay for it.
//!
//! There are two ways to find work:
//!
//! - A probe queries for it, and also shows whether the outbox has an owner.
//! - While some process holds an outbox's doorbell lock, each commit notifies the outbox's channel. A process holds its
//!   locks, and receives the notifications, on the one session that runs `LISTEN`.
//!
//! The [`Scheduler`] passes each input to the outbox's `Entry`, and collects the outputs. The module `schedule` decides
//! when each outbox is probed next, and `batch` which of them are probed together.

mod batch;
mod entry;
mod next_probe;
mod pace;
mod releases;
mod schedule;
mod state;

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use self::entry::Entry;
pub(super) use self::entry::Holder;
pub(super) use self::releases::Releases;
use self::schedule::Schedule;
pub(super) use self::state::RelayEnd;
use self::state::{Duty, Effect};
use super::bell::Bell;
use crate::SchemaName;
use crate::outboxes::channel::Channel;
use crate::outboxes::probe::{Backlog, Probe, ProbeResult, Target, Work};

/// How long this process leaves an outbox's lock alone after notifications have become too frequent.
const SUSPENSION: Duration = Duration::from_secs(2);

/// All listening processes get a notification, and the lock's holder wakes the outbox at once. The others wait this
/// long before they probe, so that they usually find its relay as the owner and start no second relay.
const HEAD_START: Duration = Duration::from_millis(100);

/// Makes the decisions for all outboxes of one database, with or without a relay.
///
/// The task that watches the database passes each input to a method. Afterwards it collects the outputs, with
/// [`take_notices`](Self::take_notices) and [`take_releases`](Self::take_releases).
#[derive(Debug)]
pub(super) struct Scheduler {
    entries: HashMap<SchemaName, Entry>,

    mode: Mode,
    schedule: Schedule,
    /// Whether an outbox is also woken while it has an owner in another process, if that owner cannot deliver.
    is_takeover_allowed: bool,
    session: Session,

    /// Output: what to report to the process.
    notices: Vec<(SchemaName, Notice)>,
    /// Output: the locks and channels that the listening session must release.
    releases: Releases,
}

impl Scheduler {
    /// `interval` is the time between probes of an outbox whose commits do not notify. It grows with many outboxes.
    pub(super) fn new(interval: Duration, mode: Mode, now: Instant) -> Self {
        Self {
            entries: HashMap::new(),
            mode,
            schedule: Schedule::new(interval, mode, now),
            is_takeover_allowed: false,
            session: Session::Closed,
            notices: Vec::new(),
            releases: Releases::default(),
        }
    }

    pub(super) fn allow_takeover(&mut self, is_allowed: bool) {
        self.is_takeover_allowed = is_allowed;
    }

    pub(super) fn add(&mut self, schema: SchemaName, now: Instant) {
        self.entries.entry(schema).or_insert_with(|| Entry::new(now));
    }

    pub(super) fn remove(&mut self, schema: &SchemaName) {
        if let Some(mut entry) = self.entries.remove(schema) {
            entry.give_up_channel(&mut self.releases);
        }
    }

    pub(super) fn take_notices(&mut self) -> impl Iterator<Item = (SchemaName, Notice)> {
        self.notices.drain(..)
    }

    pub(super) fn take_releases(&mut self) -> Releases {
        let mut releases = std::mem::take(&mut self.releases);

        // Keep listening to a channel that another outbox has taken over, as happens when a schema is renamed.
        releases.to_unlisten.retain(|&channel| !self.is_channel_in_use(channel));
        releases
    }

    fn is_channel_in_use(&self, channel: Channel) -> bool {
        self.entries.values().any(|entry| entry.has_channel(channel))
    }

    /// Records that the process has started a relay for an outbox, which it can also do without being asked.
    /// `relay` is the handle that makes that relay read.
    pub(super) fn on_relay_started(&mut self, schema: &SchemaName, relay: Bell) {
        if let Some(entry) = self.entries.get_mut(schema) {
            entry.record_relay_started(relay);
        }
    }

    /// Records that an outbox's relay has stopped, and schedules a probe for `probe_at`.
    pub(super) fn on_relay_stopped(&mut self, schema: &SchemaName, end: RelayEnd, probe_at: Instant) {
        if let Some(entry) = self.entries.get_mut(schema) {
            entry.record_relay_stopped(end, probe_at);
        }
    }

    /// Records a new listening session, which may hold up to `max_locks` locks. It has none yet, and has missed any
    /// earlier notifications.
    pub(super) fn on_session_opened(&mut self, max_locks: usize, now: Instant) {
        self.session = Session::Open { max_locks };
        self.forget_locks_then_probe_all(now);
    }

    /// Records that the listening session has closed, which has released its locks.
    pub(super) fn on_session_closed(&mut self, now: Instant) {
        self.session = Session::Closed;
        self.forget_locks_then_probe_all(now);
    }

    /// Starts over after a change of session. No commit can be assumed to notify, so only probes find work.
    fn forget_locks_then_probe_all(&mut self, now: Instant) {
        // The old session's locks have ended with it. `to_unlisten` can stay: a needless `UNLISTEN` is harmless.
        self.releases.to_unlock.clear();

        for entry in self.entries.values_mut() {
            entry.forget_lock_then_probe_now(now);
        }
    }

    pub(super) fn on_notification(&mut self, channel: Channel, notification: Notification, now: Instant) {
        let found = self.entries.iter_mut().find(|(_, entry)| entry.has_channel(channel));
        let Some((schema, entry)) = found else { return };
        let probe_at = now + HEAD_START;

        match notification {
            Notification::Commit => {
                let effect = entry.record_commit(probe_at);
                if effect == Effect::Woken {
                    self.notices.push((schema.clone(), Notice::Ready));
                }
            }
            Notification::Handoff => entry.record_handoff(probe_at),
        }
    }

    /// Leaves the lock of `channel` alone for a while, so that its outbox's producers stop notifying.
    pub(super) fn suspend_notifications(&mut self, channel: Channel, now: Instant) {
        for entry in self.entries.values_mut().filter(|entry| entry.has_channel(channel)) {
            entry.suspend_lock(now + SUSPENSION, &mut self.releases);
        }
    }

    /// Returns when the next probe is due, or `None` if there are no outboxes.
    pub(super) fn next_probe_at(&self) -> Option<Instant> {
        self.entries.values().map(|entry| entry.next_probe.at()).min()
    }

    /// Returns the outboxes to probe now, in one query.
    pub(super) fn next_batch(&self, now: Instant) -> Vec<Target> {
        batch::select(&self.entries, self.session, now)
    }

    /// Handles the results of a probe, one for each target. Returns the channels whose locks to try.
    pub(super) fn on_probed(&mut self, targets: Vec<Target>, results: Vec<ProbeResult>, now: Instant) -> Vec<Channel> {
        let held = self.entries.values().filter(|entry| entry.is_locked_here()).count();
        let room_for_locks = self.session.max_locks().saturating_sub(held);

        let mut to_lock = Vec::new();
        for (Target { schema, .. }, result) in targets.into_iter().zip(results) {
            match result {
                Ok(probe) => {
                    self.record_successful_probe(&schema, &probe, now);

                    if to_lock.len() < room_for_locks
                        && let Some(channel) = self.lock_to_try(&schema, now)
                    {
                        to_lock.push(channel);
                    }
                }
                Err(problem) => self.record_failed_probe(schema, problem, now),
            }
        }
        to_lock
    }

    /// Returns the outbox's channel if its lock should be tried. It is tried even while another process seems to hold
    /// it, because that process may have died.
    fn lock_to_try(&self, schema: &SchemaName, now: Instant) -> Option<Channel> {
        let entry = self.entries.get(schema)?;
        let is_worth_trying = self.mode == Mode::Wake && !entry.is_lock_suspended(now) && !entry.is_locked_here();
        if is_worth_trying { entry.channel } else { None }
    }

    /// Reports what a probe has found, wakes the outbox or its relay if there is work, and schedules the next probe.
    fn record_successful_probe(&mut self, schema: &SchemaName, probe: &Probe, now: Instant) {
        let duty = self.duty(probe);
        let outbox_count = self.entries.len();
        let Some(entry) = self.entries.get_mut(schema) else { return };

        entry.record_probe_success(probe.channel, &mut self.releases);
        if let Some(seen) = Notice::seen(probe) {
            self.notices.push((schema.clone(), seen));
        }

        // If the outbox has new work and no relay, have one started.
        let effect = entry.state.apply_probe(&probe.work, duty, now);
        if effect == Effect::Woken {
            self.notices.push((schema.clone(), Notice::Ready));
        }

        // If a relay already runs here, make it read. `duty` cannot decide that: it is `LeaveToOwner` even if the owner
        // is that very relay.
        if self.mode == Mode::Wake && probe.work.needs_relay() {
            entry.tell_relay_of_work();
        }

        entry.next_probe = self.schedule.after_success(entry, probe, outbox_count, now);
    }

    /// Decides whether this process is responsible for a probed outbox. One that has an owner is normally left to it.
    fn duty(&self, probe: &Probe) -> Duty {
        let takes_over = self.is_takeover_allowed && probe.has_failing_owner && probe.work.needs_relay();
        if probe.has_owner && !takes_over {
            return Duty::LeaveToOwner;
        }

        match self.mode {
            Mode::Wake => Duty::Wake,
            Mode::Observe => Duty::Observe,
        }
    }

    fn record_failed_probe(&mut self, schema: SchemaName, problem: String, now: Instant) {
        let outbox_count = self.entries.len();
        let Some(entry) = self.entries.get_mut(&schema) else { return };

        // Any failure may mean that the schema has been renamed. Its channel then belongs to the new name's outbox.
        entry.give_up_channel(&mut self.releases);

        entry.probe_failures = entry.probe_failures.saturating_add(1);
        let retry_at = self.schedule.after_failure(entry.probe_failures, outbox_count, now);
        entry.retry_probe_at(retry_at);

        // A single failure is normal, for example while vacuum truncates the table.
        if entry.probe_failures > 1 {
            self.notices.push((schema, Notice::Failed(problem)));
        }
    }

    /// Handles the results of lock attempts: each channel, and which process holds its lock now. If none does, a
    /// producer has blocked the attempt.
    pub(super) fn on_lock_attempts(&mut self, results: &[(Channel, Holder)], now: Instant) {
        for entry in self.entries.values_mut() {
            let Some(&(_, holder)) = results.iter().find(|(channel, _)| entry.has_channel(*channel)) else {
                continue;
            };

            match holder {
                Holder::None => entry.record_lock_blocked(now),
                Holder::ThisProcess | Holder::OtherProcess => entry.record_lock_held(holder, now),
            }
        }
    }

    /// Reports every outbox as failed, because the database cannot be reached, and postpones their probes.
    pub(super) fn on_database_unreachable(&mut self, problem: &str, retry_at: Instant) {
        for (schema, entry) in &mut self.entries {
            entry.next_probe.set_time(retry_at);
            self.notices.push((schema.clone(), Notice::Failed(problem.to_owned())));
        }
    }
}

/// What the scheduler does about the outboxes that have work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// It wakes them.
    Wake,
    /// It only reports their counts, and takes no locks.
    Observe,
}

/// The database session that holds the doorbell locks and receives the notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Session {
    Closed,
    Open { max_locks: usize },
}

impl Session {
    const fn max_locks(self) -> usize {
        match self {
            Self::Closed => 0,
            Self::Open { max_locks } => max_locks,
        }
    }
}

/// An input from the database: why an outbox's channel was notified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Notification {
    /// A producer has committed events.
    Commit,
    /// This or another process has let go of the doorbell lock, or is shutting down.
    Handoff,
}

/// What a [`Watcher`](super::Watcher) has learned about an outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The outbox needs a relay. It is not reported again until [`Watcher::resume`](super::Watcher::resume) is called.
    Ready,
    /// A probe, the query that looks for work in the outbox, has succeeded.
    Seen {
        /// Its event counts.
        backlog: Backlog,
        /// Whether it has an owner: a relay, in this process or another, with a lease on it.
        is_leased: bool,
    },
    /// The outbox cannot be probed, for this reason.
    Failed(String),
}

impl Notice {
    /// Returns `None` for a probe that has timed out, because that has no counts to report.
    fn seen(probe: &Probe) -> Option<Self> {
        if probe.work == Work::Unknown {
            return None;
        }
        Some(Self::Seen { backlog: probe.backlog, is_leased: probe.has_owner })
    }
}

#[cfg(test)]
mod tests;
