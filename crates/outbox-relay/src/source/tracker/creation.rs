//! Decides what the next receive call does if the subscription does not exist at the broker. No I/O.
//!
//! A subscription that was deleted must be created again where the consumer has stopped. That takes a survey and then a
//! checkpoint.
//!
//! | After | The next receive call |
//! |---|---|
//! | The process has started | Fails (`Deferred`) |
//! | A survey that reports bounds | Fails (`Deferred`) |
//! | A checkpoint that has chosen positions | Creates the subscription there (`At`). The call after it fails again |
//! | A survey without bounds | Creates it as configured (`Configured`) |

use outbox_core::{Log, Position, Start};

/// Whether and where a missing subscription may be created now.
#[derive(Debug)]
pub(super) struct Creation(Start);

impl Creation {
    pub(super) const fn new() -> Self {
        Self(Start::Deferred)
    }

    /// `reported_logs` has the bounds of each partition. Any positions that were chosen before are now out of date.
    pub(super) fn on_survey(&mut self, reported_logs: &[Log]) {
        self.0 = if reported_logs.is_empty() { Start::Configured } else { Start::Deferred };
    }

    /// `creation_positions` is empty if the subscription exists.
    pub(super) fn on_checkpoint(&mut self, creation_positions: Vec<(Log, Position)>) {
        if !creation_positions.is_empty() {
            self.0 = Start::At(creation_positions);
        }
    }

    pub(super) const fn has_chosen_positions(&self) -> bool {
        matches!(self.0, Start::At(_))
    }

    /// Returns the instruction for one receive call. Chosen positions go out of date, so they are used only once.
    pub(super) fn take_start(&mut self) -> Start {
        if self.has_chosen_positions() { std::mem::replace(&mut self.0, Start::Deferred) } else { self.0.clone() }
    }
}
