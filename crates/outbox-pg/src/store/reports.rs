//! The reports that relays exchange through their leases: this relay's own, and what the others have stored.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use outbox_core::{Condition, Peers, RouteReport};

use crate::db::row::route_report;
use crate::store::load::Candidate;

/// A row of `peers.sql`.
#[derive(Debug)]
pub(super) struct OtherRelay {
    /// Identifies a relay with a different route configuration. `None` for a peer.
    pub(super) other_routes: Option<String>,
    pub(super) owns_buckets: bool,
    pub(super) condition: Option<String>,
}

/// Each route's latest report, and its peers as of the last renewal.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    own: Mutex<HashMap<String, RouteReport>>,
    peers: Mutex<HashMap<String, Peers>>,
    /// Set for one of many outboxes.
    pub(super) candidate: Option<Arc<Candidate>>,
}

impl Reports {
    pub(super) fn set(&self, route: &str, report: RouteReport) {
        lock(&self.own).insert(route.to_owned(), report);
    }

    /// Serializes the condition as JSON and adds the fields `report` and `rank`, which older releases ignore. A relay
    /// with a fault has no rank, so that nothing moves to it.
    pub(super) fn with_condition(&self, route: &str, condition: &Condition) -> String {
        let mut condition = condition.to_json();
        if let Some(rank) = self.candidate.as_ref().and_then(|candidate| candidate.rank())
            && !self.has_fault()
        {
            condition = condition.replacen('{', &format!("{{\"rank\":{rank},"), 1);
        }
        match lock(&self.own).get(route) {
            Some(report) => condition.replacen('{', &format!("{{\"report\":{},", report.to_json()), 1),
            None => condition,
        }
    }

    /// Whether this relay leaves the route's buckets to others, because it cannot deliver or its process is busier.
    pub(super) fn has_yielded(&self, route: &str) -> bool {
        let cannot_deliver = lock(&self.own)
            .iter()
            .any(|(name, report)| report.has_yielded_all_routes || name == route && report.has_yielded);
        cannot_deliver || self.candidate.as_ref().is_some_and(|candidate| candidate.is_outranked_on(route))
    }

    /// Whether any route of this relay has a fault.
    pub(super) fn has_fault(&self) -> bool {
        lock(&self.own).values().any(|report| report.fault.is_some())
    }

    pub(super) fn peers(&self, route: &str) -> Peers {
        lock(&self.peers).get(route).cloned().unwrap_or_default()
    }

    /// Records what a renewal has read. It reads the `others` only while this relay has a fault.
    pub(super) fn set_peers(&self, route: &str, any_fails: bool, others: Vec<OtherRelay>) {
        let mut peers = Peers::default();
        peers.any_fails = any_fails;
        let mut with_other_routes: HashMap<String, Vec<_>> = HashMap::new();
        for other in others {
            let json = other.condition.unwrap_or_default();
            let condition = Condition::from_json(&json).unwrap_or_default();
            let report = route_report(&json).unwrap_or_default();
            match other.other_routes {
                None => peers.add(&condition, &report),
                Some(relay) => {
                    peers.other_routes_are_active |= other.owns_buckets;
                    with_other_routes.entry(relay).or_default().push((condition, report));
                }
            }
        }
        with_other_routes.values().for_each(|routes| peers.add_other(routes));
        lock(&self.peers).insert(route.to_owned(), peers);
    }
}

fn lock<T>(map: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each update is one insertion, so poisoning can be ignored.
    map.lock().unwrap_or_else(PoisonError::into_inner)
}
