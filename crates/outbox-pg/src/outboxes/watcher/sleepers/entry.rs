//! What `Scheduler` knows about one watched outbox. No I/O.
//!
//! The outbox's next probe can be marked as full, and as a catch-up, which is urgent (see `next_probe`).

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
    /// The handle through which to make the outbox's relay read, while that runs in this process.
    relay: Option<Bell>,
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
            relay: None,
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

    pub(super) fn is_lock_suspended(&self, now: Instant) -> bool {
        now < self.lock.not_before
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

    pub(super) fn record_relay_started(&mut self, relay: Bell) {
        self.state.mark_awake();
        self.relay = Some(relay);
        self.request_read();
    }

    pub(super) fn record_relay_stopped(&mut self, end: RelayEnd, probe_at: Instant) {
        self.state.record_relay_stopped(end, probe_at);
        self.relay = None;
        self.next_probe.set_time(probe_at);
        self.next_probe.mark_full();
    }

    /// Makes the outbox's relay read, if it has one here.
    fn request_read(&self) {
        match &self.relay {
            Some(relay) if self.commits_notify() => relay.read_then_wait(),
            Some(relay) => relay.read_then_poll(),
            None => {}
        }
    }

    /// Passes on work that a probe has found, if the outbox has a relay here. The probe does not say whether that is a
    /// scheduled event or a commit that did not notify, so the relay must look for both.
    pub(super) fn tell_relay_of_work(&self) {
        if let Some(relay) = &self.relay {
            relay.request_scheduled_check();
        }
        self.request_read();
    }

    /// Records a lock attempt that a producer's open transaction has blocked. The next one follows the next probe.
    pub(super) fn record_lock_blocked(&mut self, now: Instant) {
        self.lock.blocked_attempts = self.lock.blocked_attempts.saturating_add(1);
        self.next_probe.no_later_than(now + BUSY_BACKOFF.delay(self.lock.blocked_attempts));
        self.record_holder_and_tell_relay(Holder::None);
    }

    /// Records a lock attempt after which this process or another holds the lock.
    pub(super) fn record_lock_held(&mut self, holder: Holder, now: Instant) {
        self.lock.blocked_attempts = 0;

        // A commit before the lock was taken did not notify, so one more probe must follow.
        if holder != self.lock.holder {
            self.next_probe.set_time(now);
            self.next_probe.mark_catch_up();
        }
        self.record_holder_and_tell_relay(holder);
    }

    /// Handles a commit notification. If this returns `Woken`, the caller must have a relay started.
    ///
    /// Only the lock's holder does that at once. Any other process probes by `probe_at`, in case the holder has not.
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
                self.next_probe.mark_full(); // the outbox can no longer be assumed to be empty
                Effect::Woken
            }
            State::Asleep { .. } => {
                // Probes ignore a backlog that an earlier relay was stuck on. The new event may be publishable, so the
                // next one must not.
                self.state.forget_stuck_work();
                self.require_full_catch_up_by(probe_at);
                Effect::NotWoken
            }
        }
    }

    /// Handles a process's notification that it has let go of the lock, or is shutting down.
    pub(super) fn record_handoff(&mut self, probe_at: Instant) {
        if self.lock.holder == Holder::OtherProcess {
            // The holder has let go of the lock, so commits no longer notify.
            self.record_holder_and_tell_relay(Holder::None);
            self.require_full_catch_up_by(probe_at);
        } else if self.state.is_elsewhere() {
            // A process that shuts down notifies all its channels, even without their locks. The outbox's relay may
            // have run in that process.
            self.require_full_catch_up_by(probe_at);
        }
    }

    fn require_full_catch_up_by(&mut self, at: Instant) {
        self.next_probe.no_later_than(at);
        self.next_probe.mark_full();
        self.next_probe.mark_catch_up();
    }

    /// Schedules the probe that follows a failed one, after which the outbox cannot be assumed to be empty.
    pub(super) fn retry_probe_at(&mut self, at: Instant) {
        self.next_probe.set_time(at);
        self.next_probe.mark_full();
    }

    /// Stops assuming that any process holds the lock. Commits may then not notify, so a probe is due at once.
    pub(super) fn forget_lock_then_probe_now(&mut self, now: Instant) {
        self.record_holder_and_tell_relay(Holder::None);
        self.next_probe.set_time(now);
    }

    /// Makes this process neither hold nor try the lock before `until`.
    ///
    /// Here and below, `releases` collects the locks and channels that the database session must then let go of.
    pub(super) fn suspend_lock(&mut self, until: Instant, releases: &mut Releases) {
        self.lock.not_before = until;

        if self.is_locked_here() {
            self.give_up_lock(releases);
            // A lock is tried only after a probe, so one must run when the suspension ends.
            self.next_probe.no_later_than(until);
        }
    }

    /// Records a successful probe, which has found this `channel`. Gives up the previous channel if that was another.
    ///
    /// The channel is unknown at first. It changes if the table is replaced, or its trigger is added or removed.
    pub(super) fn record_probe_success(&mut self, channel: Option<Channel>, releases: &mut Releases) {
        self.probe_failures = 0;

        if self.channel != channel {
            self.give_up_channel(releases);
            self.channel = channel;
        }
    }

    /// Gives up the lock, and forgets the channel.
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
