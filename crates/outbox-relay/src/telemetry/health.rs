//! The handle through which a route's status is read, with the route's counters and heartbeat.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::gauges::{Gauges, LiveGauges};
use super::recorded::Recorded;
use super::status::RouteStatus;

/// A handle to a route's status and counters. Cheap to clone and query; never accesses the database.
#[derive(Debug, Clone)]
pub struct RouteHealth {
    pub(super) name: String,
    pub(super) status: watch::Receiver<RouteStatus>,
    pub(crate) counters: Arc<LiveCounters>,
    pub(crate) gauges: Arc<LiveGauges>,
    pub(super) heartbeat: Arc<Heartbeat>,
}

impl RouteHealth {
    /// The route's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> RouteStatus {
        self.status.borrow().clone()
    }

    /// Waits for a change of status that this handle has not returned yet, and returns the current status. Several
    /// changes may arrive as one. Returns `None` once the route is gone.
    ///
    /// # Cancel safety
    /// If the future is dropped, the next call returns the change.
    pub async fn changed(&mut self) -> Option<RouteStatus> {
        self.status.changed().await.ok()?;
        Some(self.status.borrow_and_update().clone())
    }

    /// Whether the route is running but its loop has not iterated for `limit`. Returns `false` before and after the
    /// run.
    ///
    /// The loop iterates every few seconds even when idle, during outages and while database or broker calls hang. Only
    /// startup, takeover and shutdown wait for the database, for at most 20 s per call with the PostgreSQL store.
    #[must_use]
    pub fn is_stuck(&self, limit: Duration) -> bool {
        !self.status.borrow().ended && self.heartbeat.elapsed().is_some_and(|elapsed| elapsed > limit)
    }

    /// The number of times that the route's loop has turned (iterated), for detecting a busy loop.
    #[must_use]
    pub fn turns(&self) -> u64 {
        self.heartbeat.iterations.load(Relaxed)
    }

    /// Returns the current gauges.
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        self.gauges.snapshot()
    }

    /// Returns the current counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters.snapshot()
    }
}

/// Defines [`Counters`] and [`LiveCounters`] from one list, so that no counter can be left out of either.
macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A snapshot of a route's counters, which only rise while the route runs.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The counters that a route writes to.
        #[derive(Debug, Default)]
        pub(crate) struct LiveCounters {
            $(pub(crate) $name: AtomicU64,)*
            /// Labelled counters and histograms, which [`metrics`](crate::metrics) renders.
            pub(crate) recorded: Recorded,
            /// The routes that deliver the queues of this route's queued destinations. Each has its destination's name.
            queue_routes: Mutex<Vec<RouteHealth>>,
        }

        impl LiveCounters {
            fn snapshot(&self) -> Counters {
                Counters { $($name: self.$name.load(Relaxed),)* }
            }

            /// Adds every count of `other` to the same counter here.
            #[cfg(feature = "postgres")]
            pub(crate) fn absorb(&self, other: &Self) {
                $(self.$name.fetch_add(other.$name.load(Relaxed), Relaxed);)*
                self.recorded.absorb(&other.recorded);
            }
        }
    };
}

counters! {
    /// Events confirmed by the broker.
    published,
    /// Events that the broker reported as duplicates.
    duplicates_reported,
    /// Events that had no recipient and were dropped as configured. They also count as published.
    dropped,
    /// Failures that used an attempt.
    failed,
    /// Dead letters written.
    dead_letters,
    /// Events that began to block their aggregate. Retries of a blocked event do not count.
    blocked,
    /// Events that committed after the cursor had passed their ID, and that a regular read found (the look-back).
    late_look_back,
    /// Events that regular reads missed and only the periodic full sweep found. A nonzero value indicates a bug.
    late_full_sweep,
    /// Leases lost.
    lease_losses,
    /// Reads of the outbox.
    reads,
    /// Times an event was dropped from memory, to be read again.
    spilled,
    /// Outages of the whole destination. Each counts once, regardless of its number of errors.
    outages,
}

impl LiveCounters {
    /// Increases one of the counters by `count`.
    pub(crate) fn increment(counter: &AtomicU64, count: usize) {
        counter.fetch_add(count as u64, Relaxed);
    }

    /// Registers the routes that deliver queues, so that this route can report the state of its queued destinations.
    #[cfg(feature = "postgres")]
    pub(crate) fn add_queue_routes(&self, routes: &[RouteHealth]) {
        self.queue_routes.lock().extend_from_slice(routes);
    }

    /// Returns the route that delivers a destination's queue, if it has one.
    pub(super) fn queue_route(&self, destination: &str) -> Option<RouteHealth> {
        let routes = self.queue_routes.lock();
        routes.iter().find(|route| route.name() == destination).cloned()
    }
}

/// The heartbeat of a route's loop: its last iteration and the iteration count.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    created: Instant,
    /// The time of the last iteration in milliseconds after `created`, plus 1, so that zero can mean "none yet".
    last: AtomicU64,
    iterations: AtomicU64,
}

impl Default for Heartbeat {
    fn default() -> Self {
        Self { created: Instant::now(), last: AtomicU64::new(0), iterations: AtomicU64::new(0) }
    }
}

impl Heartbeat {
    pub(crate) fn beat(&self, now: Instant) {
        self.iterations.fetch_add(1, Relaxed);
        self.last.store(self.millis_since_creation(now).saturating_add(1), Relaxed);
    }

    /// Returns the time since the last iteration, or `None` before the first.
    fn elapsed(&self) -> Option<Duration> {
        let last = self.last.load(Relaxed).checked_sub(1)?;
        let now = self.millis_since_creation(Instant::now());
        Some(Duration::from_millis(now.saturating_sub(last)))
    }

    fn millis_since_creation(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX)
    }
}
