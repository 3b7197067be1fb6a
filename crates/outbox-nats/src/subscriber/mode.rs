//! Decides how the reader reads its next batch. No I/O.
//!
//! The reader normally pulls new messages from the consumer. It needs a catch-up for messages that the consumer has
//! already delivered, to any subscriber, and that are not acknowledged.

use outbox_core::SubscribeError;

use super::batch::{Batch, BatchKind};
use super::reread::Method;

/// How one batch is read.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Normal,
    /// Read the consumer's state and settings even if the pull has clearly skipped nothing, and have the server confirm
    /// the batch's acknowledgement.
    CheckConsumer,
    /// Catch up before the next pull.
    StartCatchUp,
    /// Start a new catch-up that fetches the messages one by one, even if another is unfinished. The last read failed,
    /// possibly because the client cannot parse one of them.
    Recover,
}

impl Mode {
    /// Returns the mode that follows a read in this mode.
    ///
    /// A requested catch-up is not carried over, even if the read has served a rewind instead. No message is skipped
    /// because of that: every pull is checked for gaps.
    pub(super) fn for_next_batch(self, result: &Result<Batch, SubscribeError>) -> Self {
        match result {
            // Recovery can keep failing, for example for lack of permission, so do not try it twice in a row.
            Err(_) if self == Self::Recover => Self::Normal,
            Err(_) => Self::Recover,
            // An empty pull returns before it checks the consumer, so the next batch must do that.
            Ok(batch) if self == Self::CheckConsumer && batch.kind == BatchKind::EmptyPull => Self::CheckConsumer,
            Ok(_) => Self::Normal,
        }
    }

    pub(super) const fn starts_catch_up(self) -> bool {
        matches!(self, Self::StartCatchUp | Self::Recover)
    }

    pub(super) const fn reread_method(self) -> Method {
        match self {
            Self::Recover => Method::OneByOne,
            Self::Normal | Self::CheckConsumer | Self::StartCatchUp => Method::Bulk,
        }
    }
}
