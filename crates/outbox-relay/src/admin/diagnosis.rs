//! Explains why an event has not been delivered. Pure.

use std::time::{Duration, SystemTime};

use outbox_core::{Condition, EventId};
use outbox_pg::events::{Record, State};
use outbox_pg::routes::{Member, Routing};
use serde::Serialize;
use utoipa::ToSchema;

use super::local::LocalConfig;

/// An event younger than this is more likely to be in flight than held by a paused topic.
const NORMAL_DELAY: Duration = Duration::from_secs(2);

/// Why delivery is waiting. New causes may be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    Scheduled,
    DeadLetter,
    Blocked,
    NoRoute,
    RoutePaused,
    NoRelay,
    Rebalancing,
    RelayLate,
    RowsLocked,
    DatabaseError,
    BrokerUnavailable,
    BehindEvent,
    Backoff,
    TopicPaused,
    Queued,
    BetweenTurns,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Diagnosis {
    pub(crate) cause: Cause,
    pub(crate) summary: &'static str,
    /// The underlying error, or the operator's reason for a pause.
    pub(crate) detail: Option<String>,
    pub(crate) remedy: &'static str,
    /// The failing event that holds this one back.
    #[schema(value_type = Option<Uuid>)]
    pub(crate) behind: Option<EventId>,
}

impl Diagnosis {
    pub(super) fn new(cause: Cause, detail: Option<&String>) -> Self {
        let (summary, remedy) = match cause {
            Cause::Scheduled => ("Scheduled for later", "A relay moves it to the outbox when it is due."),
            Cause::DeadLetter => ("Delivery failed permanently", "Fix the cause and redrive the event, or discard it."),
            Cause::Blocked => (
                "Blocked until an operator acts",
                "Fix the cause and retry the event, or skip it so that its aggregate can continue.",
            ),
            Cause::NoRoute => {
                ("No route matches", "Add a route for its aggregate type and event type, then restart the relays.")
            }
            Cause::RoutePaused => ("Route paused", "Resume the route. Waiting uses no attempts."),
            Cause::NoRelay => {
                ("No relay", "Start a relay with this route. If one is running, it takes over within one lease period.")
            }
            Cause::Rebalancing => {
                ("Rebalancing", "A relay has left or joined. The others take its share within seconds.")
            }
            Cause::RelayLate => (
                "A relay is late",
                "It has missed a lease renewal. If it has crashed, another relay takes over when the lease expires.",
            ),
            Cause::RowsLocked => (
                "Sent rows are locked",
                "A sent event stays pending while another session locks its row, and later events pass it. End that \
                 transaction. An event that is not one of them is only queued.",
            ),
            Cause::DatabaseError => {
                ("Database error", "Run `outbox-relay check --connect` with the relay's configuration.")
            }
            Cause::BrokerUnavailable => (
                "Broker unavailable",
                "Restore the broker or the connection to it. Delivery resumes automatically and uses no attempts.",
            ),
            Cause::BehindEvent => (
                "Behind a failing event",
                "Events of an aggregate are delivered in order. Resolve the earlier event first.",
            ),
            Cause::Backoff => ("Waiting to retry", "It is retried automatically. If the cause is fixed, retry it now."),
            Cause::TopicPaused => (
                "A topic of the route is paused",
                "If this event or an earlier one of its aggregate uses a paused topic, fix that topic at the broker. \
                 If the destination refuses only that event, remove it with `events discard` or wait for \
                 `blame_after`. Otherwise the event is only queued.",
            ),
            Cause::BetweenTurns => (
                "The outbox is asleep",
                "A relay takes this outbox when it has an event that can be published. If none does, check that one is \
                 running and that its list of outboxes shows no problem.",
            ),
            Cause::Queued => ("Queued", "Its relay reports no problem. It is in flight or behind the backlog."),
        };
        Self { cause, summary, detail: detail.cloned(), remedy, behind: None }
    }

    /// A problem that stops all of a relay's buckets.
    pub(super) fn of_outage(condition: &Condition) -> Option<Self> {
        let errors = [
            (Cause::BrokerUnavailable, &condition.destination_error),
            (Cause::DatabaseError, &condition.database_error),
        ];
        errors.into_iter().find_map(|(cause, error)| Some(Self::new(cause, Some(error.as_ref()?))))
    }

    /// Why some of a route's buckets have no owner.
    pub(super) fn of_unowned(routing: &Routing, route: &str) -> Self {
        let has_relay = routing.members.iter().any(|member| member.route == route && !member.is_standby);
        Self::new(if has_relay { Cause::Rebalancing } else { Cause::NoRelay }, None)
    }

