//! Records the state of one route, and logs its changes.
//!
//! Each route has one [`Reporter`], which the delivery engine calls whenever something happens. Health checks and
//! metrics read the result through a [`RouteHealth`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{Buckets, StoreError, StoreErrorKind};
use tokio::sync::watch;
use tokio::time::Instant;

use super::gauges::LiveGauges;
use super::health::{Heartbeat, LiveCounters, RouteHealth};
use super::log_limit::{LogLimit, MESSAGES_PER_PERIOD};
use super::outage_log::OutageLog;
use super::status::{DestinationState, RouteStatus};
use crate::observer::Observers;
use crate::telemetry::problem::NOT_CONNECTED_YET;

/// The relay that owns this bucket runs the tasks that must run on only one relay.
const LEADER_BUCKET: u16 = 0;

/// The route is not ready while a read has been running for this long.
const READ_OVERDUE: Duration = Duration::from_secs(5);

/// The interval between log messages about locked events.
const LOCKED_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The writing side of a [`RouteHealth`].
#[derive(Debug)]
pub(crate) struct Reporter {
    route: String,
    status: watch::Sender<RouteStatus>,
    pub(crate) counters: Arc<LiveCounters>,
    pub(crate) gauges: Arc<LiveGauges>,
    heartbeat: Arc<Heartbeat>,
    pub(crate) observers: Observers,
    /// The route belongs to one of many outboxes in this process. It then logs less, because their supervisor logs each
    /// failure once for all of them, and because acquiring buckets is routine.
    pub(crate) is_one_of_many_outboxes: bool,
    store_log: OutageLog,
    /// The current problems of the store, each with its last error. The status shows the first of them.
    store_problems: BTreeMap<StoreProblem, String>,
    /// One rate limit for each [`LogKind`], in the order of its variants.
    log_limits: [LogLimit; LogKind::ALL.len()],
    /// Limits the warnings about locked events. It is dropped when none are left, so that the next are logged at once.
    locked_log: Option<LogLimit>,
}

