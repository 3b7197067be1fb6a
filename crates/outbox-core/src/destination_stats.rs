//! Metrics of one destination of a publisher that has several.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::{ErrorKind, Outcome, PublishError};

/// Counts the outcomes at one named destination. See [`Publisher::destination_stats`](crate::Publisher::destination_stats).
#[derive(Debug)]
pub struct DestinationStats {
    name: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    acknowledged: u64,
    errors: BTreeMap<&'static str, u64>,
    is_up: Option<bool>,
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
    pub fn record_publish(&self, outcomes: &[Outcome]) {
        let errors =
            || outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).filter(|error| !error.is_deferred());
        let mut state = self.state();
        state.acknowledged += outcomes.iter().flatten().count() as u64;
        for error in errors() {
            *state.errors.entry(error.kind().as_str()).or_default() += 1;
        }
        // Only the first error counts, because later events may have been skipped to keep them in order.
        state.is_up = Some(!errors().next().is_some_and(is_outage));
    }

    /// Records the result of a health check.
    pub fn record_check(&self, result: &Result<(), PublishError>) {
        self.state().is_up = Some(!result.as_ref().is_err_and(is_outage));
    }

    /// The number of events that the destination has acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.state().acknowledged
    }

    /// The number of publish failures by the [name](ErrorKind::as_str) of their kind.
    #[must_use]
    pub fn errors(&self) -> BTreeMap<&'static str, u64> {
        self.state().errors.clone()
    }

    /// `false` if the latest publish call or health check showed an outage of the whole destination, and `None` before
    /// the first of them.
    #[must_use]
    pub fn is_up(&self) -> Option<bool> {
        self.state().is_up
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_outage(error: &PublishError) -> bool {
    match error.kind() {
        ErrorKind::Unavailable => true,
        ErrorKind::Unconfirmed | ErrorKind::Misconfigured => error.topic().is_none() && !error.is_ambiguous(),
        ErrorKind::Throttled | ErrorKind::Rejected | ErrorKind::Failed => false,
    }
}