    pub(super) fn of_lateness(member: &Member) -> Option<Self> {
        let detail = || format!("relay {} has missed a lease renewal", member.name);
        (member.is_late && !member.is_standby).then(|| Self::new(Cause::RelayLate, Some(&detail())))
    }

    pub(super) fn of_locks(member: &Member) -> Option<Self> {
        let locked = member.report.as_ref().map(|report| report.locked).filter(|locked| *locked > 0)?;
        let detail = format!("relay {} cannot delete {locked} of the events that it has sent", member.name);
        Some(Self::new(Cause::RowsLocked, Some(&detail)))
    }

    pub(super) fn of_topic(condition: &Condition) -> Option<Self> {
        let mut detail = condition.paused_topic.clone()?;
        if condition.paused_topics > 1 {
            detail += &format!(" (one of {} paused topics)", condition.paused_topics);
        }
        Some(Self::new(Cause::TopicPaused, Some(&detail)))
    }
}

/// The state of the outbox from which events are diagnosed.
#[derive(Debug)]
pub(super) struct Evidence<'a> {
    pub(super) routing: Routing,
    /// The failing events that share an aggregate with an event being diagnosed, oldest first.
    pub(super) failing: Vec<Record>,
    pub(super) local: &'a LocalConfig,
    pub(super) now: SystemTime,
}

impl Evidence<'_> {
    pub(super) fn route(&self, event: &Record) -> Option<&str> {
        self.routing.route_of(&event.aggregate_type, &event.event_type)
    }

    /// Returns why the event has not been delivered, or `None` if it has been published.
    pub(super) fn diagnose(&self, event: &Record) -> Option<Diagnosis> {
        let cause = match event.state {
            State::Published => return None,
            State::Dead => Cause::DeadLetter,
            State::Blocked => Cause::Blocked,
            State::Scheduled if event.due_at < Some(self.now) && self.routing.members.is_empty() => {
                self.without_relay()
            }
            State::Scheduled => Cause::Scheduled,
            _ => return Some(self.undelivered(event)),
        };
        Some(Diagnosis::new(cause, event.error.as_ref()))
    }

    const fn without_relay(&self) -> Cause {
        if self.local.takes_turns { Cause::BetweenTurns } else { Cause::NoRelay }
    }

    /// Checks the broadest causes first, because they must be resolved first.
    fn undelivered(&self, event: &Record) -> Diagnosis {
        let Some(route) = self.route(event) else {
            return Diagnosis::new(
                if self.routing.routes.is_some() { Cause::NoRoute } else { self.without_relay() },
                None,
            );
        };
        let mut members = self.routing.members.iter().filter(|member| member.route == route);
        let owner = members.find(|member| event.bucket.is_some_and(|bucket| member.buckets.contains(bucket)));
        if let Some(pause) = self.routing.pause_of(route)
            && owner.is_none_or(|owner| owner.supports_pause)
        {
            return Diagnosis::new(Cause::RoutePaused, Some(&pause.reason));
        }
        if owner.is_none() && !self.local.takes_turns {
            return Diagnosis::of_unowned(&self.routing, route);
        }
        if let Some(outage) =
            owner.and_then(|owner| Diagnosis::of_outage(&owner.condition).or_else(|| Diagnosis::of_lateness(owner)))
        {
            return outage;
        }
        let precedes = |other: &&Record| {
            other.id < event.id
                && (&other.aggregate_type, &other.aggregate_id) == (&event.aggregate_type, &event.aggregate_id)
                && self.route(other) == Some(route)
        };
        if let Some(head) = self.failing.iter().find(precedes).filter(|_| self.local.is_ordered(&self.routing, route)) {
            return Diagnosis {
                behind: Some(head.event_id),
                ..Diagnosis::new(Cause::BehindEvent, head.error.as_ref())
            };
        }
        let is_retrying = event.state == State::Retrying;
        let Some(owner) = owner else {
            return Diagnosis::new(
                if is_retrying { Cause::Backoff } else { Cause::BetweenTurns },
                event.error.as_ref(),
            );
        };
        let due_at = if is_retrying { event.due_at } else { Some(event.created_at) };
        let is_late = due_at.is_some_and(|due_at| due_at + NORMAL_DELAY < self.now);
        let ordinary =
            || Diagnosis::new(if is_retrying { Cause::Backoff } else { Cause::Queued }, event.error.as_ref());
        Diagnosis::of_topic(&owner.condition)
            .or_else(|| Diagnosis::of_locks(owner))
            .filter(|_| is_late)
            .unwrap_or_else(ordinary)
    }
}
