//! Metrics of one destination of a publisher that has several.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::{ErrorKind, PublishError};

/// Counts the outcomes at one named destination of a fan-out.
#[derive(Debug)]
pub struct DestinationStats {
    name: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    acknowledged: u64,
    errors: BTreeMap<&'static str, u64>,
    /// Whether the latest publish call failed because of the destination.
    is_failing: bool,
    /// Whether the latest health check passed, or a publish call has followed it. `None` before the first of either.
    is_reachable: Option<bool>,
}

impl DestinationStats {
    /// Creates empty statistics. The name becomes a metric label.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), state: Mutex::default() }
    }

    /// The destination's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Records the outcomes of one publish call. Deferred events are not counted.
    pub fn record_publish<T>(&self, outcomes: &[Result<T, PublishError>]) {
        let acknowledged = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        // Only the first error counts, because later events may have been skipped to keep them in order.
        let blames_destination = failures(outcomes).next().is_some_and(|error| !blames_event(error));

        let mut state = self.state.lock();
        state.acknowledged += acknowledged as u64;
        for error in failures(outcomes) {
            *state.errors.entry(error.kind().as_str()).or_default() += 1;
        }

        state.is_failing = acknowledged == 0 && blames_destination;
        state.is_reachable = Some(true);
    }

    /// Records the result of a health check. Passing one does not make up for a failed publish call, because a
    /// destination can answer checks and still refuse events.
    pub fn record_check(&self, result: &Result<(), PublishError>) {
        self.state.lock().is_reachable = Some(result.is_ok());
    }

    /// The number of events that the destination has acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.state.lock().acknowledged
    }

    /// The number of publish failures by the [name](ErrorKind::as_str) of their kind.
    #[must_use]
    pub fn errors(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().errors.clone()
    }

    /// `false` if the destination accepted nothing in the latest publish call, through no fault of the events, or has
    /// failed a health check since. `None` before the first call or check.
    #[must_use]
    pub fn is_up(&self) -> Option<bool> {
        let state = self.state.lock();
        state.is_reachable.map(|is_reachable| is_reachable && !state.is_failing)
    }
}

/// Iterates over the errors of the events that were not deferred.
fn failures<T>(outcomes: &[Result<T, PublishError>]) -> impl Iterator<Item = &PublishError> {
    outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).filter(|error| !error.is_deferred())
}

const fn blames_event(error: &PublishError) -> bool {
    matches!(error.kind(), ErrorKind::Rejected | ErrorKind::Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_that_passes_checks_but_accepts_nothing_is_down() {
        let stats = DestinationStats::new("new");
        let failed = |kind| Err::<(), _>(PublishError::new(kind, "no").with_topic("orders"));
        assert_eq!(stats.is_up(), None);
        for kind in [ErrorKind::Throttled, ErrorKind::Unconfirmed, ErrorKind::Misconfigured] {
            stats.record_publish(&[failed(kind)]);
            stats.record_check(&Ok(()));
            assert_eq!(stats.is_up(), Some(false), "{kind:?}");
            stats.record_publish(&[Ok(()), failed(kind)]);
            assert_eq!(stats.is_up(), Some(true), "{kind:?}");
        }
        stats.record_publish(&[failed(ErrorKind::Rejected)]);
        assert_eq!(stats.is_up(), Some(true));
        stats.record_check(&failed(ErrorKind::Unavailable));
        assert_eq!(stats.is_up(), Some(false));
        stats.record_check(&Ok(()));
        assert_eq!(stats.is_up(), Some(true));
    }
}
