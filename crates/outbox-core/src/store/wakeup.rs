//! The [`Wakeup`] trait, which tells an idle relay when to read again.

use std::fmt;

use async_trait::async_trait;

use crate::{Buckets, Selection};

/// Wakes an idle relay.
///
/// # Cancel safety
/// `wait` must be cancel safe: the relay drops the future whenever it has other work, and then calls it again.
#[async_trait]
pub trait Wakeup: fmt::Debug + Send {
    /// Waits until an event may have been committed or the poll interval elapses, and returns the cause.
    async fn wait(&mut self) -> WakeCause;

    /// Whether a commit would wake the relay now. The default, `None`, means that this source only polls.
    fn is_listening(&self) -> Option<bool> {
        None
    }

    /// Whether every commit that the current read may miss will end a [`wait`](Self::wait). If so, the relay waits
    /// after a read that reached the end of the outbox, instead of reading until it finds nothing. Default `false`.
    fn is_notified(&self) -> bool {
        false
    }

    /// Announces which events the route reads from now on, so that commits of other events need not wake it. The relay
    /// calls this before each read of new events, and reads whenever it gains a bucket. Does nothing by default.
    fn set_scope(&mut self, route: &Selection, buckets: Buckets) {
        let _ = (route, buckets);
    }

    /// Records the relay's activity, to avoid wakeups for events it has already read. Does nothing by default.
    fn note(&mut self, activity: Activity) {
        let _ = activity;
    }
}

/// The reason a [`Wakeup`] triggered a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WakeCause {
    /// The poll interval elapsed.
    Poll,
    /// A commit notification arrived, or another route in this process found events.
    Doorbell,
    /// The relay is making its last read before it sleeps, or a periodic read in case it missed a notification.
    Check,
}

impl WakeCause {
    /// All causes, so that metrics can report zero counts.
    pub const ALL: &[Self] = &[Self::Poll, Self::Doorbell, Self::Check];

    /// Returns the stable, lowercase name used in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Poll => "poll",
            Self::Doorbell => "doorbell",
            Self::Check => "check",
        }
    }
}

/// Route activity that is reported to its [`Wakeup`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// A read of new events is starting. If it finds nothing, the route calls [`Wakeup::wait`] next.
    Reading,
    /// A read found events, or stopped at one of its limits before it reached the end of the outbox.
    Found,
    /// The route is not reading, because ownership was lost or its reader is being reopened.
    Resting,
}
