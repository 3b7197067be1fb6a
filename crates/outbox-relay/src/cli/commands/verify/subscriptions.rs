//! Whether a consumer is receiving from its subscriptions, and how far behind it is.
//!
//! Each of the consumer's replicas reports the state of its subscriptions to the database.

use outbox_core::SourceReport;

use crate::admin::AdminService;
use crate::admin::failure::CommandError;

const NOT_RUNNING: &str = "the consumer is not running";

/// The state of each subscription over all running replicas. Empty if none runs.
pub(super) struct Subscriptions(Vec<State>);

enum State {
    /// The subscription works in at least one replica. `lag` is the most waiting messages that any of those reports.
    Receiving { lag: u64 },
    /// It works in none, for this reason.
    NotReceiving { reason: String },
}

impl Subscriptions {
    pub(super) async fn read(admin: &mut AdminService) -> Result<Self, CommandError> {
        let replicas = admin.read_routing().await?.members.into_iter().filter_map(|member| member.report);
        let reports = replicas.flat_map(|replica| replica.sources);

        let states = group_by_subscription(reports).iter().map(|group| State::of(group)).collect();
        Ok(Self(states))
    }

    /// Returns why the consumer receives nothing from one of its subscriptions.
    pub(super) fn why_not_receiving(&self) -> Option<String> {
        self.why_behind(u64::MAX)
    }

    /// Returns why older events may still be at the broker: the consumer is stopped or failing, or more than
    /// `normal_lag` messages wait for it.
    pub(super) fn why_behind(&self, normal_lag: u64) -> Option<String> {
        if self.0.is_empty() {
            return Some(NOT_RUNNING.to_owned());
        }

        self.0.iter().find_map(|state| match state {
            State::Receiving { lag } if *lag > normal_lag => Some(format!("{lag} messages wait at the broker")),
            State::Receiving { .. } => None,
            State::NotReceiving { reason } => Some(reason.clone()),
        })
    }
}

impl State {
    /// Combines the replicas' reports on one subscription.
    fn of(reports: &[SourceReport]) -> Self {
        let working = reports.iter().filter(|report| report.problem.is_none());
        if let Some(lag) = working.map(|report| report.lag.unwrap_or(0)).max() {
            return Self::Receiving { lag };
        }

        let problem = reports.iter().find_map(|report| report.problem.as_deref()).unwrap_or_default();
        Self::NotReceiving { reason: format!("the consumer is not receiving: {problem}") }
    }
}

/// Groups the reports by their description, which identifies the subscription. The groups keep the reports' order.
fn group_by_subscription(reports: impl Iterator<Item = SourceReport>) -> Vec<Vec<SourceReport>> {
    let mut groups: Vec<Vec<SourceReport>> = Vec::new();
    for report in reports {
        match groups.iter_mut().find(|group| group[0].description == report.description) {
            Some(group) => group.push(report),
            None => groups.push(vec![report]),
        }
    }
    groups
}
