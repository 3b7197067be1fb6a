//! Answers questions about a running relay, from the status, counters and gauges of its routes.

use std::sync::atomic::Ordering::Relaxed;

use crate::{DestinationState, RelayHealth, RouteHealth};

/// Whether the relay owns buckets on any route.
pub(super) fn is_owner(relay: &RelayHealth) -> bool {
    relay.routes().iter().any(|route| route.status().owner)
}

/// Whether the relay stands by, because the active relays have different routes.
pub(super) fn is_standby(relay: &RelayHealth) -> bool {
    relay.routes().iter().any(|route| route.status().standby.is_some())
}

/// Whether the relay cannot deliver on some route, and leaves that route's buckets to other relays.
pub(super) fn has_yielded(relay: &RelayHealth) -> bool {
    relay.routes().iter().any(|route| route.status().yielded.is_some())
}

/// Whether this relay cannot deliver on the route.
pub(super) fn has_fault(route: &RouteHealth) -> bool {
    route.gauges.has_fault.load(Relaxed)
}

/// Whether another relay cannot deliver on the route.
pub(super) fn has_failing_peer(route: &RouteHealth) -> bool {
    route.gauges.has_failing_peer.load(Relaxed)
}

/// Whether the route waits for the database to grant its lease or to answer a read.
pub(super) fn awaits_store(route: &RouteHealth) -> bool {
    route.gauges.awaits_store.load(Relaxed)
}

/// Whether the route has events in flight, waits for a read, or has yet to read and to check its destination.
pub(super) fn has_work_in_progress(route: &RouteHealth) -> bool {
    let status = route.status();
    let has_read = route.counters.reads.load(Relaxed) > 0;
    let has_checked_destination = status.destination != DestinationState::Unknown;
    let is_starting = status.owner && !(has_read && has_checked_destination);

    is_starting || route.gauges.in_flight.load(Relaxed) > 0 || awaits_store(route)
}

/// Counts the relay's acknowledgements and failures.
pub(super) fn outcome_count(relay: &RelayHealth) -> u64 {
    let mut total = 0;
    for route in relay.routes() {
        for (_, by_kind) in &route.counters.recorded.failures() {
            total += by_kind.values().sum::<u64>();
        }
        total += route.counters.published.load(Relaxed);
    }
    total
}

/// Returns why a relay cannot deliver some of its events. Having just started or yielded is not a problem.
pub(super) fn problem(relay: &RelayHealth) -> Option<String> {
    for route in relay.routes() {
        if let Some(reason) = problem_of_route(route) {
            return Some(format!("route `{}`: {reason}", route.name()));
        }
    }
    None
}

fn problem_of_route(route: &RouteHealth) -> Option<String> {
    let status = route.status();
    if let Some(difference) = &status.standby {
        return Some(format!("other relays have different routes or destinations: {difference}"));
    }

    let problem = status.first_error()?;
    if !problem.is_error() || problem.is_placeholder || status.ended {
        return None;
    }

    Some(status.reason(&problem))
}
