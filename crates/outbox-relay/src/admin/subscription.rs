//! The state of a consumer's subscription, combined from the reports of its replicas.

use std::collections::BTreeMap;

use outbox_core::SourceReport;
use serde::Serialize;
use utoipa::ToSchema;

use crate::problems::NOT_RECEIVING_YET;

#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Subscription {
    /// Names the consumer and the subscription.
    pub(crate) description: String,
    /// That of the replica which does best.
    pub(crate) state: SubscriptionState,
    /// Why no replica receives.
    pub(crate) problem: Option<String>,
    /// The messages at the broker that no replica has acknowledged yet. Null if unknown.
    pub(crate) lag: Option<u64>,
}

/// `standing_by` means that the broker gives the messages to another client, which may have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SubscriptionState {
    Receiving,
    StandingBy,
    NotReceiving,
}

impl Subscription {
    /// Returns one entry per description, sorted.
    pub(crate) fn combine(reports: impl IntoIterator<Item = SourceReport>) -> Vec<Self> {
        let mut combined: BTreeMap<String, Self> = BTreeMap::new();
        for report in reports {
            let replica = Self::of_replica(report);
            match combined.get_mut(&replica.description) {
                Some(known) => known.merge(replica),
                None => {
                    combined.insert(replica.description.clone(), replica);
                }
            }
        }
        combined.into_values().collect()
    }

    /// Whether the report is from a replica's startup. The next one is seconds later, so it may be receiving by now.
    pub(crate) fn is_starting(&self) -> bool {
        self.problem.as_deref() == Some(NOT_RECEIVING_YET)
    }

    fn of_replica(report: SourceReport) -> Self {
        let state = match report.problem {
            Some(_) => SubscriptionState::NotReceiving,
            None if report.is_standby => SubscriptionState::StandingBy,
            None => SubscriptionState::Receiving,
        };
        Self { description: report.description, state, problem: report.problem, lag: report.lag }
    }

    fn merge(&mut self, replica: Self) {
        // Each replica reports the lag of the whole subscription.
        self.lag = self.lag.max(replica.lag);

        // The states are ordered from the best to the worst.
        if replica.state < self.state {
            self.state = replica.state;
            self.problem = replica.problem;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_has_the_state_of_its_best_replica_and_the_highest_lag() {
        let report = |problem: Option<&str>, is_standby, lag| {
            let mut report = SourceReport::default();
            report.problem = problem.map(str::to_owned);
            report.is_standby = is_standby;
            report.lag = lag;
            report
        };
        let mut reports = vec![report(Some("down"), false, None), report(None, true, Some(7))];
        let summary = |reports: &[SourceReport]| {
            let [only] = <[Subscription; 1]>::try_from(Subscription::combine(reports.to_vec())).unwrap();
            (only.state, only.problem, only.lag)
        };
        assert_eq!(summary(&reports), (SubscriptionState::StandingBy, None, Some(7)));
        reports.push(report(None, false, Some(5)));
        assert_eq!(summary(&reports), (SubscriptionState::Receiving, None, Some(7)));
    }
}
