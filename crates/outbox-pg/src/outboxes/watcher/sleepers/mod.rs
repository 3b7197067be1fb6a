//! Decides when to probe each outbox of a database, when to take its doorbell lock and when to wake it. No I/O.
//!
//! One process serves many outboxes, and runs a relay only for those that have work. An outbox is *awake* if its relay
//! runs here, *elsewhere* if it runs in another process, and otherwise *asleep*. To *wake* one is to report it as
//! [`Notice::Ready`], after which the process starts a relay for it.
//!
//! There are two ways to find work:
//!
//! - A *probe* is a query that looks for it. A *full* one also shows whether the outbox has an *owner*, a relay in any
//!   process. A *quick* one only confirms that the outbox is still empty.
//! - While some process holds an outbox's *doorbell lock*, each commit notifies the outbox's channel.
//!
//! An outbox is probed often enough that no commit goes unnoticed:
//!
//! | The outbox | Its next probe | Why |
//! |---|---|---|
//! | Nobody holds its lock | A *poll*, soon | Its commits do not notify. The lock is tried after each probe. |
//! | Its lock has just been taken | A *catch-up*, at once | The commits before the lock did not notify. |
//! | Its lock is held | A *sweep*, much later | Scheduled events do not notify, and the holder may die. |
//! | It is awake | A sweep | Its relay reads after each notification, and polls while nobody holds the lock. |

mod entry;
mod pace;
mod releases;
mod state;

use std::collections::HashMap;
use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

pub(super) use self::entry::Holder;
use self::entry::{Entry, Purpose};
use self::pace::Pace;
pub(super) use self::releases::Releases;
pub(super) use self::state::RelayEnd;
use self::state::{Duty, State};
use super::bell::Bell;
use crate::SchemaName;
use crate::outboxes::channel::Channel;
use crate::outboxes::probe::{Backlog, Probe, ProbeKind, ProbeResult, Target, Work};

/// The most outboxes that are probed together. Each takes up to 14 locks on tables and indexes, and notifications wait
/// while the query runs.
const MAX_BATCH: usize = 25;

/// The shortest time between probes of an outbox, if the watcher only observes and wakes none.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(5);

/// How long this process leaves an outbox's lock alone after notifications have become too frequent.
const SUSPENSION: Duration = Duration::from_secs(2);

/// All listening processes get a notification, and the lock's holder wakes the outbox at once. The others wait this
/// long before they probe, so that they usually find its relay as the owner and start no second relay.
const HEAD_START: Duration = Duration::from_millis(100);

/// The delay between probes of an outbox that cannot be read.
const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// After more consecutive failed probes than this, an outbox also waits at least until the next sweep.
const MAX_QUICK_RETRIES: u32 = 3;

/// The outboxes of one database, whether asleep or awake.
///
/// The watcher's task passes each input to a method. Afterwards it collects the outputs, with
/// [`take_notices`](Self::take_notices) and [`take_releases`](Self::take_releases).
#[derive(Debug)]
pub(super) struct Sleepers {
    entries: HashMap<SchemaName, Entry>,

    mode: Mode,
    pace: Pace,
    /// Whether an outbox is also woken while a relay in another process owns it, but cannot deliver.
    replaces_failing_owners: bool,
    session: Session,

    notices: Vec<(SchemaName, Notice)>,
    releases: Releases,
}

impl Sleepers {
    /// `interval` is the shortest time between polls of an outbox.
    pub(super) fn new(interval: Duration, mode: Mode, now: Instant) -> Self {
        Self {
            entries: HashMap::new(),
            mode,
            pace: Pace { interval, started: now },
            replaces_failing_owners: false,
            session: Session::Closed,
            notices: Vec::new(),
            releases: Releases::default(),
        }
    }

    pub(super) fn set_replaces_failing_owners(&mut self, replaces: bool) {
        self.replaces_failing_owners = replaces;
    }

    pub(super) fn add(&mut self, schema: SchemaName, now: Instant) {
        self.entries.entry(schema).or_insert_with(|| Entry::new(now));
    }

    pub(super) fn remove(&mut self, schema: &SchemaName) {
        if let Some(mut entry) = self.entries.remove(schema) {
            self.releases.give_up_channel(&mut entry);
        }
    }

    /// Returns what to report to the process.
    pub(super) fn take_notices(&mut self) -> impl Iterator<Item = (SchemaName, Notice)> {
        self.notices.drain(..)
    }

    /// Returns the locks and channels that the listening session must release.
    pub(super) fn take_releases(&mut self) -> Releases {
        let mut releases = std::mem::take(&mut self.releases);

        // After a schema has been renamed, its channel may already belong to the outbox with the new name.
        releases.to_unlisten.retain(|&channel| !self.entries.values().any(|entry| entry.has_channel(channel)));
        releases
    }

