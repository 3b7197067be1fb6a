//! Combines what the relays of all outboxes know about one route into one problem and one set of metrics.

use std::sync::atomic::Ordering::Relaxed;

use super::checks::RouteState;
use crate::outboxes::relay_status::has_fault;
use crate::problems::{Code, Problem};
use crate::telemetry::Reporter;
use crate::{RouteHealth, RouteStatus};

/// The values of the gauge `breaker`.
const BREAKER_CLOSED: u64 = 0;
const BREAKER_OPEN: u64 = 2;

/// One route of this process, across all outboxes.
pub(super) struct RouteView<'a> {
    /// The result of the periodic check of its destination, and the metrics that belong to no running relay.
    pub(super) state: &'a RouteState,
    /// This route in each running relay.
    pub(super) running: Vec<&'a RouteHealth>,
    /// The name that all relays of this process have.
    pub(super) relay_name: &'a str,
    /// Whether another process owns any outbox.
    pub(super) has_peer_process: bool,
}

impl RouteView<'_> {
    /// Returns why this process cannot deliver on the route.
    ///
    /// While other processes deliver instead, the problem is only the warning `RelayYielded`.
    pub(super) fn problem(&self) -> Option<Problem> {
        if self.state.is_paused {
            return None;
        }

        let failing: Vec<RouteStatus> =
            self.running.iter().filter(|route| has_fault(route)).map(|route| route.status()).collect();

        let problem = match cause_of_handover(&failing) {
            Some(cause) => Problem::new(Code::RelayYielded, cause),
            None => self.failed_check(&failing)?,
        };
        Some(problem.on_route(self.state.name()).on_relay(self.relay_name))
    }

    /// Returns a problem unless the periodic check of the destination has passed.
    fn failed_check(&self, failing: &[RouteStatus]) -> Option<Problem> {
        let mut problem = self.state.problem.clone()?;

        // Other processes seem to deliver instead if there are any, and no failing relay here keeps buckets from them.
        // That includes the case in which no relay runs here at all.
        let holds_up_events = failing.iter().any(|status| status.owner);
        if self.has_peer_process && !holds_up_events {
            problem.code = Code::RelayYielded;
        }
        Some(problem)
    }

    /// Sums the route's counters over all relays so far, and its gauges over the running ones.
    pub(super) fn total(&self) -> RouteHealth {
        // The counters and gauges are atomics, so they are added to through a shared reference.
        let total = zeroed_metrics(self.state.name());

        let base = &self.state.base_metrics.counters;
        total.counters.absorb(base);
        total.counters.recorded.watch_destinations(base.recorded.destinations());
        total.gauges.breaker.store(self.breaker_by_check(), Relaxed);

        for route in &self.running {
            total.counters.absorb(&route.counters);

            // A relay that owns no buckets delivers nothing, so its gauges are left out.
            if route.status().owner {
                total.gauges.absorb(&route.gauges);
            }
        }

        total
    }

    /// The circuit breaker counts as open while the destination's check fails, unless other processes deliver instead.
    fn breaker_by_check(&self) -> u64 {
        let others_deliver = self.problem().is_some_and(|problem| problem.code == Code::RelayYielded);
        if self.state.problem.is_some() && !others_deliver { BREAKER_OPEN } else { BREAKER_CLOSED }
    }
}

/// Returns why one of the `failing` relays has yielded, if a relay that can deliver has replaced it.
fn cause_of_handover(failing: &[RouteStatus]) -> Option<&String> {
    let replaced = failing.iter().find(|status| status.is_replaced)?;
    replaced.yielded.as_ref()
}

/// Returns a route's health handle that no relay updates.
fn zeroed_metrics(route: &str) -> RouteHealth {
    Reporter::new(route).health()
}
