//! Decides when an outage of the destination begins and ends, as operators see it in the status and the log.
//!
//! A health check proves only that the destination is reachable: it passes despite a full queue, a closed pipe or lost
//! acknowledgements. An outage therefore normally lasts until an event is acknowledged. A check that passes is enough
//! in these cases:
//!
//! - The outage is a connection failure. If publishing then fails again, checks are no longer trusted to end one.
//! - A check revealed the outage in the first place, or has since found the destination unavailable.
//! - The relay has got a new lease since, and may have no event to send.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ErrorKind, PublishError};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::engine::shared::SharedRoute;
use crate::telemetry::{LiveCounters, OutageLog};

/// Tracks, logs and counts the outages of one destination.
#[derive(Debug)]
pub(crate) struct Outages {
    current: Option<Outage>,
    /// When an outage last began or ended.
    changed_at: Instant,
    /// Whether a health check may end the next connection failure. It may not if a check has ended an outage, and no
    /// event has been acknowledged since.
    trusts_checks: bool,
    log: Arc<Mutex<OutageLog>>,
    counters: Arc<LiveCounters>,
}

impl Outages {
    pub(crate) fn new(route_name: &str, counters: &Arc<LiveCounters>, now: Instant) -> Self {
        Self {
            current: None,
            changed_at: now,
            trusts_checks: true,
            log: Arc::new(Mutex::new(OutageLog::new("the destination", route_name))),
            counters: Arc::clone(counters),
        }
    }

    /// Uses one log for all outboxes of the route, so that an outage is logged once instead of once each.
    pub(crate) fn share_with(&mut self, route: &SharedRoute) {
        let shared_log = route.outage_log.get_or_init(|| Arc::clone(&self.log));
        self.log = Arc::clone(shared_log);
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, OutageLog> {
        self.log.lock()
    }

    /// The latest error of the current outage, or `None` if there is no outage.
    pub(crate) fn error(&self) -> Option<&PublishError> {
        self.current.as_ref().map(|outage| &outage.error)
    }

    /// How long the destination has been in its current state, failing or healthy.
    pub(crate) fn time_in_state(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.changed_at)
    }

    pub(crate) fn record_failed_publish(&mut self, error: PublishError, now: Instant) {
        let ends_with_check = error.kind() == ErrorKind::Unavailable && self.trusts_checks;
        self.begin_or_continue(Outage { error, ends_with_check }, now);
    }

    pub(crate) fn record_failed_check(&mut self, error: PublishError, now: Instant) {
        // A broker that stops during a publish first shows as a lost acknowledgement. If it refuses all waiting events
        // after its restart, no acknowledgement would end that outage.
        if error.kind() == ErrorKind::Unavailable {
            self.allow_check_to_end_outage();
        }

        self.begin_or_continue(Outage { error, ends_with_check: true }, now);
    }

    /// Begins this outage. If there is one already, that takes only the new error, and keeps its own `ends_with_check`.
    fn begin_or_continue(&mut self, outage: Outage, now: Instant) {
        self.log().record_failure(now, outage.error.kind().as_str(), &outage.error.log_report());

        if let Some(current) = &mut self.current {
            current.error = outage.error;
            return;
        }

        LiveCounters::increment(&self.counters.outages, 1);
        self.changed_at = now;
        self.current = Some(outage);
    }

    pub(crate) fn record_passed_check(&mut self, now: Instant) {
        if self.current.as_ref().is_some_and(|outage| outage.ends_with_check) {
            self.end(now);
            self.trusts_checks = false;
        }
    }

    pub(crate) fn record_ack(&mut self, now: Instant) {
        self.end(now);
        self.trusts_checks = true;
    }

    /// Makes a health check that passes enough to end the current outage, if there is one.
    pub(crate) fn allow_check_to_end_outage(&mut self) {
        if let Some(outage) = &mut self.current {
            outage.ends_with_check = true;
            self.trusts_checks = true;
        }
    }

    /// Ends the current outage, if there is one.
    pub(crate) fn end(&mut self, now: Instant) {
        if self.current.is_some() {
            self.current = None;
            self.changed_at = now;
            self.log().record_success(now);
        }
    }
}

#[derive(Debug)]
struct Outage {
    /// The latest error.
    error: PublishError,
    /// Whether a health check that passes ends the outage. An acknowledged event always does.
    ends_with_check: bool,
}
