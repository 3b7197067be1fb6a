//! A route's readiness, counters and gauges.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use outbox_core::{BreakerState, Envelope, EventId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::recorded::Recorded;
use crate::telemetry::problem::{Code, Problem};

/// The state of the route's destination.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum DestinationState {
    /// Not checked yet.
    #[default]
    Unknown,
    /// Accepting events.
    Up,
    /// Paused as a whole, with the reason.
    Paused(String),
    /// Some topics are paused: their number, and the reason for the first one.
    TopicsPaused(usize, String),
}

/// A snapshot of a route's state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RouteStatus {
    /// Whether this relay owns any of the route's buckets. A relay that is waiting for buckets can be ready.
    pub owner: bool,
    /// How many of the route's 64 buckets this relay owns.
    pub buckets: usize,
    /// Whether this relay owns the route's first bucket. That relay runs the tasks that must run on only one relay.
    #[doc(alias = "is_leader")]
    pub leads: bool,
    /// How this relay's routes differ from the active ones. A standby relay is ready once it has reached its
    /// destination, so a rolling update can proceed.
    pub standby: Option<String>,
    /// The current database error, if any.
    pub store_error: Option<String>,
    /// Sent events that cannot be deleted or updated because another session has locked their rows for more than a few
    /// seconds. They block no others until they fill the window.
    pub locked: usize,
    /// The state of the route's destination.
    pub destination: DestinationState,
    /// An operator has paused the route. It is then ready whatever the state of its destination.
    pub paused: bool,
    /// The route has stopped.
    pub ended: bool,
    /// Why this relay cannot deliver, if it leaves its buckets to other relays for that reason. It is then not ready.
    pub yielded: Option<String>,
    /// It has yielded, and another relay can deliver.
    pub(crate) is_replaced: bool,
    /// `store_error` says only that the database has not responded yet.
    pub(crate) is_connecting: bool,
    /// The paused topics only wait for another version of the consumer.
    pub(crate) awaits_handler: bool,
    /// The route's topics are the event types of a consumer.
    pub(crate) has_handlers: bool,
    /// Events are published one at a time, to find one that crashes the relay.
    pub(crate) isolates_crash: bool,
}

impl RouteStatus {
    /// Returns why the route is not ready, or `None` if it is ready.
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        if self.ended {
            return Some("the route has stopped".to_owned());
        }
        self.first_error().map(|problem| self.reason(&problem))
    }

    /// Returns the problems of the database and the destination, without a scope.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let database = self
            .store_error
            .as_ref()
            .map(|error| Problem { is_start_up: self.is_connecting, ..Problem::new(Code::DatabaseError, error) });
        let destination = match &self.destination {
            DestinationState::Up => None,
            DestinationState::Unknown => Some(Problem::not_checked(Code::BrokerUnavailable)),
            DestinationState::Paused(reason) => Some(Problem::new(Code::BrokerUnavailable, reason)),
            // A paused route does not probe its topics, so their errors may be out of date.
            DestinationState::TopicsPaused(..) if self.paused || !self.owner => None,
            DestinationState::TopicsPaused(count, first) => {
                Some(Problem::of_paused_topics(*count as u64, first, self.awaits_handler))
            }
        };
        let yielded = self.yielded.as_ref().map(|cause| Problem::new(Code::RelayYielded, cause));
        database.into_iter().chain(yielded.or(destination))
    }

    /// Returns the problem that makes the route unready. An operator's pause excuses the destination, whose error may
    /// not clear until publishing resumes.
    pub(crate) fn first_error(&self) -> Option<Problem> {
        self.problems()
            .filter(|problem| problem.prevents_readiness() && !self.is_shared_handler_outage(problem))
            .find(|problem| !self.paused || problem.code == Code::DatabaseError)
    }

    /// A handler's outage affects readiness only once another replica has taken over. Otherwise a third party could take
    /// every replica out of service.
    fn is_shared_handler_outage(&self, problem: &Problem) -> bool {
        let reaches_handlers = matches!(self.destination, DestinationState::Up | DestinationState::TopicsPaused(..));
        self.has_handlers
            && reaches_handlers
            && !self.is_replaced
            && matches!(problem.code, Code::TopicPaused | Code::RelayYielded)
    }

    /// Words one of the route's problems for `/readyz`.
    pub(crate) fn reason(&self, problem: &Problem) -> String {
        match (problem.code, &self.destination) {
            (Code::DatabaseError, _) => format!("database: {}", problem.cause),
            (_, DestinationState::TopicsPaused(..)) => format!("deliveries paused: {}", problem.cause),
            _ => format!("destination: {}", problem.cause),
        }
    }
}

