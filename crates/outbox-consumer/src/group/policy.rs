//! Limits a replica's groups according to the failures of earlier ones.
//!
//! - Suspects get smaller groups, until the one at fault fails alone.
//! - After groups have contended for locks, they are serial for a while: only one runs at a time.

use std::time::Duration;

use outbox_core::Envelope;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::suspects::Suspects;
use super::{Group, GroupFailure};
use crate::failure::is_contention;

/// How long groups stay serial. The other connections handle single calls meanwhile.
const SERIAL_PERIOD: Duration = Duration::from_secs(10);

/// Decides how large the next groups may be, and whether they are serial.
#[derive(Default)]
pub(crate) struct GroupPolicy(Mutex<State>);

impl GroupPolicy {
    /// Returns how many of the first events may share a transaction, given the suspects among them.
    pub(crate) fn max_size(&self, events: &[Envelope]) -> usize {
        self.0.lock().suspects.longest_allowed_prefix(events.iter().map(|event| event.id))
    }

    pub(crate) fn is_serial(&self) -> bool {
        self.0.lock().serial_until.is_some_and(|until| Instant::now() < until)
    }

    /// Decides how the events of a failed group are tried again.
    pub(crate) fn on_failure<S>(&self, group: &Group<'_, S>, failure: &GroupFailure) {
        // A group of one call is an ordinary transaction, which is never serial.
        let has_contended = is_contention(&failure.error) && !group.is_one_call();
        let is_first_contention = has_contended && !self.is_serial();

        let mut state = self.0.lock();
        if has_contended {
            state.serial_until = Some(Instant::now() + SERIAL_PERIOD);
        }

        // Running the groups one at a time may be enough, so no event is a suspect yet.
        if is_first_contention {
            return;
        }

        let ids: Vec<i64> = failure.suspect_indexes.iter().map(|&index| group.events[index].id).collect();
        state.suspects.blame(&ids);
    }

    /// Stops treating an event as a suspect, because it has an outcome of its own.
    pub(crate) fn clear_suspect(&self, event: &Envelope) {
        self.0.lock().suspects.clear(event.id);
    }
}

#[derive(Default)]
struct State {
    suspects: Suspects,
    /// Until then, only one group of several calls runs at a time.
    serial_until: Option<Instant>,
}
