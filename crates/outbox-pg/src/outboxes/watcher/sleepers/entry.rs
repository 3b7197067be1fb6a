//! What `Scheduler` knows about one watched outbox. No I/O.
//!
//! A process finds an outbox's work with a *probe*, a periodic query. While any process that runs relays holds the
//! outbox's *doorbell lock*, each commit sends a notification too.
//!
//! The outbox is *awake* if its relay runs in this process, *elsewhere* if it runs in another, and otherwise *asleep*.

use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

use super::next_probe::NextProbe;
use super::releases::Releases;
use super::state::{Effect, RelayEnd, State};
use crate::outboxes::channel::Channel;
use crate::outboxes::watcher::bell::Bell;

/// The delay between lock attempts while a producer's open transaction holds the lock.
pub(super) const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// One watched outbox.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) state: State,
    /// Makes the outbox's relay read. It is set while that relay runs in this process.
    relay_bell: Option<Bell>,
    /// The channel that its commits notify, once a probe has found it.
    pub(super) channel: Option<Channel>,
    pub(super) lock: Lock,
    pub(super) next_probe: NextProbe,
    /// Consecutive probes that failed.
    pub(super) probe_failures: u32,
}

impl Entry {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            state: State::new(),
            relay_bell: None,
            channel: None,
            lock: Lock { holder: Holder::None, not_before: now, blocked_attempts: 0 },
            next_probe: NextProbe::first(now),
            probe_failures: 0,
        }
    }

    pub(super) fn has_channel(&self, channel: Channel) -> bool {
        self.channel == Some(channel)
    }

    /// Whether its last probe failed.
    pub(super) fn is_failing(&self) -> bool {
        self.probe_failures > 0
    }

    pub(super) fn is_locked_here(&self) -> bool {
        self.lock.holder == Holder::ThisProcess
    }

    /// Whether no process is known to hold its lock.
    pub(super) fn is_lock_free(&self) -> bool {
        self.lock.holder == Holder::None
    }

    /// Whether its commits send notifications. They reach all listening processes, whichever of them holds the lock.
    pub(super) fn commits_notify(&self) -> bool {
        !self.is_lock_free()
    }

    pub(super) fn probe_priority(&self) -> Priority {
        // Its relay finds the work itself.
        if self.state.is_awake() {
            return Priority::Low;
        }

        // An outbox that cannot be read must not delay those that can.
        if self.is_failing() {
            return Priority::Low;
        }

        // A notification will reveal any new work.
        if self.commits_notify() && !self.next_probe.is_catch_up() {
            return Priority::Low;
        }

        Priority::High
    }

    pub(super) fn record_relay_started(&mut self, relay_bell: Bell) {
        self.state.mark_awake();
        self.relay_bell = Some(relay_bell);
        self.request_read();
    }

    pub(super) fn record_relay_stopped(&mut self, end: RelayEnd, probe_at: Instant) {
        self.state.record_relay_stopped(end, probe_at);
        self.relay_bell = None;
        self.next_probe.reschedule_as_full(probe_at);
    }

    /// Makes the outbox's relay read, if it has one here, and tells it whether commits notify.
    fn request_read(&self) {
        if let Some(bell) = &self.relay_bell {
            bell.request_read(self.commits_notify());
        }
    }

    /// Passes on work that a probe has found, if the outbox has a relay here. The probe does not say whether that is a
    /// scheduled event or a commit that did not notify, so the relay must look for both.
    pub(super) fn tell_relay_of_work(&self) {
        if let Some(bell) = &self.relay_bell {
            bell.request_scheduled_check();
            self.request_read();
        }
    }

    /// Records who holds the lock after this process has tried to take it.
    pub(super) fn record_lock_attempt(&mut self, holder: Holder, now: Instant) {
        if holder == Holder::None {
            // The attempt has failed because a producer's open transaction has the lock in shared mode.
            self.lock.blocked_attempts = self.lock.blocked_attempts.saturating_add(1);
            self.next_probe.bring_forward(now + BUSY_BACKOFF.delay(self.lock.blocked_attempts));
        } else {
            self.lock.blocked_attempts = 0;
            // A commit before the lock was taken did not notify, so one more probe must follow.
            if holder != self.lock.holder {
                self.next_probe.reschedule_as_catch_up(now);
            }
        }
        self.record_holder_and_tell_relay(holder);
    }

    /// Handles a commit notification. If it is left to another process to wake the outbox, a probe follows by
    /// `probe_at`.
    pub(super) fn record_commit(&mut self, probe_at: Instant) -> Effect {
        match self.state {
            State::Awake { .. } => {
                self.request_read();
                Effect::NotWoken
            }
            // The process that runs its relay has received the notification too.
            State::Elsewhere { .. } => Effect::NotWoken,
            State::Asleep { .. } if self.is_locked_here() => {
                self.state.mark_awake();
                self.next_probe.require_full();
                Effect::Woken
            }
            // The process that holds the lock should wake the outbox, and the probe shows whether it has.
            State::Asleep { .. } => {
                // A probe ignores *stuck* work, which an earlier relay could not publish. The commit has added to it.
                self.state.forget_stuck_work();
                self.next_probe.require_full_catch_up(probe_at);
                Effect::NotWoken
            }
        }
    }

    /// Handles a notification that a process has released the lock, or is shutting down.
    pub(super) fn record_release(&mut self, probe_at: Instant) {
        if self.lock.holder == Holder::OtherProcess {
            // The holder has let go of the lock, so commits no longer notify.
            self.record_holder_and_tell_relay(Holder::None);
            self.next_probe.require_full_catch_up(probe_at);
        } else if self.state.is_elsewhere() {
            // A process that shuts down notifies all its channels, even without their locks. The outbox's relay may
            // have run in that process.
            self.next_probe.require_full_catch_up(probe_at);
        }
    }

    /// Schedules the probe that follows a failed one. It is a *full* probe: it does not assume that the outbox is still
    /// empty.
    pub(super) fn retry_probe_at(&mut self, at: Instant) {
        self.next_probe.reschedule_as_full(at);
    }

    /// Stops assuming that any process holds the lock. Commits may then not notify, so a probe is due at once.
    pub(super) fn forget_lock_and_probe(&mut self, now: Instant) {
        self.record_holder_and_tell_relay(Holder::None);
        self.next_probe.reschedule(now);
    }

    /// Makes this process neither hold nor try the lock before `until`.
    pub(super) fn suspend_lock(&mut self, until: Instant, releases: &mut Releases) {
        self.lock.not_before = until;

        if self.is_locked_here() {
            self.give_up_lock(releases);
            // A lock is tried only after a probe, so one must run when the suspension ends.
            self.next_probe.bring_forward(until);
        }
    }

    /// Stores the channel that a probe has found, and gives up the previous one if that was another.
    ///
    /// The channel is unknown at first. It changes if the table is replaced, or its trigger is added or removed.
    pub(super) fn replace_channel(&mut self, channel: Option<Channel>, releases: &mut Releases) {
        if self.channel != channel {
            self.give_up_channel(releases);
            self.channel = channel;
        }
    }

    /// Gives up the lock, and forgets the channel. Adds to `releases` what the database session must let go of.
    pub(super) fn give_up_channel(&mut self, releases: &mut Releases) {
        self.give_up_lock(releases);
        if let Some(channel) = self.channel.take() {
            releases.to_unlisten.push(channel);
        }
    }

    /// Stops relying on the lock, whichever process holds it. If this one does, the session must release it.
    fn give_up_lock(&mut self, releases: &mut Releases) {
        if self.is_locked_here()
            && let Some(channel) = self.channel
        {
            releases.to_unlock.push(channel);
        }
        self.record_holder_and_tell_relay(Holder::None);
    }

    /// Records the lock's holder. If that has changed, makes the relay read, because a commit between the two holders
    /// did not notify.
    fn record_holder_and_tell_relay(&mut self, holder: Holder) {
        if self.lock.holder != holder {
            self.lock.holder = holder;
            self.request_read();
        }
    }
}

/// The order in which due probes run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// New events may be waiting for this probe to find them.
    High,
    Low,
}

/// An outbox's doorbell lock.
#[derive(Debug)]
pub(super) struct Lock {
    pub(super) holder: Holder,
    /// The lock is not tried before this time.
    pub(super) not_before: Instant,
    /// Consecutive attempts that a producer has blocked. Producers hold the lock in shared mode while they write.
    pub(super) blocked_attempts: u32,
}

/// Which of the processes that run relays holds an outbox's doorbell lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::outboxes::watcher) enum Holder {
    /// None of them. The lock is free, or only producers hold it.
    None,
    ThisProcess,
    OtherProcess,
}
