//! Health checks, metrics and the state of each outbox, for a process that serves many outboxes.
//!
//! [`PgOutboxesHealth`] is a handle to the [`Board`], on which the process's tasks record what they learn.

mod board;
mod cause_log;
mod checks;
mod entry;
mod removed;
mod route_view;
mod shortage;
mod status;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use outbox_pg::PgConfig;
use outbox_pg::outboxes::Budget;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

pub(super) use self::board::{Board, ReadableOutbox};
pub(super) use self::cause_log::CauseLog;
pub(super) use self::checks::DestinationCheck;
#[cfg(feature = "admin")]
use self::status::RouteReadiness;
pub use self::status::{OutboxState, OutboxStatus};
use crate::metrics::outboxes::{MAX_NAMED, OutboxFigures, render};
use crate::metrics::{DatabaseFigures, Outside};
use crate::pg_relay::health::STUCK_AFTER;
#[cfg(feature = "admin")]
use crate::problems::state::ProcessState;
use crate::problems::{Problem, groups, rules};

/// The health and metrics of a [`PgOutboxes`](super::PgOutboxes). Cheap to clone; never accesses a database or a
/// broker.
#[derive(Debug, Clone)]
pub struct PgOutboxesHealth {
    board: Arc<Mutex<Board>>,
    /// The limit on database connections, which all outboxes share.
    budget: Budget,
    shutdown: CancellationToken,
}

impl PgOutboxesHealth {
    pub(super) fn new(budget: Budget, board: Board) -> Self {
        Self { board: Arc::new(Mutex::new(board)), budget, shutdown: CancellationToken::new() }
    }

    /// Returns `false` if the relay is stuck or one of its tasks has failed, like `/livez`.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.shutdown.is_cancelled() || self.lock_board().is_live(STUCK_AFTER)
    }

    /// Returns whether [`problem`](Self::problem) is `None`, like `/readyz`.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.problem().is_none()
    }

    /// Returns a problem of the whole relay: it is shutting down, a discovery or a destination fails, or all outboxes
    /// do. A failing outbox among working ones is reported only by [`outboxes`](Self::outboxes).
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        if self.shutdown.is_cancelled() { Some("shutting down".to_owned()) } else { self.lock_board().unready_reason() }
    }

    /// Returns the problems of discovery, the destinations and every outbox, the most urgent first.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        self.problems_with(&self.outboxes())
    }

    /// Like [`problems`](Self::problems), for a caller that already has the list of outboxes.
    pub(crate) fn problems_with(&self, outboxes: &[OutboxStatus]) -> Vec<Problem> {
        let mut all = self.lock_board().shared_problems();
        all.extend(outboxes.iter().flat_map(OutboxStatus::scoped_problems));
        rules::sort(&mut all);
        all
    }

    /// Returns the problems that belong to no single outbox, such as those of discovery and the destinations.
    #[cfg(feature = "admin")]
    pub(crate) fn shared_problems(&self) -> Vec<Problem> {
        self.lock_board().shared_problems()
    }

    /// Returns what only this process knows about an outbox, such as the status of its relay here.
    #[cfg(feature = "admin")]
    pub(crate) fn process_state(&self, name: &str) -> ProcessState {
        self.lock_board().process_state_by_name(name)
    }

    /// Returns every outbox, worst first: failing, then with blocked events, then by the age of the oldest pending
    /// event, then by dead letters.
    #[must_use]
    pub fn outboxes(&self) -> Vec<OutboxStatus> {
        let outboxes = self.lock_board().statuses();
        OutboxStatus::worst_first(outboxes)
    }

    /// Returns the database settings of an outbox that is being served.
    #[must_use]
    pub fn config(&self, name: &str) -> Option<PgConfig> {
        self.lock_board().config(name)
    }

    /// Renders all metrics in the Prometheus text format, like `/metrics`. Counters and gauges are summed over the
    /// outboxes, and at most 20 outboxes appear by name in each family.
    #[must_use]
    pub fn metrics(&self) -> String {
        let outboxes = self.outboxes();
        let oldest = with_oldest_events(&outboxes);
        let database = DatabaseFigures {
            pending: Some(outboxes.iter().map(|outbox| outbox.backlog.pending).sum()),
            oldest_pending_age: Some(oldest.first().map(|(_, age)| *age).unwrap_or_default()),
            retries_waiting: Some(outboxes.iter().map(|outbox| outbox.backlog.retrying).sum()),
            blocked_aggregates: Some(outboxes.iter().map(|outbox| outbox.backlog.blocked).sum()),
            dead_letters: Some(outboxes.iter().map(|outbox| outbox.backlog.dead_letters).sum()),
            ..DatabaseFigures::default()
        };

        // Release the lock before `problems_with` takes it again.
        let board = self.lock_board();
        let routes = board.totals();
        let is_discovery_healthy = board.is_discovery_healthy();
        let retention = board.retention;
        drop(board);

        // The figures that do not come from the routes.
        let outside = Outside { database, retention, ..Outside::default() };
        let figures = OutboxFigures {
            states: count_by_state(&outboxes),
            failing: failing_names(&outboxes),
            oldest,
            connections: self.budget.usage(),
            is_discovery_healthy,
        };

        let mut page = render(&routes, &outside, &figures);
        page += &crate::metrics::causes(&groups::by_cause(&self.problems_with(&outboxes)));
        page
    }

    /// Says for each route whether this process can deliver on it.
    #[cfg(feature = "admin")]
    pub(crate) fn route_readiness(&self) -> Vec<RouteReadiness> {
        self.lock_board().route_readiness()
    }

    pub(crate) const fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(super) const fn shutdown(&self) -> &CancellationToken {
        &self.shutdown
    }

    pub(super) fn lock_board(&self) -> MutexGuard<'_, Board> {
        self.board.lock()
    }
}

/// Returns up to [`MAX_NAMED`] outboxes with the age of their oldest pending event, the oldest first.
fn with_oldest_events(outboxes: &[OutboxStatus]) -> Vec<(&str, Duration)> {
    let mut oldest: Vec<_> = outboxes
        .iter()
        .filter(|outbox| !outbox.backlog.oldest_age.is_zero())
        .map(|outbox| (outbox.name.as_str(), outbox.backlog.oldest_age))
        .collect();

    oldest.sort_by_key(|(_, age)| Reverse(*age));
    oldest.truncate(MAX_NAMED);
    oldest
}

/// Returns the name of every state, with the number of outboxes in it.
fn count_by_state(outboxes: &[OutboxStatus]) -> Vec<(&'static str, usize)> {
    let mut counts = Vec::new();
    for state in OutboxState::ALL {
        let count = outboxes.iter().filter(|outbox| outbox.state == state).count();
        counts.push((state.as_str(), count));
    }
    counts
}

/// Returns the names of up to [`MAX_NAMED`] failing outboxes.
fn failing_names(outboxes: &[OutboxStatus]) -> Vec<&str> {
    outboxes
        .iter()
        .filter(|outbox| outbox.problem.is_some())
        .map(|outbox| outbox.name.as_str())
        .take(MAX_NAMED)
        .collect()
}
