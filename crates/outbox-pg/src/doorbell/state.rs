//! When a relay may sleep, and what it owes to others when it wakes: the doorbell's policy, without I/O.
//!
//! Producers ask for the *key* in shared mode when they insert, and hold it until after their commit is visible. Whoever
//! can't have it notifies. So the key, held exclusively by a relay, means "ring": from then on each commit does.

/// How a sleeping relay is covered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Cover {
    /// It holds the key itself.
    Own,
    /// Another relay holds it, and notifies when it gives it back.
    Other,
}

impl Cover {
    /// Whether it matters that a relay has given the key back: not to the one that has got it since. It would give the
    /// key back in its turn, and so on, and each event would wake every relay again and again.
    #[must_use]
    pub(super) const fn ends_with_return(self) -> bool {
        matches!(self, Self::Other)
    }
}

/// Who has rung.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ring {
    /// A producer, with its commit.
    Commit,
    /// A relay that has given the key back.
    Return,
}

/// What the answer to a try for the key can be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Key {
    /// It is ours.
    Got,
    /// Another relay holds it exclusively.
    Held,
    /// Producers hold it: there is work, or there will be in a moment.
    Busy,
}

/// Where a relay stands, and so what it does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Bell {
    /// Its routes read on their own until all of them find nothing.
    Awake,
    /// Forgets notifications that have come, then asks for the key.
    Asking,
    /// Lets each route read once more: what was committed before the key was held has not rung.
    Verifying(Cover),
    /// Waits for a notification, or for the fallback.
    Asleep(Cover),
    /// Gives the key back, and then notifies those whom it covered: never the other way round.
    GivingBack,
}

/// What happened meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Seen {
    /// All routes have read and found nothing.
    Nothing,
    /// A route has found something.
    Work,
    /// A commit has rung.
    Rung,
    /// The relay that covered this one has given the key back.
    Returned,
    /// There may be something: one read tells, and whoever holds the key may keep it.
    Look,
    /// For long nobody has told that another relay still holds the key.
    Doubtful,
    /// The answer to a try for the key.
    Answer(Key),
    /// The key is given back.
    GivenBack,
}

impl From<Ring> for Seen {
    fn from(ring: Ring) -> Self {
        match ring {
            Ring::Commit => Self::Rung,
            Ring::Return => Self::Returned,
        }
    }
}

impl Seen {
    /// What a ring and what it leads to come to where commits are rare: each of them may ring, so nobody has to wake for the
    /// next, and among many relays an event costs all but one a single read.
    #[must_use]
    pub(super) const fn when_rare(self) -> Self {
        match self {
            Self::Work | Self::Rung => Self::Look,
            seen => seen,
        }
    }
}

impl Bell {
    /// The state that follows. What makes no sense in a state leaves it as it is.
    #[must_use]
    pub(super) const fn after(self, seen: Seen) -> Self {
        match (self, seen) {
            (Self::GivingBack, Seen::GivenBack)
            | (Self::Asking, Seen::Answer(Key::Busy))
            | (Self::Verifying(Cover::Other) | Self::Asleep(Cover::Other), Seen::Work | Seen::Rung | Seen::Returned) => {
                Self::Awake
            }
            // Whoever covered us may have died: asking again tells.
            (Self::Awake, Seen::Nothing)
            | (Self::Verifying(Cover::Other) | Self::Asleep(Cover::Other), Seen::Doubtful) => Self::Asking,
            (Self::Asking, Seen::Answer(Key::Got)) => Self::Verifying(Cover::Own),
            (Self::Verifying(cover) | Self::Asleep(cover), Seen::Look) => Self::Verifying(cover),
            (Self::Asking, Seen::Answer(Key::Held)) => Self::Verifying(Cover::Other),
            (Self::Verifying(cover), Seen::Nothing) => Self::Asleep(cover),
            // At once, whatever is found: an idle holder beside a busy relay makes every commit notify.
            (Self::Verifying(Cover::Own) | Self::Asleep(Cover::Own), Seen::Work | Seen::Rung) => Self::GivingBack,
            (state, _) => state,
        }
    }

    /// Whether the key is ours, so that each commit rings.
    #[must_use]
    pub(super) const fn holds_key(self) -> bool {
        matches!(self, Self::Verifying(Cover::Own) | Self::Asleep(Cover::Own))
    }

    /// Whether routes may poll on their own.
    #[must_use]
    pub(super) const fn is_awake(self) -> bool {
        matches!(self, Self::Awake | Self::GivingBack)
    }
}

#[cfg(test)]
mod tests;
