//! The parts that both shapes of the `/readyz` body have.

use outbox_core::rfc3339_micros;
use serde::Serialize;

use crate::http::directory::Directory;
use crate::{PgRelayHealth, RouteHealth, RouteStatus, Unrouted};

/// The state of one route of a relay.
#[derive(Debug, Serialize)]
pub(super) struct RouteState {
    route: String,
    ready: bool,
    /// Whether this relay owns any buckets, which are shares of the route's events. Does not affect readiness.
    #[serde(rename = "owner")]
    is_owner: bool,
    buckets: usize,
    /// Set while waiting for relays with different routes to stop. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<String>,
    /// The number of published events that the relay cannot delete, because another session has locked their rows. The
    /// relay stays ready until they use up its limit on events in flight.
    #[serde(rename = "locked", skip_serializing_if = "Option::is_none")]
    locked_events: Option<usize>,
}

impl RouteState {
    pub(super) fn new(route: &RouteHealth, status: &RouteStatus) -> Self {
        Self {
            route: route.name().to_owned(),
            ready: status.not_ready().is_none(),
            is_owner: status.owner,
            buckets: status.buckets,
            standby: status.standby.clone(),
            locked_events: (status.locked > 0).then_some(status.locked),
        }
    }
}

/// What both shapes say about the [`default_relay`].
#[derive(Debug, Default, Serialize)]
pub(super) struct Notices {
    /// Why change data capture is not copying events from the write-ahead log.
    #[serde(skip_serializing_if = "Option::is_none")]
    capture: Option<String>,
    /// The first event that matches no route. Does not affect readiness.
    #[serde(skip_serializing_if = "Option::is_none")]
    unrouted: Option<UnroutedEvent>,
}

impl Notices {
    pub(super) fn of(directory: &Directory) -> Self {
        let Some(health) = default_relay(directory) else { return Self::default() };
        Self {
            capture: health.capture_problem().map(|problem| problem.to_string()),
            unrouted: health.relay().unrouted().map(UnroutedEvent::from),
        }
    }
}

/// Returns the relay of the default outbox, or else of the first, if it runs in this process.
pub(super) fn default_relay(directory: &Directory) -> Option<&PgRelayHealth> {
    let outbox = directory.default_or_first_outbox()?;
    Some(&directory.relay_of(outbox)?.health)
}

#[derive(Debug, Serialize)]
struct UnroutedEvent {
    id: i64,
    event_id: String,
    aggregate_type: String,
    event_type: String,
    created_at: String,
}

impl From<Unrouted> for UnroutedEvent {
    fn from(event: Unrouted) -> Self {
        Self {
            id: event.id,
            event_id: event.event_id.to_string(),
            aggregate_type: event.aggregate_type,
            event_type: event.event_type,
            created_at: rfc3339_micros(event.created_at),
        }
    }
}
