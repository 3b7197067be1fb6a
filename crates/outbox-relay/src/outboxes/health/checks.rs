//! The latest results of the periodic checks that concern all outboxes: of each discovery that lists outboxes, and of
//! each route's destination.
//!
//! Before its first check, each has a placeholder problem (`is_placeholder`). That keeps the process unready, but does
//! not count as a failure.

use outbox_core::Publisher;

use crate::RouteHealth;
use crate::outboxes::discovery::Lister;
use crate::problems::{Code, Problem};
use crate::publishers::fan_out::destination_stats;
use crate::telemetry::Reporter;

/// The state of one discovery.
#[derive(Debug)]
pub(super) struct ListerState {
    /// Why the discovery failed the last time.
    pub(super) error: Option<Problem>,
    /// Its last list had no outbox.
    is_empty: bool,
    /// The cause to report while it is empty.
    empty_reason: String,
}

impl ListerState {
    pub(super) fn new(lister: &Lister) -> Self {
        Self {
            error: Some(Problem::not_checked(Code::DiscoveryFailing)),
            is_empty: true,
            empty_reason: lister.empty_reason(),
        }
    }

    /// `listed` is the number of outboxes. A discovery that fails keeps its last list.
    pub(super) fn record_listing(&mut self, listed: Result<usize, String>) -> Transition {
        if let Ok(count) = listed {
            self.is_empty = count == 0;
        }
        update_problem(&mut self.error, Code::DiscoveryFailing, listed.err())
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        match &self.error {
            Some(error) => Some(error.clone()),
            None if self.is_empty => Some(Problem::new(Code::DiscoveryEmpty, &self.empty_reason)),
            None => None,
        }
    }
}

/// The state of one route, for all outboxes.
#[derive(Debug)]
pub(super) struct RouteState {
    /// The metrics that belong to no running relay: the counts of the relays that have stopped, and the statistics of
    /// the route's publisher.
    pub(super) base_metrics: RouteHealth,
    /// Why the last check of its destination failed.
    pub(super) problem: Option<Problem>,
    /// An operator has paused it on every outbox, so its problem does not affect readiness.
    pub(super) is_paused: bool,
}

impl RouteState {
    pub(super) fn new(name: &str) -> Self {
        Self {
            base_metrics: Reporter::new(name).health(),
            problem: Some(Problem::not_checked(Code::BrokerUnavailable)),
            is_paused: false,
        }
    }

    pub(super) fn name(&self) -> &str {
        self.base_metrics.name()
    }

    /// Includes the statistics of the publisher's destinations, if it has several, in the route's metrics from now on.
    pub(super) fn register_destination_stats(&self, publisher: &dyn Publisher) {
        self.base_metrics.counters.recorded.watch_destinations(&destination_stats(publisher));
    }

    /// Keeps the counts of a relay that has stopped, so that the totals never decrease.
    pub(super) fn add_final_counts(&self, stopped: &RouteHealth) {
        self.base_metrics.counters.absorb(&stopped.counters);
    }

    pub(super) fn record_check(&mut self, check: DestinationCheck) -> Transition {
        self.is_paused = matches!(check, DestinationCheck::FailedWhilePaused(_));

        let error = match check {
            DestinationCheck::Passed => None,
            DestinationCheck::Failed(error) | DestinationCheck::FailedWhilePaused(error) => Some(error),
        };
        update_problem(&mut self.problem, Code::BrokerUnavailable, error)
    }

    /// Whether the destination has been checked since the process started.
    pub(super) fn is_checked(&self) -> bool {
        self.problem.as_ref().is_none_or(|problem| !problem.is_placeholder)
    }

    pub(super) fn is_failing(&self) -> bool {
        !self.is_paused && self.is_checked() && self.problem.is_some()
    }
}

/// The result of checking a route's destination.
pub(in crate::outboxes) enum DestinationCheck {
    Passed,
    Failed(String),
    /// The check failed, but an operator has paused the route on every outbox.
    FailedWhilePaused(String),
}

/// How the result of a check differs from the previous one.
pub(super) enum Transition {
    Failed(String),
    Recovered,
    Unchanged,
}

/// Replaces `current` with the result of a check.
fn update_problem(current: &mut Option<Problem>, code: Code, error: Option<String>) -> Transition {
    let was_failing = current.as_ref().is_some_and(|problem| !problem.is_placeholder);
    *current = error.as_ref().map(|cause| Problem::new(code, cause));

    match error {
        Some(error) if !was_failing => Transition::Failed(error),
        None if was_failing => Transition::Recovered,
        _ => Transition::Unchanged,
    }
}
