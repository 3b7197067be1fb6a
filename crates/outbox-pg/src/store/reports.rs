//! The reports that this relay stores with its leases.
//!
//! The latest report of each route is kept, because a fault on one route also changes what the relay asks for on its
//! other routes.

use std::collections::HashMap;
use std::sync::Arc;

use outbox_core::unstable::LeaseState;
use outbox_core::{Condition, RouteReport};
use parking_lot::Mutex;

use crate::store::load::{Candidate, Competitor};

/// Each route's latest report.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    own: Mutex<HashMap<String, RouteReport>>,
    /// Set if the process serves many outboxes, and this one may move to a less busy process.
    candidate: Option<Arc<Candidate>>,
}

impl Reports {
    pub(super) fn set_candidate(&mut self, candidate: Arc<Candidate>) {
        self.candidate = Some(candidate);
    }

    pub(super) fn set(&self, route: &str, report: RouteReport) {
        self.own.lock().insert(route.to_owned(), report);
    }

    /// Returns where this relay sends the route's events, if it has stated that.
    pub(super) fn address(&self, route: &str) -> Option<String> {
        self.own.lock().get(route)?.address.clone()
    }

    /// Returns the state to store with a lease. Its rank lets this relay win the outbox from a busier process. A relay
    /// that cannot deliver stores none, so that the outbox does not move to it.
    pub(super) fn build_lease_state(&self, route: &str, condition: Condition) -> LeaseState {
        let rank = match &self.candidate {
            Some(candidate) if !self.has_fault() => candidate.rank(),
            _ => None,
        };
        let report = self.own.lock().get(route).cloned();

        LeaseState { address: self.address(route), report, rank, condition, ..LeaseState::default() }
    }

    /// Whether this relay leaves the route's buckets to others, because it cannot deliver or its process is busier.
    pub(super) fn has_yielded(&self, route: &str) -> bool {
        let cannot_deliver = self
            .own
            .lock()
            .iter()
            .any(|(name, report)| report.has_yielded_all_routes || (name == route && report.has_yielded));

        cannot_deliver || self.candidate.as_ref().is_some_and(|candidate| candidate.is_outranked_on(route))
    }

    /// Whether any route of this relay has a fault, so that it cannot deliver.
    pub(super) fn has_fault(&self) -> bool {
        self.own.lock().values().any(|report| report.fault.is_some())
    }

    /// Records the least busy of the route's other relays, the `competitor`. If its process is less busy than this one,
    /// [`has_yielded`](Self::has_yielded) becomes true.
    pub(super) fn record_competitor(&self, route: &str, competitor: Option<Competitor>) {
        let Some(candidate) = &self.candidate else { return };

        // A relay that has failed to deliver ignores a competitor, because it needs buckets to find out whether it has
        // recovered.
        let competitor = if self.has_fault() { None } else { competitor };
        candidate.record_competitor(route, competitor);
    }
}
