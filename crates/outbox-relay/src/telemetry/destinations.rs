//! What a route that fans out reports about each destination.

use std::sync::atomic::Ordering::Relaxed;

use outbox_core::DestinationStats;

use super::health::{LiveCounters, RouteHealth};
use super::recorded::ByKind;
use super::status::DestinationState;

/// The counts and the state of one destination.
#[derive(Debug)]
pub(crate) struct DestinationFigures {
    pub(crate) name: String,
    pub(crate) acknowledged: u64,
    pub(crate) errors: ByKind,
    /// `None` if this relay cannot tell.
    pub(crate) is_up: Option<bool>,
}

impl DestinationFigures {
    /// Returns the figures of a route's destinations, in their order. The fan-out only fills the queue of a queued
    /// destination, so those figures come from the route that delivers the queue.
    pub(crate) fn all(route: &LiveCounters) -> Vec<Self> {
        let mut all = Vec::new();
        for stats in route.recorded.destinations() {
            match route.queue_route(stats.name()) {
                Some(queue) => all.push(Self::queued(&queue)),
                None => all.push(Self::direct(stats)),
            }
        }
        all
    }

    fn direct(stats: &DestinationStats) -> Self {
        Self {
            name: stats.name().to_owned(),
            acknowledged: stats.acknowledged(),
            errors: stats.errors(),
            is_up: stats.is_up(),
        }
    }

    fn queued(queue: &RouteHealth) -> Self {
        let errors = queue.counters.recorded.failures_by_kind();

        let status = queue.status();
        // The destination is not down if another relay delivers to it instead.
        let is_known = status.destination != DestinationState::Unknown && !status.is_replaced;
        let is_up = if is_known { Some(status.destination == DestinationState::Up) } else { None };

        Self { name: queue.name().to_owned(), acknowledged: queue.counters.published.load(Relaxed), errors, is_up }
    }
}
