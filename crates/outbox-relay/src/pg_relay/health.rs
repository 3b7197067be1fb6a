//! Health checks and metrics of a running relay.

use std::time::Duration;

#[cfg(feature = "wal")]
use outbox_pg::wal::{CaptureError, CaptureHealth};
use outbox_pg::{DoorbellHealth, LatestFigures, RetentionHealth};
use tokio_util::sync::CancellationToken;

use crate::metrics::{self, Outside, RetentionFigures};
use crate::{RelayHealth, RouteHealth};

/// A route is stuck if its loop has not run for this long. Exceeds the 20 s limit on database calls during a takeover.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The health and metrics of a [`PgRelay`](crate::PgRelay). Cheap to clone; never accesses the database or a broker.
#[derive(Debug, Clone)]
pub struct PgRelayHealth {
    pub(crate) relay: RelayHealth,
    pub(crate) shutdown: CancellationToken,
    /// `None` when polling.
    pub(crate) doorbell: Option<DoorbellHealth>,
    pub(crate) figures: LatestFigures,
    /// `None` if no retention period is set.
    pub(crate) retention: Option<RetentionHealth>,
    #[cfg(feature = "wal")]
    pub(crate) capture: Option<CaptureHealth>,
}

impl PgRelayHealth {
    /// Returns `false` if a route has failed or is stuck, like `/livez`. Outages and shutdown do not affect liveness.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.shutdown.is_cancelled() || self.relay.routes().iter().all(is_route_live)
    }

    /// Returns whether every route is ready, capture is working and shutdown has not begun, like `/readyz`.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        #[cfg(feature = "wal")]
        if self.capture_problem().is_some() {
            return false;
        }
        !self.shutdown.is_cancelled() && self.relay.routes().iter().all(|route| route.status().not_ready().is_none())
    }

    /// Returns the reason if WAL capture needs an operator. Routes keep publishing meanwhile.
    #[cfg(feature = "wal")]
    #[must_use]
    pub fn capture_halted(&self) -> Option<CaptureError> {
        self.capture.as_ref()?.halted()
    }

    /// Returns the reason if WAL capture is not copying events: it is halted, starting, reconnecting or stalled.
    #[cfg(feature = "wal")]
    #[must_use]
    pub fn capture_problem(&self) -> Option<CaptureError> {
        self.capture.as_ref()?.problem()
    }

    /// Returns the detailed status of each route.
    #[must_use]
    pub const fn relay(&self) -> &RelayHealth {
        &self.relay
    }

    /// Renders all metrics in the Prometheus text format ([`metrics::CONTENT_TYPE`]), like `/metrics`.
    #[must_use]
    pub fn metrics(&self) -> String {
        let outside = Outside {
            listener_up: self.doorbell.as_ref().map(DoorbellHealth::is_listening),
            database: self.figures.get().into(),
            retention: self.retention.as_ref().map(RetentionFigures::from),
            #[cfg(feature = "wal")]
            capture: self.capture.as_ref().map(Into::into),
            #[cfg(not(feature = "wal"))]
            capture: None,
        };
        metrics::render(&self.relay, &outside)
    }
}

pub(crate) fn is_route_live(route: &RouteHealth) -> bool {
    !route.status().ended && !route.is_stuck(STUCK_AFTER)
}
