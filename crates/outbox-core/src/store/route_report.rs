//! The details of a route that a relay stores with its lease, for operators and for the other relays.
//!
//! The other relays learn from the report that a relay cannot deliver, and whether it has given up its buckets.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::EventId;
use crate::store::condition::shorten;

/// A route's destination, settings and publish rate on one relay. Stored beside the [`Condition`](crate::Condition), so
/// that operator tools need none of the relay's configuration.
///
/// The JSON field names are stable.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RouteReport {
    /// The publisher's [description](crate::Publisher::describe).
    pub destination: String,
    /// The route's [address](crate::Publisher::address). It is not part of the JSON, because a store must record it
    /// as soon as the relay joins.
    #[serde(skip)]
    pub address: Option<String>,
    /// Whether the store's latest response said that the route is paused. It is not part of the JSON.
    #[serde(skip)]
    pub is_paused: bool,
    /// Whether the route publishes each aggregate's events in order.
    pub is_ordered: bool,
    /// Whether published events are kept in the history table. The store sets this field, not the relay.
    pub keeps_history: bool,
    /// The number of events per minute that this relay has published on the route since its previous report.
    pub published_per_minute: u64,
    /// The number of sent events whose rows the relay cannot update or delete, because another database session has
    /// locked them.
    pub locked: u64,
    /// Up to [`MAX_TOPICS`](Self::MAX_TOPICS) paused topics, each with the reason.
    pub paused_topics: Vec<String>,
    /// Whole seconds for which every report has had a database error, a paused topic or locked events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failing_seconds: Option<u64>,
    /// The problems of the relay's other tasks, such as capture. Only its first route reports them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<ReportedProblem>,
    /// The subscriptions from which the relay fills the outbox. Only its first route reports them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceReport>,
    /// Each destination of a route that fans out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub destinations: Vec<DestinationReport>,
    /// Whether the relay has reached its destination and has no fault.
    pub can_deliver: bool,
    /// Why this relay delivers nothing, if another relay might do better.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The destination's health check passes despite the fault, as with a webhook that answers 401.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_refused: bool,
    /// The relay leaves the route's buckets to other relays, because of its fault or because it is shutting down.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_yielded: bool,
    /// The relay also leaves the buckets of its other routes, so that one with different routes can take over.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_yielded_all_routes: bool,
    /// The relay publishes events one at a time, to find one that has crashed earlier relays.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolates_crash: bool,
    /// Up to [`MAX_REFUSED`](Self::MAX_REFUSED) due events that the relay could not move into the outbox when it last
    /// tried, in due order. They can belong to any route. The store sets this field, not the relay.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused_scheduled: Vec<RefusedEvent>,
}

impl RouteReport {
    /// The maximum number of entries in [`paused_topics`](Self::paused_topics).
    pub const MAX_TOPICS: usize = 10;

    /// The maximum number of entries in [`refused_scheduled`](Self::refused_scheduled).
    pub const MAX_REFUSED: usize = 20;

    /// Returns a copy with at most [`MAX_TOPICS`](Self::MAX_TOPICS) paused topics, and with shortened texts.
    pub(crate) fn shortened(&self) -> Self {
        let mut short = self.clone();
        short.paused_topics.truncate(Self::MAX_TOPICS);

        shorten([&mut short.destination]);
        shorten(&mut short.paused_topics);
        shorten(&mut short.fault);
        for problem in &mut short.problems {
            shorten([&mut problem.cause]);
        }
        for source in &mut short.sources {
            shorten(&mut source.problem);
        }
        for event in &mut short.refused_scheduled {
            shorten([&mut event.reason]);
        }

        short
    }
}

/// One of the destinations in a [`RouteReport`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DestinationReport {
    /// The destination's name.
    pub name: String,
    /// Whether it [is up](crate::DestinationStats::is_up).
    pub is_up: Option<bool>,
    /// The number of events per minute that it has acknowledged since the previous report.
    pub acknowledged_per_minute: u64,
}

/// A scheduled event that a constraint or trigger on the outbox table refuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedEvent {
    /// The event's ID.
    pub event_id: EventId,
    /// The type of the aggregate, whose later scheduled events wait.
    pub aggregate_type: String,
    /// The ID of that aggregate.
    pub aggregate_id: String,
    /// The database's message, without the row.
    pub reason: String,
}

impl fmt::Display for RefusedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the database refuses the scheduled event {}: {}", self.event_id, self.reason)
    }
}

/// A problem that a relay stores for other processes to see.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReportedProblem {
    /// A stable name, such as `capture_halted`.
    pub code: String,
    /// The underlying error.
    pub cause: String,
    /// Whole seconds since the relay noticed it.
    pub seconds: u64,
}

/// One of the subscriptions in a [`RouteReport`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SourceReport {
    /// Names the consumer and the subscription.
    pub description: String,
    /// Why the relay does not receive from it.
    pub problem: Option<String>,
    /// The messages at the broker that no replica has acknowledged yet, if known.
    pub lag: Option<u64>,
    /// Whether the relay leaves all messages to other replicas for now.
    pub is_standby: bool,
}
