//! Collects the problems of a relay's components: the tasks beside its routes, such as capture from the write-ahead
//! log. The relay includes them in its readiness, and stores them in the database with each lease renewal.

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use outbox_core::{ReportedProblem, RouteReport, SourceReport};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::ProblemProvider;
use crate::telemetry::problem::{Code, Problem};

/// How long a component may keep the problem that it started with, such as not being connected, before it is listed.
/// Otherwise every deploy would show one.
const STARTUP: Duration = Duration::from_secs(10);

/// A task whose health is part of its relay's, such as a consumer's intake. Add one with
/// [`PgRelayBuilder::with_component`](crate::PgRelayBuilder::with_component). Its methods must not block.
pub trait Component: Debug + Send + Sync + 'static {
    /// Returns the current problems, at most one per code. One of [`Severity::Error`](super::Severity::Error) makes the
    /// relay unready.
    fn problems(&self) -> Vec<Problem>;

    /// Returns the problem that makes the relay unready.
    #[doc(hidden)]
    fn not_ready(&self) -> Option<Problem> {
        self.problems().into_iter().find(Problem::is_error)
    }

    /// Returns the subscriptions from which it receives.
    #[doc(hidden)]
    fn sources(&self) -> Vec<SourceReport> {
        Vec::new()
    }

    /// Returns lines in the Prometheus text format, to append to the relay's metrics.
    fn metrics(&self) -> String {
        String::new()
    }
}

/// The components of one relay.
#[derive(Debug, Default)]
pub(crate) struct Components {
    all: Vec<Arc<dyn Component>>,
    /// The problems that the components had when they were added. They are not listed during [`STARTUP`].
    initial: Vec<Problem>,
    /// When the problems were first requested, from which [`STARTUP`] counts.
    started: OnceLock<Instant>,
    /// The code and the start time of each problem that the previous call of `problems` returned.
    noticed: Mutex<Vec<(Code, Option<SystemTime>)>>,
}

impl Components {
    pub(crate) fn add(&mut self, component: Arc<dyn Component>) {
        self.initial.extend(component.problems());
        self.all.push(component);
    }

    pub(crate) fn not_ready(&self) -> Option<Problem> {
        self.all.iter().find_map(|component| component.not_ready())
    }

    pub(crate) fn metrics(&self) -> String {
        self.all.iter().map(|component| component.metrics()).collect()
    }

    /// Returns the current problems, each with the time at which it began. If a component does not know that time, it
    /// is the time at which this method first returned the problem.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let is_starting = self.started.get_or_init(Instant::now).elapsed() < STARTUP;
        let mut problems: Vec<Problem> = self.all.iter().flat_map(|component| component.problems()).collect();
        if is_starting {
            problems.retain(|problem| !self.initial.contains(problem));
        }

        let mut noticed = self.noticed.lock();
        for problem in &mut problems {
            if problem.since.is_none() {
                problem.since = match noticed.iter().find(|(code, _)| *code == problem.code) {
                    Some((_, first_listed)) => *first_listed,
                    None => Some(SystemTime::now()),
                };
            }
        }

        // Replace the whole list, so that a problem that ends and returns gets a new start time.
        *noticed = problems.iter().map(|problem| (problem.code, problem.since)).collect();
        problems
    }
}

impl ProblemProvider for Components {
    fn complete(&self, report: &mut RouteReport) {
        report.problems = self.problems().into_iter().map(to_reported).collect();
        report.sources = self.all.iter().flat_map(|component| component.sources()).collect();
    }
}

/// Converts a problem to the form that a relay stores with its lease.
fn to_reported(problem: Problem) -> ReportedProblem {
    let age = problem.since.and_then(|since| since.elapsed().ok()).unwrap_or_default();

    let mut reported = ReportedProblem::default();
    reported.code = problem.code.as_str().to_owned();
    reported.cause = problem.cause;
    reported.seconds = age.as_secs();
    reported
}

#[cfg(feature = "wal")]
impl Component for outbox_pg::wal::CaptureHealth {
    fn problems(&self) -> Vec<Problem> {
        let code = if self.halted().is_some() { Code::CaptureHalted } else { Code::CaptureStopped };

        let mut problems = Vec::new();
        if let Some(error) = self.problem() {
            problems.push(Problem::new(code, error.to_string()));
        }
        if let Some(error) = self.cleanup_problem() {
            problems.push(Problem::new(Code::CleanupFailing, error.to_string()));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Connecting;

    impl Component for Connecting {
        fn problems(&self) -> Vec<Problem> {
            vec![Problem::new(Code::IntakeFailing, "not connected yet")]
        }
    }

    #[tokio::test(start_paused = true)]
    async fn starting_component_is_unready_at_once_and_a_problem_only_later() {
        let mut components = Components::default();
        components.add(Arc::new(Connecting));
        assert!(components.not_ready().is_some() && components.problems().is_empty());
        tokio::time::advance(STARTUP).await;
        let listed = components.problems();
        assert!(listed[0].since.is_some());
        assert_eq!(components.problems(), listed);
    }
}
