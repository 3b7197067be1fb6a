//! The figures of a route that rise and fall.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use outbox_core::BreakerState;

/// A snapshot of a route's gauges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gauges {
    /// Events handed to the publisher whose deletion or write-back has not committed yet.
    pub in_flight: u64,
    /// Events in memory that wait for a retry, a paused topic or isolation.
    pub waiting: u64,
    /// Aggregates with events that were dropped from memory and will be read again.
    pub spilled_aggregates: u64,
    /// Blocked events that the route has read so far. Updated once per second.
    pub blocked: u64,
    /// Retries and dead letters that the database rejected. Their aggregates wait while the writes are retried.
    pub refused_write_backs: u64,
    /// Paused topics, counted even while the whole destination is paused.
    pub paused_topics: u64,
    /// The destination's circuit breaker. It is half-open while a probe or an event tests the destination.
    pub breaker: BreakerState,
}

/// The [`Gauges`] that a route writes to.
#[derive(Debug, Default)]
pub(crate) struct LiveGauges {
    pub(crate) in_flight: AtomicU64,
    pub(crate) waiting: AtomicU64,
    pub(crate) spilled_aggregates: AtomicU64,
    pub(crate) blocked: AtomicU64,
    pub(crate) refused_write_backs: AtomicU64,
    pub(crate) paused_topics: AtomicU64,
    pub(crate) breaker: AtomicU64,
    /// The route waits for the store to grant its lease, to open its reader or to answer a read.
    pub(crate) awaits_store: AtomicBool,
    /// This relay cannot deliver, as of its last lease renewal.
    pub(crate) has_fault: AtomicBool,
    /// The same for any other relay of the route.
    pub(crate) has_failing_peer: AtomicBool,
}

impl LiveGauges {
    pub(super) fn snapshot(&self) -> Gauges {
        Gauges {
            in_flight: self.in_flight.load(Relaxed),
            waiting: self.waiting.load(Relaxed),
            spilled_aggregates: self.spilled_aggregates.load(Relaxed),
            blocked: self.blocked.load(Relaxed),
            refused_write_backs: self.refused_write_backs.load(Relaxed),
            paused_topics: self.paused_topics.load(Relaxed),
            breaker: match self.breaker.load(Relaxed) {
                0 => BreakerState::Closed,
                1 => BreakerState::HalfOpen,
                _ => BreakerState::Open,
            },
        }
    }

    pub(crate) fn set(gauge: &AtomicU64, value: usize) {
        gauge.store(value as u64, Relaxed);
    }

    /// The breaker closes to let events test a failing destination. That counts as half-open, or else each test would
    /// end the alert.
    pub(crate) fn set_breaker(&self, state: BreakerState, is_failing: bool) {
        let state = if is_failing && state == BreakerState::Closed { BreakerState::HalfOpen } else { state };
        self.breaker.store(state as u64, Relaxed);
    }

    /// Adds the exported gauges of `other`.
    #[cfg(feature = "postgres")]
    pub(crate) fn absorb(&self, other: &Self) {
        self.in_flight.fetch_add(other.in_flight.load(Relaxed), Relaxed);
        self.spilled_aggregates.fetch_add(other.spilled_aggregates.load(Relaxed), Relaxed);
        self.paused_topics.fetch_add(other.paused_topics.load(Relaxed), Relaxed);
        self.breaker.fetch_max(other.breaker.load(Relaxed), Relaxed);
    }

    /// Resets the gauges of a route that is no longer owned.
    pub(crate) fn clear(&self) {
        let Self { in_flight, waiting, spilled_aggregates, refused_write_backs, paused_topics, blocked, .. } = self;
        for gauge in [in_flight, waiting, spilled_aggregates, refused_write_backs, paused_topics, blocked] {
            Self::set(gauge, 0);
        }
    }
}
