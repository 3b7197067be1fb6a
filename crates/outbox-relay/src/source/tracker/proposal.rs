//! The result of a checkpoint.

use outbox_core::Position;
use outbox_pg::unstable::{Jump, Revision, Watermarks};

use super::partition::StaleSurvey;
use super::rule::Decision;

/// What a checkpoint is about to write. The tracker adopts it only once the transaction has committed.
#[derive(Debug)]
pub(in crate::source) struct Proposal {
    pub(super) watermarks_as_read: Watermarks,
    /// If what is known about the broker is out of date, the checkpoint commits without changing anything.
    pub(super) decision: Result<Decision, StaleSurvey>,
}

impl Proposal {
    /// Returns the watermarks and jumps to write.
    pub(in crate::source) fn revision(&self) -> Revision {
        match &self.decision {
            Ok(decision) => decision.revision.clone(),
            Err(StaleSurvey) => Revision::default(),
        }
    }

    /// Returns the ranges that the watermarks jump over without stored messages. Operators see them as gaps.
    pub(in crate::source) fn jumps(&self) -> &[Jump] {
        match &self.decision {
            Ok(decision) => &decision.revision.jumps,
            Err(StaleSurvey) => &[],
        }
    }
}

/// What the caller does after a checkpoint.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::source) enum AfterCheckpoint {
    Continue,
    /// Discard any batch, and receive these partitions again from these positions.
    Rewind(Vec<(String, Position)>),
    /// Discard any batch and survey the broker again, because the last survey is out of date.
    StaleSurvey,
}