    /// Records that a relay has started for an outbox. The process can start one without being asked.
    pub(super) fn on_relay_started(&mut self, schema: &SchemaName, relay: Bell) {
        let Some(entry) = self.entries.get_mut(schema) else { return };

        entry.state.mark_awake();
        entry.relay = Some(relay);
        entry.request_read();
    }

    /// Records that an outbox's relay has stopped, so that it is asleep again, and schedules a probe for `probe_at`.
    pub(super) fn on_relay_stopped(&mut self, schema: &SchemaName, end: RelayEnd, probe_at: Instant) {
        let Some(entry) = self.entries.get_mut(schema) else { return };

        entry.state.record_relay_stopped(end, probe_at);
        entry.relay = None;
        entry.next_probe.kind = ProbeKind::Full;
        entry.next_probe.at = probe_at;
    }

    /// Records that a new listening session may hold `max_locks`.
    pub(super) fn on_session_opened(&mut self, max_locks: usize, now: Instant) {
        self.session = Session::Open { max_locks };
        self.forget_locks_and_probe_all(now);
    }

    /// Records that the listening session has closed, which has released its locks.
    pub(super) fn on_session_closed(&mut self, now: Instant) {
        self.session = Session::Closed;
        self.forget_locks_and_probe_all(now);
    }

    /// With no lock known to be held, no commit can be assumed to notify, so only probes find work.
    fn forget_locks_and_probe_all(&mut self, now: Instant) {
        self.releases.to_unlock.clear();

        for entry in self.entries.values_mut() {
            entry.record_holder_and_tell_relay(Holder::NoRelay);
            entry.next_probe.at = now;
        }
    }

    pub(super) fn on_notification(&mut self, channel: Channel, notification: Notification, now: Instant) {
        let found = self.entries.iter_mut().find(|(_, entry)| entry.has_channel(channel));
        let Some((schema, entry)) = found else { return };
        let after_head_start = now + HEAD_START;

        match notification {
            Notification::Commit => match entry.state {
                // If the relay runs elsewhere, this does nothing. That process has received the notification too.
                State::Awake { .. } | State::Elsewhere { .. } => entry.request_read(),
                State::Asleep { .. } if entry.is_locked_here() => {
                    entry.state.mark_awake();
                    entry.next_probe.kind = ProbeKind::Full;
                    self.notices.push((schema.clone(), Notice::Ready));
                }
                // The process that holds the lock should wake the outbox. The probe shows whether it has.
                State::Asleep { .. } => {
                    entry.state.forget_stuck_work();
                    entry.next_probe.require_full_catch_up(after_head_start);
                }
            },
            Notification::Release => entry.record_release(after_head_start),
        }
    }

    /// Leaves the lock of `channel` alone for a while, so that its outbox's producers stop notifying.
    pub(super) fn suspend_notifications(&mut self, channel: Channel, now: Instant) {
        for entry in self.entries.values_mut().filter(|entry| entry.has_channel(channel)) {
            entry.lock.not_before = now + SUSPENSION;
            if entry.is_locked_here() {
                self.releases.give_up_lock(entry);
                entry.next_probe.bring_forward(now + SUSPENSION);
            }
        }
    }

    /// Returns when the next probe is due, or `None` if there are no outboxes.
    pub(super) fn next_probe_at(&self) -> Option<Instant> {
        self.entries.values().map(|entry| entry.next_probe.at).min()
    }

    /// Returns the next batch of outboxes to probe.
    pub(super) fn next_batch(&self, now: Instant) -> Vec<Target> {
        let mut due: Vec<_> = self.entries.iter().filter(|(_, entry)| entry.next_probe.at <= now).collect();
        due.sort_unstable_by_key(|(_, entry)| (entry.probe_priority(), entry.next_probe.at));

        // One error aborts the query for a whole batch. An outbox whose last probe failed is therefore probed alone
        // when it is first in this order, and otherwise left out.
        if let Some((schema, entry)) = due.first()
            && entry.is_failing()
        {
            return vec![self.target(schema, entry)];
        }

        due.retain(|(_, entry)| !entry.is_failing());
        due.iter().take(MAX_BATCH).map(|(schema, entry)| self.target(schema, entry)).collect()
    }

    fn target(&self, schema: &SchemaName, entry: &Entry) -> Target {
        // Before this process takes a free lock, it must know whether the outbox has an owner. A quick probe does not
        // show that.
        let may_take_free_lock = self.session != Session::Closed && !entry.commits_notify();
        let kind = if may_take_free_lock { ProbeKind::Full } else { entry.next_probe.kind };

        Target { schema: schema.clone(), kind }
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
                    self.schedule_next_probe(&schema, probe.due_in, now);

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
        let is_worth_trying = self.mode == Mode::Wake && entry.lock.not_before <= now && !entry.is_locked_here();
        if is_worth_trying { entry.channel } else { None }
    }

