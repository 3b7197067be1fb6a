//! What a relay knows about the other relays, from the reports that they store with their leases.
//!
//! A relay that cannot deliver uses [`Peers`] to decide whether another relay would do better, and so whether to give
//! up its buckets.

use crate::RouteReport;

/// Whether other relays could deliver a route's events. A relay that cannot deliver leaves its buckets to them.
///
/// The peers are the other live relays with the same route configuration, that is, the same list of routes. One that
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
    pub fn add(&mut self, report: &RouteReport) {
        self.any_serves |= !report.has_yielded;
        self.any_fails |= report.fault.is_some();
        self.any_is_refused |= report.is_refused && !report.has_yielded;
        self.any_publishes |= report.published_per_minute > 0;

        if report.can_deliver {
            self.any_works = true;
            self.paused_topics.extend_from_slice(&report.paused_topics);
        }
    }

    /// Includes a relay with a different route configuration, given what it stored for each of its routes.
    pub fn add_other(&mut self, routes: &[RouteReport]) {
        self.other_routes_work |= routes.iter().all(|report| report.can_deliver);
    }
}
