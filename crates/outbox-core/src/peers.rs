//! What a relay knows about the other relays, from the reports that they store with their leases.
//!
//! A relay that cannot deliver uses [`Peers`] to decide whether another relay would do better, and so whether to yield.

use crate::{BreakerState, Condition, RouteReport};

/// Whether other relays could deliver a route's events. A relay that cannot deliver yields its buckets to them.
///
/// A *peer* is another live relay with the same route configuration, that is, the same list of routes. One that
/// sends the route to another address counts as having a different configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peers {
    /// A peer takes buckets, whether or not it can deliver.
    pub any_serves: bool,
    /// A peer can deliver.
    pub any_works: bool,
    /// A peer reports a [fault](RouteReport::fault).
    pub any_fails: bool,
    /// A peer that takes buckets reaches the destination, but [is refused](RouteReport::is_refused).
    pub any_is_refused: bool,
    /// A peer has published an event since its previous report.
    pub any_publishes: bool,
    /// The [paused topics](RouteReport::paused_topics) of the peers that can deliver.
    pub paused_topics: Vec<String>,
    /// A relay with a different route configuration can deliver on all of its routes.
    pub other_routes_work: bool,
    /// A relay with a different route configuration owns buckets.
    pub other_routes_are_active: bool,
}

impl Peers {
    /// Includes a peer, given what it stored with its last lease renewal.
    pub fn add(&mut self, condition: &Condition, report: &RouteReport) {
        self.any_serves |= !report.has_yielded;
        self.any_fails |= report.fault.is_some();
        self.any_is_refused |= report.is_refused && !report.has_yielded;
        self.any_publishes |= report.published_per_minute > 0;

        if can_deliver(condition, report) {
            self.any_works = true;
            self.paused_topics.extend_from_slice(&report.paused_topics);
        }
    }

    /// Includes a relay with a different route configuration, given what it stored for each of its routes.
    pub fn add_other(&mut self, routes: &[(Condition, RouteReport)]) {
        self.other_routes_work |= routes.iter().all(|(condition, report)| can_deliver(condition, report));
    }
}

/// Whether a relay can deliver a route's events.
///
/// A database error does not count. The relay still renews its lease, and may have failed in only one kind of call.
fn can_deliver(condition: &Condition, report: &RouteReport) -> bool {
    if let Some(can_deliver) = report.can_deliver {
        return can_deliver;
    }

    // Releases before 0.1.5 do not report `can_deliver`, so it is inferred from their condition.
    let reaches_destination = condition.breaker == Some(BreakerState::Closed) && condition.destination_error.is_none();
    let is_stalled = condition.paused_topics > 0 && report.published_per_minute == 0;
    reaches_destination && !is_stalled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_of_an_earlier_release_is_judged_by_its_condition() {
        for (condition, report, works) in [
            (r#"{"breaker":"closed"}"#, "{}", true),
            ("{}", "{}", false),
            (r#"{"breaker":"closed","destination_error":"lost"}"#, "{}", false),
            (r#"{"breaker":"closed","paused_topics":1}"#, "{}", false),
            (r#"{"breaker":"closed","paused_topics":1}"#, r#"{"published_per_minute":60}"#, true),
            (r#"{"breaker":"closed"}"#, r#"{"can_deliver":false}"#, false),
            (r#"{"database_error":"denied"}"#, r#"{"can_deliver":true}"#, true),
        ] {
            let mut peers = Peers::default();
            peers.add(&Condition::from_json(condition).unwrap(), &serde_json::from_str(report).unwrap());
            assert_eq!((peers.any_serves, peers.any_works), (true, works), "{condition} {report}");
        }
    }
}
