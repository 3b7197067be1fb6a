//! Tracks the failover check, which shows whether the buffered events come from a server that has been replaced.
//!
//! Any read fails if the database has been restarted or replaced, so the check only has to succeed.
//!
//! A webhook's transaction cannot be tied to one database server, as that of a Rust handler is. After a failure, a
//! consumer's route therefore makes this check before it publishes again.

/// The progress of the check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailoverCheck {
    NotNeeded,
    Due,
    /// The read has been sent. If it fails, `Pipeline::handle` makes the check due again, as after any failed read.
    Sent,
}

impl FailoverCheck {
    /// Begins the check if it is due, and returns whether the caller must now send it.
    pub(super) fn try_begin(&mut self) -> bool {
        let is_due = *self == Self::Due;
        if is_due {
            *self = Self::Sent;
        }
        is_due
    }

    pub(super) fn cancel_if_due(&mut self) {
        if *self == Self::Due {
            *self = Self::NotNeeded;
        }
    }

    /// Ends the check, unless another failure has made it due again since it was sent.
    pub(super) fn record_success(&mut self) {
        if *self == Self::Sent {
            *self = Self::NotNeeded;
        }
    }
}
