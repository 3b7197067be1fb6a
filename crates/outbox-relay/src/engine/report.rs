//! Adds the destination, ordering, publish rate and outside problems to the report that a route stores with its lease.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Condition, DestinationReport, RouteReport};
use tokio::time::Instant;

use super::executor::Executor;
use crate::Ordering;
use crate::telemetry::{DestinationFigures, LiveCounters};

/// Fills in the successive reports of one route, and computes the rates between them.
#[derive(Debug)]
pub(super) struct ReportDetails<'a> {
    destination: String,
    address: Option<String>,
    is_ordered: bool,
    counters: &'a LiveCounters,
    problems: Option<&'a dyn ProblemProvider>,
    /// When the previous report was made.
    reported_at: Instant,
    /// The count of published events at the previous report.
    published: u64,
    /// The count of each destination's acknowledgements at the previous report.
    acknowledged: Vec<u64>,
    failing_since: Option<Instant>,
}

impl<'a> ReportDetails<'a> {
    pub(super) fn new(executor: &'a Executor, problems: Option<&'a dyn ProblemProvider>, now: Instant) -> Self {
        let Executor { config, publisher, counters, .. } = executor;

        Self {
            destination: catch_unwind(AssertUnwindSafe(|| publisher.describe())).unwrap_or_default(),
            address: match &config.destination_id {
                Some(id) => Some(id.clone()),
                None => catch_unwind(AssertUnwindSafe(|| publisher.address())).unwrap_or_default(),
            },
            is_ordered: config.ordering == Ordering::Aggregate,
            counters,
            problems,
            reported_at: now,
            published: counters.published.load(Relaxed),
            acknowledged: DestinationFigures::all(counters).iter().map(|stats| stats.acknowledged).collect(),
            failing_since: None,
        }
    }

    pub(super) fn add_to(&mut self, report: &mut RouteReport, condition: &Condition, now: Instant) {
        report.destination.clone_from(&self.destination);
        report.address.clone_from(&self.address);
        report.is_ordered = self.is_ordered;
        self.add_rates(report, now);

        let is_failing = condition.database_error.is_some() || condition.paused_topics > 0 || report.locked > 0;
        if is_failing {
            self.failing_since.get_or_insert(now);
        } else {
            self.failing_since = None;
        }
        report.failing_seconds = self.failing_since.map(|since| (now - since).as_secs());

        if let Some(problems) = self.problems {
            problems.complete(report);
        }
    }

    /// Adds the rates since the previous report, for the route and for each of its destinations.
    fn add_rates(&mut self, report: &mut RouteReport, now: Instant) {
        let elapsed = now - self.reported_at;
        self.reported_at = now;

        let published = self.counters.published.load(Relaxed);
        report.published_per_minute = per_minute(published.saturating_sub(self.published), elapsed);
        self.published = published;

        for (figures, previous) in DestinationFigures::all(self.counters).into_iter().zip(&mut self.acknowledged) {
            let mut destination = DestinationReport::default();
            destination.name = figures.name;
            destination.is_up = figures.is_up;
            destination.acknowledged_per_minute = per_minute(figures.acknowledged.saturating_sub(*previous), elapsed);
            report.destinations.push(destination);

            *previous = figures.acknowledged;
        }
    }
}

/// Supplies problems and other facts from outside the engine, for a route to store with its report.
pub(crate) trait ProblemProvider: Debug + Send + Sync {
    /// Adds them to the report.
    fn complete(&self, report: &mut RouteReport);
}

fn per_minute(count: u64, elapsed: Duration) -> u64 {
    let rate = u128::from(count) * 60_000 / elapsed.as_millis().max(1);
    u64::try_from(rate).unwrap_or(u64::MAX)
}