/// The first event found that matches no route. It stays in the outbox until a route matches it or it is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unrouted {
    /// The row ID.
    pub id: i64,
    /// The event ID.
    pub event_id: EventId,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The event type.
    pub event_type: String,
    /// Start time of the inserting transaction, by the database clock.
    pub created_at: SystemTime,
}

impl Unrouted {
    pub(crate) fn new(event: &Envelope) -> Self {
        let Envelope { id, event_id, created_at, .. } = *event;
        let (aggregate_type, event_type) = (event.aggregate_type.clone(), event.event_type.clone());
        Self { id, event_id, aggregate_type, event_type, created_at }
    }
}

/// Monotonic counters since the route started.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Events confirmed by the broker.
    pub published: AtomicU64,
    /// Events that the broker reported as duplicates.
    pub duplicates_reported: AtomicU64,
    /// Events that had no recipient and were dropped as configured. They also count as published.
    pub dropped: AtomicU64,
    /// Failures that used an attempt.
    pub failed: AtomicU64,
    /// Dead letters written.
    pub dead_letters: AtomicU64,
    /// Events that failed permanently and blocked their aggregate.
    pub blocked: AtomicU64,
    /// Events that committed after the cursor had passed their ID, and that a regular read found (the look-back).
    pub late_look_back: AtomicU64,
    /// Events that regular reads missed and only the periodic full sweep found. A nonzero value indicates a bug.
    pub late_full_sweep: AtomicU64,
    /// Events that were seen to commit after a later event of their aggregate. Many such commits go unseen.
    pub committed_out_of_order: AtomicU64,
    /// Published events deleted without a history row because the insert failed.
    pub history_lost: AtomicU64,
    /// Leases lost.
    pub lease_losses: AtomicU64,
    /// Reads of the outbox.
    pub reads: AtomicU64,
    /// Times an event was spilled: dropped from memory to be read again.
    pub spilled: AtomicU64,
    /// Outages of the whole destination. Each counts once, regardless of its number of errors.
    pub outages: AtomicU64,
    /// Labelled counters and histograms, rendered by [`metrics`](crate::metrics).
    pub(crate) recorded: Recorded,
    /// The routes that deliver the outbox's queues. Each has its destination's name.
    queues: Mutex<Vec<RouteHealth>>,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, count: usize) {
        counter.fetch_add(count as u64, Relaxed);
    }

    #[cfg(feature = "postgres")]
    pub(crate) fn watch_queues(&self, routes: &[RouteHealth]) {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(routes);
    }

    /// Returns the route that delivers a destination's queue, if it has one.
    pub(super) fn queue(&self, destination: &str) -> Option<RouteHealth> {
        let queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        queues.iter().find(|route| route.name() == destination).cloned()
    }

    /// Adds the counts of `other`.
    #[cfg(feature = "postgres")]
    pub(crate) fn absorb(&self, other: &Self) {
        for (total, count) in self.plain().into_iter().zip(other.plain()) {
            total.fetch_add(count.load(Relaxed), Relaxed);
        }
        self.recorded.absorb(&other.recorded);
    }

    #[cfg(feature = "postgres")]
    const fn plain(&self) -> [&AtomicU64; 14] {
        let Self {
            published,
            duplicates_reported,
            dropped,
            failed,
            dead_letters,
            blocked,
            late_look_back,
            late_full_sweep,
            committed_out_of_order,
            history_lost,
            lease_losses,
            reads,
            spilled,
            outages,
            recorded: _,
            queues: _,
        } = self;
        [
            published,
            duplicates_reported,
            dropped,
            failed,
            dead_letters,
            blocked,
            late_look_back,
            late_full_sweep,
            committed_out_of_order,
            history_lost,
            lease_losses,
            reads,
            spilled,
            outages,
        ]
    }
}

