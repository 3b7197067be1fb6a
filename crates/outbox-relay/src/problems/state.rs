//! The inputs from which an outbox's problems are derived: what the database says, and what this process knows.
//!
//! A `Member` is a live relay on one route, as the database records it. It is active unless it is on standby.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Routes;
use outbox_pg::layout::Layout;
use outbox_pg::routes::{Backlog, Member, Routing};
use outbox_pg::status::COUNT_LIMIT;

use crate::telemetry::problem::{Problem, Subject};
use crate::{RelayHealth, RouteStatus};

/// What the database says about an outbox.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredState {
    /// The routes, their pauses and their members. `None` if they were not read.
    pub(crate) routing: Option<Routing>,
    /// The pending events, in one group per aggregate type and event type. Empty if they were not counted.
    pub(crate) backlog: Vec<Backlog>,
    /// The age of the oldest pending event, or zero.
    pub(crate) oldest_age: Duration,
    /// For how long the first scheduled event has been due.
    pub(crate) overdue: Duration,
    pub(crate) retrying: u64,
    pub(crate) blocked: u64,
    pub(crate) dead_letters: u64,
    /// The state of capture.
    #[cfg(feature = "wal")]
    pub(crate) capture: Option<outbox_pg::wal::CaptureStatus>,
    /// A warning for each logical replication publication that a new history partition would break.
    pub(crate) publication_warnings: Vec<String>,
    /// The kind of database. A distributed one can lose or reorder events.
    pub(crate) layout: Layout,
    /// The outbox is one of many. It sleeps while it has no work, and then has no relay, which is not a problem.
    pub(crate) may_sleep: bool,
}

impl StoredState {
    /// Whether a relay is known to have run on the outbox. The first one stores the routes.
    pub(super) fn has_relay_run(&self) -> bool {
        self.routes().is_some()
    }

    /// Returns the names of the active routes. There are none until a relay has run.
    pub(super) fn route_names(&self) -> impl Iterator<Item = &str> {
        self.routes().into_iter().flat_map(Routes::iter).map(|(name, _)| name)
    }

    pub(super) fn is_paused(&self, route: &str) -> bool {
        self.routing.as_ref().is_some_and(|routing| routing.pause_of(route).is_some())
    }

    pub(super) fn active_members(&self, route: &str) -> impl Iterator<Item = &Member> {
        let members = self.routing.iter().flat_map(|routing| &routing.members);
        members.filter(move |member| member.route == route && !member.is_standby)
    }

    pub(super) fn count_pending(&self, subset: Subset<'_>) -> u64 {
        self.backlog_of(subset).map(|group| group.events).sum()
    }

    /// Returns the age of the oldest of these events, leaving out the aggregates that wait for a retry or an operator.
    /// Returns `None` if there are no such events, or their age is not known.
    pub(super) fn longest_wait(&self, subset: Subset<'_>) -> Option<Duration> {
        // The query leaves out at most `COUNT_LIMIT` failing aggregates. If there are more, its ages may be those of
        // events that wait for a good reason, so they are ignored.
        if self.retrying + self.blocked >= COUNT_LIMIT {
            return None;
        }
        self.backlog_of(subset).map(|group| group.waited).max()
    }

    /// Returns the groups of the backlog that consist of these events.
    fn backlog_of(&self, subset: Subset<'_>) -> impl Iterator<Item = &Backlog> {
        let route = match subset {
            Subset::OfRoute(route) => Some(route),
            Subset::Unrouted => None,
        };
        self.backlog.iter().filter(move |group| self.route_of(group) == route)
    }

    fn route_of(&self, group: &Backlog) -> Option<&str> {
        self.routing.as_ref()?.route_of(&group.aggregate_type, &group.event_type)
    }

    fn routes(&self) -> Option<&Routes> {
        self.routing.as_ref()?.routes.as_ref()
    }
}

/// A part of the pending events.
#[derive(Clone, Copy)]
pub(super) enum Subset<'a> {
    /// Those that the route with this name matches.
    OfRoute(&'a str),
    /// Those that no route matches. Until a relay has run, that is all of them.
    Unrouted,
}

/// What this process knows about an outbox. It is newer than anything stored.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProcessState {
    /// The name of the relay in this process.
    pub(super) relay: String,
    /// The name and status of each route that it runs.
    pub(super) running_routes: Vec<(String, RouteStatus)>,
    /// The problems that the caller has already found.
    pub(crate) problems: Vec<Problem>,
    /// How problems and printed commands name the outbox.
    pub(crate) subject: Option<Arc<Subject>>,
    /// Whether the relay in this process runs capture.
    #[cfg(feature = "wal")]
    pub(crate) captures: bool,
}

impl ProcessState {
    pub(crate) fn of(relay: &str, health: &RelayHealth) -> Self {
        let running_routes = health
            .routes()
            .iter()
            .map(|route| (route.name().to_owned(), route.status()))
            .filter(|(_, status)| !status.ended)
            .collect();
        Self { relay: relay.to_owned(), running_routes, ..Self::default() }
    }

    /// Whether a relay in this process is running on the outbox.
    pub(super) const fn runs_relay(&self) -> bool {
        !self.running_routes.is_empty()
    }

    /// Returns the status of a route, if this process runs it and is not on standby.
    pub(super) fn active_status(&self, route: &str) -> Option<&RouteStatus> {
        let (_, status) =
            self.running_routes.iter().find(|(name, status)| name == route && status.standby.is_none())?;
        Some(status)
    }
}
