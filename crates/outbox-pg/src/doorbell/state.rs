//! When a relay may sleep, and what it owes to others when it wakes: the doorbell's policy, without I/O.
//!
//! Producers ask for the *key* in shared mode when they insert, and hold it until after their commit is visible. Whoever
//! can't have it notifies. So the key, held exclusively by a relay, means "ring": from then on each commit does.

/// How a sleeping relay is covered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Holder {
    /// It holds the key itself.
    ThisRelay,
    /// Another relay holds it, and notifies when it gives it back.
    OtherRelay,
}

impl Holder {
    /// Whether it matters that a relay has given the key back: not to the one that has got it since. It would give the
    /// key back in its turn, and so on, and each event would wake every relay again and again.
    #[must_use]
    pub(super) const fn wakes_on_release(self) -> bool {
        matches!(self, Self::OtherRelay)
    }
}

/// Who has rung.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Notification {
    /// A producer, with its commit.
    Commit,
    /// A relay that has given the key back.
    Release,
}

/// What the answer to a try for the key can be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum LockResult {
    /// It is ours.
    Acquired,
    /// Another relay holds it exclusively.
    HeldByRelay,
    /// Producers hold it: there is work, or there will be in a moment.
    HeldByProducers,
}

/// Where a relay stands, and so what it does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum State {
    /// Its routes read on their own until all of them find nothing.
    Awake,
    /// Forgets notifications that have come, then asks for the key.
    Locking,
    /// Lets each route read once more: what was committed before the key was held has not rung.
    Verifying(Holder),
    /// Waits for a notification, or for the fallback.
    Asleep(Holder),
    /// Gives the key back, and then notifies those whom it covered: never the other way round.
    Unlocking,
}

/// What happened meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Input {
    /// All routes have read and found nothing.
    Idle,
    /// A route has found something.
    EventsFound,
    /// A commit has rung.
    CommitNotified,
    /// The relay that covered this one has given the key back.
    ReleaseNotified,
    /// There may be something: one read tells, and whoever holds the key may keep it.
    Recheck,
    /// For long nobody has told that another relay still holds the key.
    HolderUnconfirmed,
    /// The answer to a try for the key.
    LockAttempted(LockResult),
    /// The key is given back.
    Unlocked,
}

impl From<Notification> for Input {
    fn from(notification: Notification) -> Self {
        match notification {
            Notification::Commit => Self::CommitNotified,
            Notification::Release => Self::ReleaseNotified,
        }
    }
}

impl Input {
    /// What a ring and what it leads to come to where commits are rare: each of them may ring, so nobody has to wake for the
    /// next, and among many relays an event costs all but one a single read.
    #[must_use]
    pub(super) const fn at_low_rate(self) -> Self {
        match self {
            Self::EventsFound | Self::CommitNotified => Self::Recheck,
            input => input,
        }
    }
}

impl State {
    /// The state that follows. What makes no sense in a state leaves it as it is.
    #[must_use]
    pub(super) const fn next(self, input: Input) -> Self {
        match (self, input) {
            (Self::Unlocking, Input::Unlocked)
            | (Self::Locking, Input::LockAttempted(LockResult::HeldByProducers))
            | (
                Self::Verifying(Holder::OtherRelay) | Self::Asleep(Holder::OtherRelay),
                Input::EventsFound | Input::CommitNotified | Input::ReleaseNotified,
            ) => Self::Awake,
            // Whoever covered us may have died: asking again tells.
            (Self::Awake, Input::Idle)
            | (Self::Verifying(Holder::OtherRelay) | Self::Asleep(Holder::OtherRelay), Input::HolderUnconfirmed) => {
                Self::Locking
            }
            (Self::Locking, Input::LockAttempted(LockResult::Acquired)) => Self::Verifying(Holder::ThisRelay),
            (Self::Verifying(holder) | Self::Asleep(holder), Input::Recheck) => Self::Verifying(holder),
            (Self::Locking, Input::LockAttempted(LockResult::HeldByRelay)) => Self::Verifying(Holder::OtherRelay),
            (Self::Verifying(holder), Input::Idle) => Self::Asleep(holder),
            // At once, whatever is found: an idle holder beside a busy relay makes every commit notify.
            (
                Self::Verifying(Holder::ThisRelay) | Self::Asleep(Holder::ThisRelay),
                Input::EventsFound | Input::CommitNotified,
            ) => Self::Unlocking,
            (state, _) => state,
        }
    }

    /// Whether the key is ours, so that each commit rings.
    #[must_use]
    pub(super) const fn holds_lock(self) -> bool {
        matches!(self, Self::Verifying(Holder::ThisRelay) | Self::Asleep(Holder::ThisRelay))
    }

    /// Whether routes may poll on their own.
    #[must_use]
    pub(super) const fn is_awake(self) -> bool {
        matches!(self, Self::Awake | Self::Unlocking)
    }
}

#[cfg(test)]
mod tests;