/// A route's current gauges.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Gauges {
    /// Events handed to the publisher whose deletion or write-back has not committed yet.
    pub in_flight: AtomicU64,
    /// Events in memory that wait for a retry, a paused topic or isolation.
    pub waiting: AtomicU64,
    /// Aggregates with events that were dropped from memory and will be read again.
    pub spilled_aggregates: AtomicU64,
    /// Blocked events that the route has read so far. Updated once per second.
    pub blocked: AtomicU64,
    /// Retries and dead letters that the database rejected. Their aggregates wait while the writes are retried.
    pub refused_write_backs: AtomicU64,
    /// Paused topics, counted even while the whole destination is paused.
    pub paused_topics: AtomicU64,
    /// The destination's breaker: 0 closed, 1 half-open (a probe or an event is testing the destination), 2 open.
    pub breaker: AtomicU64,
    /// The route waits for the store to grant its lease, to open its reader or to answer a read.
    pub(crate) awaits_store: AtomicBool,
    /// This relay cannot deliver, as of its last lease renewal.
    pub(crate) has_fault: AtomicBool,
    /// The same for any other relay of the route.
    pub(crate) has_failing_peer: AtomicBool,
}

impl Gauges {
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

/// The heartbeat of a route's loop: its last iteration and the iteration count.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    created: Instant,
    /// Milliseconds after `created`, plus 1; 0 before the first iteration.
    last: AtomicU64,
    turns: AtomicU64,
}

impl Default for Heartbeat {
    fn default() -> Self {
        Self { created: Instant::now(), last: AtomicU64::new(0), turns: AtomicU64::new(0) }
    }
}

impl Heartbeat {
    pub(crate) fn beat(&self, now: Instant) {
        self.turns.fetch_add(1, Relaxed);
        self.last.store(self.millis(now).saturating_add(1), Relaxed);
    }

    /// Time since the last iteration.
    fn since(&self) -> Option<Duration> {
        let last = self.last.load(Relaxed).checked_sub(1)?;
        Some(Duration::from_millis(self.millis(Instant::now()).saturating_sub(last)))
    }

    fn millis(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX)
    }
}

/// A handle to a route's status and counters. Cheap to clone and query; never accesses the database.
#[derive(Debug, Clone)]
pub struct RouteHealth {
    name: String,
    status: watch::Receiver<RouteStatus>,
    counters: Arc<Counters>,
    gauges: Arc<Gauges>,
    heartbeat: Arc<Heartbeat>,
}

impl RouteHealth {
    pub(crate) fn new(
        name: String,
        status: watch::Receiver<RouteStatus>,
        counters: Arc<Counters>,
        gauges: Arc<Gauges>,
        heartbeat: Arc<Heartbeat>,
    ) -> Self {
        Self { name, status, counters, gauges, heartbeat }
    }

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

    /// A receiver that sees each change.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<RouteStatus> {
        self.status.clone()
    }

    /// Whether the route is running but its loop has not iterated for `limit`. Returns `false` before and after the
    /// run.
    ///
    /// The loop iterates every few seconds even when idle, during outages and while database or broker calls hang. Only
    /// startup, takeover and shutdown wait for the database, for at most 20 s per call with the PostgreSQL store.
    #[must_use]
    pub fn is_stuck(&self, limit: Duration) -> bool {
        !self.status.borrow().ended && self.heartbeat.since().is_some_and(|since| since > limit)
    }

    /// The number of loop iterations, for detecting a busy loop.
    #[must_use]
    #[doc(alias = "iterations")]
    pub fn turns(&self) -> u64 {
        self.heartbeat.turns.load(Relaxed)
    }

    /// The gauges.
    #[must_use]
    pub fn gauges(&self) -> &Gauges {
        &self.gauges
    }

    /// The counters.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::problem::describe_pause;

    #[test]
    fn failing_webhook_is_called_neither_a_broker_nor_a_topic() {
        let dead = DestinationState::Paused("no connection".to_owned());
        let hung = DestinationState::TopicsPaused(2, describe_pause("http://localhost/events", "no response"));
        for (destination, code) in [(dead, "broker_unavailable"), (hung, "topic_paused")] {
            let status = RouteStatus { owner: true, destination, ..RouteStatus::default() };
            let problem = status.first_error().unwrap();
            assert_eq!(problem.code.as_str(), code);
            let words = format!("{} {}", problem.code.summary(), status.reason(&problem)).to_lowercase();
            assert!(!words.contains("broker") && !words.contains("topic"), "{words}");
        }
    }
}
