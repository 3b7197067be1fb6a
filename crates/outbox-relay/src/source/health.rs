//! Combines the health of a consumer's subscriptions, for the relay's readiness, problems and metrics.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures_util::future::join_all;
use outbox_core::SourceReport;
use outbox_pg::inbox::Gap;
use parking_lot::Mutex;

use super::clash::Clash;
use super::subscription::SubscriptionHealth;
use super::upkeep::Upkeep;
use crate::metrics::Family;
use crate::metrics::intake::{DUPLICATES, LAG, RECEIVED, RECEIVING, UNHANDLED};
use crate::problems::{Code, Component, Problem};

/// The health of all subscriptions of one consumer.
#[derive(Debug)]
pub struct IntakeHealth {
    name: String,
    /// At least one.
    pub(super) subscriptions: Vec<Arc<SubscriptionHealth>>,
    /// Set while a renamed or removed consumer has left events behind that nothing handles.
    stranded: Arc<Mutex<Option<Problem>>>,
}

impl IntakeHealth {
    pub(super) fn new(name: &str, subscriptions: &[Arc<SubscriptionHealth>], upkeep: &Upkeep) -> Self {
        Self { name: name.to_owned(), subscriptions: subscriptions.to_vec(), stranded: Arc::clone(&upkeep.stranded) }
    }

    /// Reports that different redriven events had the same ID. They can come from several subscriptions, so this is
    /// simply reported for the first subscription.
    pub(super) fn report_clash_in_redrive(&self, clash: Clash) {
        self.subscriptions[0].mapping_problems.report_clash(clash);
    }

    /// Returns why no events are being received from one of the subscriptions.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        // A subscription that is still starting has a problem too, but a real failure of another is more useful.
        for subscription in &self.subscriptions {
            if !subscription.is_starting()
                && let Some(problem) = subscription.problem()
            {
                return Some(self.with_name(subscription, problem));
            }
        }

        self.subscriptions.iter().find_map(|subscription| subscription.problem())
    }

    /// Prefixes `cause` with the subscription's name, if there are several.
    fn with_name(&self, subscription: &SubscriptionHealth, cause: String) -> String {
        match &subscription.name {
            Some(name) if self.subscriptions.len() > 1 => format!("{name}: {cause}"),
            _ => cause,
        }
    }

    /// Returns the problem for the gaps that no operator has acknowledged.
    fn gap(&self) -> Option<Problem> {
        // Each subscription lists the gaps of the whole consumer, but reads them at its own times. Use the longest
        // list, so that a new gap is reported as soon as any subscription has seen it.
        let lists = self.subscriptions.iter().map(|subscription| subscription.tracking_state().gaps);
        let longest = lists.max_by_key(Vec::len)?;
        gap_problem(&longest)
    }

    /// Returns a problem if a subscription cannot track its position at the broker, so that a gap could go unnoticed.
    fn untracked(&self) -> Option<Problem> {
        self.subscriptions.iter().find_map(|subscription| {
            let cause = subscription.tracking_state().limitation?;
            Some(Problem::new(Code::PositionsUntracked, self.with_name(subscription, cause)))
        })
    }

    fn report(&self, subscription: &SubscriptionHealth) -> SourceReport {
        let mut report = SourceReport::default();
        report.description =
            format!("{}, from {}", self.name, subscription.name.as_deref().unwrap_or("its subscriber"));
        report.problem = subscription.problem();

        let results = subscription.tracking_state();
        report.lag = results.lag;
        report.is_standby = results.is_standby;
        report
    }

    pub(crate) fn received(&self) -> u64 {
        self.total(|subscription| &subscription.received)
    }

    fn total(&self, counter: fn(&SubscriptionHealth) -> &AtomicU64) -> u64 {
        self.subscriptions.iter().map(|subscription| counter(subscription).load(Relaxed)).sum()
    }

    /// Completes once each subscription has been found empty after this call.
    pub(crate) async fn drained(&self) {
        join_all(self.subscriptions.iter().map(|subscription| subscription.wait_until_drained())).await;
    }
}

impl Component for IntakeHealth {
    fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(cause) = self.problem() {
            problems.push(Problem::new(Code::IntakeFailing, cause));
        }

        // Each code is reported once, for the first subscription that has it.
        for subscription in &self.subscriptions {
            for Problem { code, cause, .. } in subscription.mapping_problems.problems() {
                if problems.iter().all(|earlier| earlier.code != code) {
                    problems.push(Problem::new(code, self.with_name(subscription, cause)));
                }
            }
        }

        if self.subscriptions.iter().any(|subscription| subscription.is_full.load(Relaxed)) {
            problems.push(Problem::new(
                Code::LocalQueueFull,
                "events are not being handled, so new ones wait at the broker",
            ));
        }

        problems.extend(self.gap());
        problems.extend(self.untracked());
        problems.extend(self.stranded.lock().clone());
        problems
    }

    /// Returns the first error other than lost messages. Those need an operator, but receiving continues.
    fn not_ready(&self) -> Option<Problem> {
        // The queued events may need a fixed handler, and a rolling deploy goes on only if this replica is ready.
        if self.subscriptions.iter().all(|subscription| subscription.is_draining()) {
            return None;
        }

        self.problems().into_iter().find(|problem| problem.is_error() && problem.code != Code::MessagesLost)
    }

    fn sources(&self) -> Vec<SourceReport> {
        self.subscriptions.iter().map(|subscription| self.report(subscription)).collect()
    }

    fn metrics(&self) -> String {
        let lags = self.subscriptions.iter().filter_map(|subscription| subscription.tracking_state().lag);
        let samples = [
            (RECEIVED, Some(self.received())),
            (DUPLICATES, Some(self.total(|subscription| &subscription.duplicates))),
            (UNHANDLED, Some(self.total(|subscription| &subscription.skipped))),
            (RECEIVING, Some(self.problem().is_none().into())),
            (LAG, lags.reduce(u64::saturating_add)),
        ];

        let mut text = String::new();
        for (Family { name, kind, help, .. }, value) in samples {
            let Some(value) = value else { continue };
            let kind = kind.as_str();
            let sample = format!("{name}{{route=\"{}\"}} {value}", self.name);
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{sample}");
        }
        text
    }
}

/// Returns the problem that names the first certain gap, or else the first possible one.
pub(crate) fn gap_problem(gaps: &[Gap]) -> Option<Problem> {
    let first = gaps.iter().find(|gap| gap.is_certain).or(gaps.first())?;

    let code = if first.is_certain { Code::MessagesLost } else { Code::PossibleGap };
    let more = if gaps.len() == 1 { String::new() } else { format!(", and {} more gaps", gaps.len() - 1) };
    Some(Problem::new(code, format!("{first}{more}")).with_since(Some(first.found_at)))
}