    /// Updates an outbox's state from a successful probe, and wakes the outbox or its relay if there is work.
    fn record_successful_probe(&mut self, schema: &SchemaName, probe: &Probe, now: Instant) {
        let duty = self.duty(probe);
        let Some(entry) = self.entries.get_mut(schema) else { return };
        entry.probe_failures = 0;

        // A probe that has timed out still shows that the outbox is readable, but it has no counts to report.
        if probe.work != Work::Unknown {
            self.notices.push((schema.clone(), Notice::Seen { backlog: probe.backlog, is_leased: probe.has_owner }));
        }

        // The channel is unknown at first. It changes if the table is replaced, or its trigger is added or removed.
        if entry.channel != probe.channel {
            self.releases.give_up_channel(entry);
            entry.channel = probe.channel;
        }

        let was_awake = entry.state.is_awake();
        entry.state.apply_probe(&probe.work, duty, now);
        if entry.state.is_awake() && !was_awake {
            self.notices.push((schema.clone(), Notice::Ready));
        }

        // Only a full probe shows whether another process is still the owner.
        let needs_full_probe = probe.has_events() || entry.state.is_elsewhere();
        entry.next_probe.kind = if needs_full_probe { ProbeKind::Full } else { ProbeKind::Quick };
        entry.next_probe.purpose = Purpose::Routine;

        if self.mode == Mode::Wake && probe.work.needs_relay() {
            entry.tell_relay_of_work();
        }
    }

    /// Decides what this process does about a probed outbox. One that has an owner is normally left to it.
    fn duty(&self, probe: &Probe) -> Duty {
        let replaces_owner = self.replaces_failing_owners && probe.has_failing_owner && probe.work.needs_relay();
        if probe.has_owner && !replaces_owner {
            return Duty::LeaveToOwner;
        }

        match self.mode {
            Mode::Wake => Duty::Serve,
            Mode::Observe => Duty::Observe,
        }
    }

    /// Schedules the probe that follows a successful one. `due_in` is the time until the outbox's next retry or
    /// scheduled event is due.
    fn schedule_next_probe(&mut self, schema: &SchemaName, due_in: Option<Duration>, now: Instant) {
        let poll = self.pace.next_poll(self.entries.len(), now);
        let sweep = self.pace.next_sweep(self.entries.len(), now);
        let Some(entry) = self.entries.get_mut(schema) else { return };

        if self.mode == Mode::Observe {
            entry.next_probe.at = sweep.max(now + OBSERVE_INTERVAL);
            return;
        }

        entry.next_probe.at = if entry.commits_notify() || entry.state.is_awake() { sweep } else { poll };
        if let Some(due_in) = due_in {
            entry.next_probe.bring_forward(now + due_in);
        }

        // A lock is tried only after a probe. After `suspend_notifications`, one must run when the suspension ends.
        if entry.lock.not_before > now {
            entry.next_probe.bring_forward(entry.lock.not_before);
        }
    }

    fn record_failed_probe(&mut self, schema: SchemaName, problem: String, now: Instant) {
        let sweep = self.pace.next_sweep(self.entries.len(), now);
        let Some(entry) = self.entries.get_mut(&schema) else { return };

        // The schema may have been renamed. Its table keeps its channel, so that may now be another outbox's.
        self.releases.give_up_channel(entry);

        entry.probe_failures = entry.probe_failures.saturating_add(1);
        let earliest = if entry.probe_failures > MAX_QUICK_RETRIES { sweep } else { now };
        entry.next_probe.at = earliest.max(now + FAILURE_BACKOFF.delay(entry.probe_failures));
        entry.next_probe.kind = ProbeKind::Full;

        // A single failure is normal, for example while vacuum truncates the table.
        if entry.probe_failures > 1 {
            self.notices.push((schema, Notice::Failed(problem)));
        }
    }

    /// Handles the results of lock attempts: each channel, and which process holds its lock now.
    pub(super) fn on_lock_attempts(&mut self, results: &[(Channel, Holder)], now: Instant) {
        for entry in self.entries.values_mut() {
            let Some(&(_, holder)) = results.iter().find(|(channel, _)| entry.has_channel(*channel)) else {
                continue;
            };
            entry.record_lock_attempt(holder, now);
        }
    }

    /// Reports every outbox as failed, because the database cannot be reached, and postpones their probes.
    pub(super) fn on_database_unreachable(&mut self, problem: &str, retry_at: Instant) {
        for (schema, entry) in &mut self.entries {
            entry.next_probe.at = retry_at;
            self.notices.push((schema.clone(), Notice::Failed(problem.to_owned())));
        }
    }
}

/// What the watcher does about the outboxes that have work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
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

/// Why an outbox's channel was notified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Notification {
    /// A producer has committed events.
    Commit,
    /// A process has released the doorbell lock, or is shutting down.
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

#[cfg(test)]
mod tests;