impl Reporter {
    pub(crate) fn new(route: &str) -> Self {
        // Start with an error, so that the route is not ready until the database has responded once. It is filed under
        // `AcquireLease`, the route's first call, whose outcome then replaces or clears it.
        let not_connected = NOT_CONNECTED_YET.to_owned();
        let connecting =
            RouteStatus { store_error: Some(not_connected.clone()), is_connecting: true, ..RouteStatus::default() };

        Self {
            route: route.to_owned(),
            status: watch::Sender::new(connecting),
            counters: Arc::new(LiveCounters::default()),
            gauges: Arc::new(LiveGauges::default()),
            heartbeat: Arc::new(Heartbeat::default()),
            observers: Observers::new(route),
            is_one_of_many_outboxes: false,
            store_log: OutageLog::new("the database", route),
            store_problems: BTreeMap::from([(StoreProblem::Failed(StoreCall::AcquireLease), not_connected)]),
            log_limits: std::array::from_fn(|_| LogLimit::new(MESSAGES_PER_PERIOD)),
            locked_log: None,
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<RouteStatus> {
        self.status.subscribe()
    }

    pub(crate) fn health(&self) -> RouteHealth {
        RouteHealth {
            name: self.route.clone(),
            status: self.subscribe(),
            counters: Arc::clone(&self.counters),
            gauges: Arc::clone(&self.gauges),
            heartbeat: Arc::clone(&self.heartbeat),
        }
    }

    /// Applies a change to the status, and notifies subscribers only if that makes a difference.
    fn update(&self, change: impl FnOnce(&mut RouteStatus)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    /// Records that the route has stopped.
    pub(crate) fn mark_ended(&self) {
        self.update(|status| status.ended = true);
    }

    /// Returns whether the rate limit allows another message of this kind, and counts the message either way.
    pub(crate) fn take_log_permit(&mut self, kind: LogKind, now: Instant) -> bool {
        self.log_limits[kind as usize].permit(now)
    }

    /// Records one iteration of the route's loop, and logs how many messages were suppressed.
    pub(crate) fn record_heartbeat(&mut self, now: Instant) {
        self.heartbeat.beat(now);

        for kind in LogKind::ALL {
            if let Some(count) = self.log_limits[kind as usize].take_suppressed(now) {
                tracing::warn!(route = self.route, lines = count, "suppressed log messages about {}", kind.subject());
            }
        }
    }
}

// Ownership of buckets, and yielding.
impl Reporter {
    /// Records the buckets that this relay owns.
    pub(crate) fn set_buckets(&self, buckets: Buckets) {
        self.update(|status| {
            status.owner = !buckets.is_empty();
            status.buckets = buckets.len();
            status.leads = buckets.contains(LEADER_BUCKET);
        });
    }

    /// Records that this relay stands by. `difference` says how its routes differ from the active ones.
    pub(crate) fn set_standby(&self, difference: String) {
        self.update(|status| status.standby = Some(difference));
    }

    pub(crate) fn clear_standby(&self) {
        self.update(|status| status.standby = None);
    }

    /// Records that this relay has yielded because of `error`, and logs if that is new. `is_replaced` means that
    /// another relay can deliver instead.
    pub(crate) fn set_yielded(&self, error: &str, is_replaced: bool) {
        if !self.is_one_of_many_outboxes && !self.has_yielded() {
            tracing::warn!(route = self.route, error, "cannot deliver; leaving the buckets to other relays");
        }

        self.update(|status| {
            status.yielded = Some(error.to_owned());
            status.is_replaced = is_replaced;
        });
    }

    /// Records that this relay does not yield, and logs if that is new.
    pub(crate) fn clear_yielded(&self) {
        if !self.is_one_of_many_outboxes && self.has_yielded() {
            tracing::info!(route = self.route, "no longer leaving the buckets to other relays");
        }

        self.update(|status| {
            status.yielded = None;
            status.is_replaced = false;
        });
    }

    fn has_yielded(&self) -> bool {
        self.status.borrow().yielded.is_some()
    }

    /// Records whether this relay is unable to deliver.
    pub(crate) fn set_has_fault(&self, has_fault: bool) {
        self.gauges.has_fault.store(has_fault, Relaxed);
    }

    /// Records whether any other relay of the route is unable to deliver.
    pub(crate) fn set_has_failing_peer(&self, has_failing_peer: bool) {
        self.gauges.has_failing_peer.store(has_failing_peer, Relaxed);
    }
}

// Delivery.
impl Reporter {
    /// Records whether an operator has paused the route, and returns the previous value.
    pub(crate) fn replace_paused(&self, paused: bool) -> bool {
        let mut was_paused = false;
        self.update(|status| {
            was_paused = status.paused;
            status.paused = paused;
        });
        was_paused
    }

    /// Records whether the route's destination is the handlers of a consumer.
    pub(crate) fn set_has_handlers(&self, has_handlers: bool) {
        self.update(|status| status.has_handlers = has_handlers);
    }

    /// Records whether the route publishes one event at a time, to find the one that has crashed earlier relays.
    pub(crate) fn set_isolates_crash(&self, isolates_crash: bool) {
        self.update(|status| status.isolates_crash = isolates_crash);
    }

    pub(crate) fn set_destination(&self, state: DestinationState) {
        self.update(|status| status.destination = state);
    }
}

// The store. It can have several problems at once, such as a failed call and an overdue read. The text of the first is
// the route's store error.
impl Reporter {
    /// Records a failed call. The route is unready until a call of the same kind succeeds.
    pub(crate) fn report_store_error(&mut self, call: StoreCall, error: &StoreError) {
        let text = error.to_string();
        self.log_store_error(Instant::now(), error.kind(), &text);

        self.set_store_problem(StoreProblem::Failed(call), text);
    }

    /// Clears the error of this kind of call, because one has succeeded or none is needed any more.
    pub(crate) fn clear_store_error(&mut self, call: StoreCall) {
        self.clear_store_problem(StoreProblem::Failed(call));
    }

    /// Clears all problems of the store, because it has answered a request for a new lease.
    pub(crate) fn clear_all_store_errors(&mut self) {
        self.store_problems.clear();
        self.show_store_error_in_status();
    }

    /// Records whether the route is waiting for a response from the store.
    pub(crate) fn set_awaits_store(&self, is_waiting: bool) {
        self.gauges.awaits_store.store(is_waiting, Relaxed);
    }

    /// Records when the read in flight started, or `None` if there is none. A read that takes longer than
    /// [`READ_OVERDUE`] is reported as an outage that began with the read.
    pub(crate) fn track_read(&mut self, started: Option<Instant>, now: Instant) {
        self.set_awaits_store(started.is_some());

        match started {
            Some(started) if now - started >= READ_OVERDUE => self.report_overdue_read(started),
            _ => self.clear_store_problem(StoreProblem::ReadOverdue),
        }
    }

    fn report_overdue_read(&mut self, started: Instant) {
        if self.store_problems.contains_key(&StoreProblem::ReadOverdue) {
            return;
        }

        let hint =
            if self.is_one_of_many_outboxes { "; it may be waiting for one of outboxes.max_connections" } else { "" };
        let text = format!("reading events: no response for more than {READ_OVERDUE:?}{hint}");
        self.log_store_error(started, StoreErrorKind::Unavailable, &text);

        self.set_store_problem(StoreProblem::ReadOverdue, text);
    }

    /// The current database error, if any.
    pub(crate) fn store_error(&self) -> Option<String> {
        self.store_problems.values().next().cloned()
    }

    fn set_store_problem(&mut self, problem: StoreProblem, text: String) {
        self.store_problems.insert(problem, text);
        self.show_store_error_in_status();
    }

    fn clear_store_problem(&mut self, problem: StoreProblem) {
        let had_problem = self.store_problems.remove(&problem).is_some();
        if had_problem {
            self.show_store_error_in_status();
        }
    }

    /// Copies the current database error to the status, and logs the recovery if there is none.
    fn show_store_error_in_status(&mut self) {
        let error = self.store_error();
        if error.is_none() {
            self.store_log.record_success(Instant::now());
        }

        self.update(|status| {
            // The route is connecting until its initial error has been replaced by a real one, or cleared.
            let has_initial_error = error.as_deref() == Some(NOT_CONNECTED_YET);
            status.is_connecting = status.is_connecting && has_initial_error;
            status.store_error = error;
        });
    }

    /// Logs a failed call. With many outboxes, it uses the debug level, because their supervisor logs the failure.
    fn log_store_error(&mut self, began: Instant, kind: StoreErrorKind, error: &str) {
        if self.is_one_of_many_outboxes {
            tracing::debug!(route = self.route, kind = kind.as_str(), error, "a database call failed");
        } else {
            self.store_log.record_failure(began, kind.as_str(), error);
        }
    }
}

// Published events that the relay cannot delete, because another session has locked their rows.
impl Reporter {
    /// Records and logs the number of locked events.
    ///
    /// If locked events fill the window, the route can publish nothing more, so that counts as a database error.
    pub(crate) fn report_locked_events(&mut self, count: usize, is_window_full: bool, now: Instant) {
        self.update(|status| status.locked = count);
        self.log_locked(count, now);

        if count > 0 && is_window_full {
            let text = format!(
                "{count} sent events can't be deleted and fill the in-flight window: another session has locked them, \
                 or the database rejects the deletion"
            );
            self.set_store_problem(StoreProblem::LockedEventsFillWindow, text);
        } else {
            self.clear_store_problem(StoreProblem::LockedEventsFillWindow);
        }
    }

    fn log_locked(&mut self, events: usize, now: Instant) {
        let route = &self.route;
        if events == 0 {
            let were_locked = self.locked_log.take().is_some();
            if were_locked {
                tracing::info!(route, "events are no longer locked");
            }
            return;
        }

        let limit = self.locked_log.get_or_insert_with(|| LogLimit::once_per(LOCKED_LOG_INTERVAL));
        if limit.permit(now) {
            tracing::warn!(
                route,
                events,
                "cannot delete or update sent events; end the transaction that locks them, or check the log for \
                 database errors"
            );
        }
    }

    /// The number of locked events, as last reported.
    pub(crate) fn locked_events(&self) -> usize {
        self.status.borrow().locked
    }

    /// Warns of the events that are still locked when the route stops working on a lease, and clears the locked state.
    pub(crate) fn on_pipeline_stopped(&mut self, locked_events: usize) {
        if locked_events > 0 {
            let route = &self.route;
            tracing::warn!(
                route,
                events = locked_events,
                "confirmed events that could not be deleted will be sent again"
            );
        }

        self.locked_log = None;
        self.update(|status| status.locked = 0);
        self.clear_store_problem(StoreProblem::LockedEventsFillWindow);
    }
}

/// Why the store counts as failing. If it has several problems, the status shows the one that is declared first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StoreProblem {
    Failed(StoreCall),
    LockedEventsFillWindow,
    /// A read is slow, but has not timed out yet.
    ReadOverdue,
}

/// Kinds of store calls, tracked separately because a missing privilege, a lock or a corrupt index can affect only one.
/// If several fail, the status shows the error of the one that is declared first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoreCall {
    /// Acquiring the route's lease, confirming it, and opening the reader.
    AcquireLease,
    /// Reading new events.
    Read,
    /// Reading the events again that were dropped from memory.
    Reload,
    /// Scanning the whole table for missed events.
    Sweep,
    /// Deleting published events.
    Settle,
    /// Storing a failure as a retry, a blocked event or a dead letter.
    WriteBack,
    /// Checking whether an operator has changed the events that wait.
    Refresh,
    /// Resetting the crash counts of buckets.
    ResetCrashes,
    /// Renewing the lease.
    Renew,
    /// Acquiring and releasing buckets.
    Rebalance,
}

/// Kinds of rate-limited log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogKind {
    /// A failed attempt or a dead letter.
    Events,
    /// A blocked event was delivered.
    Unblocked,
    /// A topic is paused or resumed.
    Topics,
    /// An event that only the full sweep found.
    Sweep,
    /// A publisher panic.
    Panics,
    /// A write or a deletion that the database rejects.
    Rejections,
}

impl LogKind {
    const ALL: [Self; 6] = [Self::Events, Self::Unblocked, Self::Topics, Self::Sweep, Self::Panics, Self::Rejections];

    /// What the messages of this kind are about.
    fn subject(self) -> &'static str {
        match self {
            Self::Events => "failed attempts and dead letters",
            Self::Unblocked => "blocked events that were delivered",
            Self::Topics => "paused and resumed topics",
            Self::Sweep => "events found only by the full sweep",
            Self::Panics => "publisher panics",
            Self::Rejections => "rejected database writes",
        }
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::StoreErrorKind;

    use super::*;

    #[test]
    fn successful_lease_renewal_or_write_does_not_clear_a_reported_read_error() {
        let mut reporter = Reporter::new("orders");
        let status = reporter.subscribe();
        let error = || status.borrow().store_error.clone();
        reporter.clear_all_store_errors();
        assert_eq!(error(), None);
        reporter.report_store_error(StoreCall::Read, &StoreError::new(StoreErrorKind::Unprepared, "no table"));
        for works in [StoreCall::Renew, StoreCall::Settle, StoreCall::WriteBack] {
            reporter.clear_store_error(works);
            assert_eq!(error().as_deref(), Some("no table"));
        }
        reporter.clear_store_error(StoreCall::Read);
        assert_eq!(error(), None);
    }

    #[test]
    fn only_the_initial_error_counts_as_starting() {
        let mut reporter = Reporter::new("orders");
        let health = reporter.health();
        assert!(health.status().problems().all(|problem| problem.is_placeholder));
        for text in ["connection refused", NOT_CONNECTED_YET] {
            reporter.report_store_error(StoreCall::AcquireLease, &StoreError::new(StoreErrorKind::Unavailable, text));
            assert!(!health.status().first_error().unwrap().is_placeholder, "{text}");
        }
    }

    #[test]
    fn each_message_kind_has_its_own_rate_limit() {
        let now = Instant::now();
        let mut reporter = Reporter::new("orders");
        for lines in LogKind::ALL {
            assert_eq!((0..100).filter(|_| reporter.take_log_permit(lines, now)).count(), 20, "{lines:?}");
        }
    }
}
