//! Tracks the health of the route's destination as a whole. The state is kept when the relay loses its lease.
//!
//! Two things are tracked separately. The circuit breaker decides whether events may be sent. The *outage* is what is
//! reported to operators, and it can last longer than the breaker stays open.
//!
//! A health check proves only that the destination is reachable: it passes despite a full queue, a closed pipe or lost
//! acknowledgements. A check that passes therefore closes the breaker, but the outage normally lasts until an event is
//! acknowledged. A check does end an outage in these cases:
//!
//! - The outage is a connection failure. If publishing then fails again, checks are no longer trusted to end one.
//! - A check revealed the outage in the first place.
//! - The relay has got a new lease since, and may have no event to send.
//!
//! A *fault* is a reason to think that this relay cannot deliver, so that another relay should take over.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use outbox_core::{BreakerState, ErrorKind, PublishError};
use tokio::time::Instant;

use super::breaker::Breaker;
use super::health_check::HealthCheck;
use super::streak::FailureStreak;
use crate::RouteConfig;
use crate::engine::health::{Fault, FaultKind, Health};
use crate::engine::shared::SharedRoute;
use crate::telemetry::{Counters, DestinationState, OutageLog};

/// A destination that has not responded for this long is *silent*, and may be checked although its breaker is closed.
pub(super) const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Holds the circuit breaker and reports the destination's status.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(super) breaker: Breaker,
    /// The failures since the last acknowledgement.
    pub(super) failures: FailureStreak,
    check: HealthCheck,
    /// Whether the latest health check found the destination unreachable. Checks that
    /// [`record_check`](Self::record_check) ignores do not change this.
    is_unreachable: bool,
    /// When the latest acknowledgement or result of a health check arrived.
    last_response_at: Instant,
    /// Whether any health check or publish has completed.
    is_known: bool,

    outage: Option<Outage>,
    /// When the destination last changed between failing and healthy.
    state_since: Instant,
    /// Whether a health check ended an outage, and no event has been acknowledged since.
    is_recovery_unproven: bool,
    log: Arc<Mutex<OutageLog>>,
    counters: Arc<Counters>,
}

impl Destination {
    pub(crate) fn new(config: &RouteConfig, counters: &Arc<Counters>, now: Instant) -> Self {
        let mut breaker = Breaker::new(config.probe_max);
        breaker.require_check(now);

        Self {
            breaker,
            failures: FailureStreak::default(),
            check: HealthCheck::new(),
            is_unreachable: false,
            last_response_at: now,
            is_known: false,
            outage: None,
            state_since: now,
            is_recovery_unproven: false,
            log: Arc::new(Mutex::new(OutageLog::new("the destination", &config.name))),
            counters: Arc::clone(counters),
        }
    }

    /// Joins the other outboxes that this process serves on the same route. They log an outage once instead of once
    /// each, and know of each other's acknowledgements.
    pub(crate) fn share_with(&mut self, route: &SharedRoute) {
        let shared_log = route.outage_log.get_or_init(|| Arc::clone(&self.log));
        self.log = Arc::clone(shared_log);
        self.failures.share_with(route);
    }

    fn log(&self) -> MutexGuard<'_, OutageLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest error of the current outage, or `None` if there is no outage.
    pub(super) fn error(&self) -> Option<&PublishError> {
        self.outage.as_ref().map(|outage| &outage.error)
    }

    /// How long the destination has been in its current state, failing or healthy.
    pub(super) fn time_in_state(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.state_since)
    }

    pub(super) fn is_known(&self) -> bool {
        self.is_known
    }

    /// Returns the state that operators see, in which a destination with an outage is called paused.
    pub(crate) fn state(&self) -> DestinationState {
        match self.error() {
            Some(error) => DestinationState::Paused(error.report()),
            None if self.is_known => DestinationState::Up,
            None => DestinationState::Unknown,
        }
    }

    /// Returns whether this relay can deliver, judging by the destination as a whole.
    pub(in crate::engine) fn health(&self, now: Instant) -> Health {
        let is_check_overdue = self.check.is_overdue(now);
        let kind = if self.is_unreachable || is_check_overdue { FaultKind::Unreachable } else { FaultKind::Refused };

        // While the destination is reachable, an outage is a fault only if one bad event cannot explain it.
        let cause = match self.error() {
            Some(error) if kind == FaultKind::Unreachable || self.failures.rules_out_bad_event() => {
                Some(error.report())
            }
            _ if is_check_overdue => Some("the destination does not respond to a health check".to_owned()),
            _ => None,
        };

        Health {
            fault: cause.map(|cause| Fault { cause, kind, handler: None }),
            handler_outages: self.failures.handler_outages().to_vec(),
            is_known: self.is_known,
            deliveries: self.failures.deliveries(),
            has_ever_delivered: self.failures.has_ever_delivered(),
        }
    }

    /// Begins a health check if one is due, and returns whether the caller must now send it. A check is due when the
    /// breaker's backoff ends, and `if_silent` says whether one is also due for a silent destination.
    pub(crate) fn try_begin_check(&mut self, if_silent: IfSilent, now: Instant) -> bool {
        if self.check.is_in_flight() {
            return false;
        }

        let breaker_needs_check = self.breaker.try_begin_check(now);
        let is_silent = self.breaker.is_closed() && now - self.last_response_at >= SILENT_AFTER;
        let is_due = breaker_needs_check || (is_silent && if_silent == IfSilent::Check);

        if is_due {
            self.check.begin(now);
        }
        is_due
    }

    /// Returns when the health check in flight becomes a fault, or else when the breaker needs the next one.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.check.is_in_flight() { self.check.overdue_at() } else { self.breaker.check_due() }
    }

    /// Prepares for a new owner: the pipeline of a new lease, or the loop that waits for a lease.
    pub(crate) fn hand_over(&mut self, now: Instant) {
        // The result of a check in flight would have gone to the previous owner, so the check is repeated.
        if self.check.is_in_flight() {
            self.check.abandon();
            self.breaker.require_check(now);
        }

        // The new owner may have no event with which to prove that the destination works, so a check must do.
        if let Some(outage) = &mut self.outage {
            outage.ended_by = EndedBy::CheckOrAck;
            self.is_recovery_unproven = false;
            if self.breaker.is_closed() {
                self.breaker.require_check(now);
            }
        }
    }

    /// Records a publish failure attributed to the destination, and opens the breaker.
    pub(super) fn record_failure(&mut self, error: &PublishError, now: Instant, jitter: f64) {
        self.is_known = true;

        // If the breaker is open already, this is a late failure of the same outage.
        if self.breaker.is_closed() {
            let is_connection_failure = error.kind() == ErrorKind::Unavailable;
            let trusts_check = is_connection_failure && !self.is_recovery_unproven;
            let ended_by = if trusts_check { EndedBy::CheckOrAck } else { EndedBy::Ack };
            self.record_outage(error.clone(), ended_by, now);
        }

        self.breaker.trip(now, jitter);
    }

    /// Whether the breaker asked for the health check in flight, whose result then decides if publishing resumes.
    pub(super) fn breaker_awaits_check(&self) -> bool {
        self.breaker.state() == BreakerState::HalfOpen
    }

    /// Records the result of a health check.
    pub(crate) fn record_check(&mut self, result: Result<(), PublishError>, now: Instant, jitter: f64) {
        self.is_known = true;
        self.last_response_at = now;

        let had_no_ack_meanwhile = self.check.is_unanswered();
        self.check.finish(&result, now);

        // A destination that throttles the check is reachable.
        let is_unreachable = result.as_ref().is_err_and(|error| error.kind() != ErrorKind::Throttled);

        // A check that the breaker did not ask for was sent only because the destination was silent. It is ignored
        // unless it found the destination unreachable, and no event was acknowledged while it ran.
        let has_revealed_outage = is_unreachable && had_no_ack_meanwhile;
        if !self.breaker_awaits_check() && !has_revealed_outage {
            return;
        }

        self.is_unreachable = is_unreachable;
        match result {
            Ok(()) => self.on_check_passed(now),
            Err(error) => self.on_check_failed(error, now, jitter),
        }
    }

    fn on_check_passed(&mut self, now: Instant) {
        self.breaker.close();

        if self.outage.as_ref().is_some_and(|outage| outage.ended_by == EndedBy::CheckOrAck) {
            self.clear_outage(now);
            self.is_recovery_unproven = true;
        }
    }

    fn on_check_failed(&mut self, error: PublishError, now: Instant, jitter: f64) {
        if error.kind() == ErrorKind::Throttled {
            // The destination has asked for a wait. This must not count as a fault, because a relay that took over
            // would not know of the wait and would send at once.
            self.failures.forget_failures();
        }

        self.record_outage(error, EndedBy::CheckOrAck, now);
        self.breaker.reopen(now, jitter);
    }

    /// Records an acknowledgement, which ends an outage. It is ignored while the breaker is open, because the event may
    /// have been sent before the failure that opened it.
    pub(super) fn record_ack(&mut self, now: Instant) {
        self.last_response_at = now;
        self.check.record_ack();
        self.is_known = true;

        if self.breaker.is_closed() {
            self.is_recovery_unproven = false;
            self.breaker.reset_backoff();
            self.clear_outage(now);
        }
    }

    /// Stops reporting the current outage, unless the breaker is still open.
    pub(super) fn clear_outage(&mut self, now: Instant) {
        if self.breaker.is_closed() && self.outage.is_some() {
            self.outage = None;
            self.state_since = now;
            self.log().record_success(now);
        }
    }

    /// Starts an outage that is `ended_by` this, or else only updates the error of the current one.
    fn record_outage(&mut self, error: PublishError, ended_by: EndedBy, now: Instant) {
        self.log().record_failure(now, error.kind().as_str(), &error.report());

        if let Some(outage) = &mut self.outage {
            outage.error = error;
            return;
        }

        Counters::increment(&self.counters.outages, 1);
        self.state_since = now;
        self.outage = Some(Outage { error, ended_by });
    }
}

/// What to do about a destination that is silent while its breaker is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfSilent {
    Check,
    Wait,
}

#[derive(Debug)]
struct Outage {
    /// The latest error.
    error: PublishError,
    ended_by: EndedBy,
}

/// What shows that an outage is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndedBy {
    /// Only an acknowledged event.
    Ack,
    /// A health check that passes is enough.
    CheckOrAck,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn destination() -> (Destination, Instant) {
        let now = Instant::now();
        let mut destination = Destination::new(&RouteConfig::new("orders"), &Arc::default(), now);
        assert!(destination.breaker.try_begin_check(now));
        destination.record_check(Ok(()), now, 0.5);
        (destination, now)
    }

    fn fails(destination: &mut Destination, kind: ErrorKind, now: Instant) {
        destination.record_failure(&PublishError::new(kind, "no"), now, 0.5);
        let later = now + Duration::from_secs(10);
        assert!(destination.breaker.try_begin_check(later));
        destination.record_check(Ok(()), later, 0.5);
        assert!(destination.breaker.is_closed());
    }

    #[test]
    fn probe_that_ends_without_a_result_is_repeated() {
        let (mut destination, now) = destination();
        destination.hand_over(now);
        assert!(!destination.try_begin_check(IfSilent::Wait, now + SILENT_AFTER));
        assert!(destination.try_begin_check(IfSilent::Check, now + SILENT_AFTER));
        destination.hand_over(now + SILENT_AFTER);
        assert!(destination.try_begin_check(IfSilent::Wait, now + SILENT_AFTER));
    }

    #[test]
    fn acknowledgement_refutes_a_probe_that_hangs_and_fails() {
        let (mut destination, now) = destination();
        assert!(destination.try_begin_check(IfSilent::Check, now + SILENT_AFTER));
        let later = now + 2 * SILENT_AFTER;
        assert!(destination.health(later).fault.is_some());
        destination.record_ack(later);
        destination.record_check(Err(PublishError::new(ErrorKind::Unavailable, "no")), later, 0.5);
        assert!(destination.health(later).fault.is_none() && destination.breaker.is_closed());
    }

    #[test]
    fn outage_is_logged_for_only_one_outbox() {
        let (route, (mut first, now), (mut second, _)) = (SharedRoute::default(), destination(), destination());
        first.share_with(&route);
        second.share_with(&route);
        assert_eq!([first, second].map(|outbox| outbox.log().record_failure(now, "unavailable", "no")), [true, false]);
    }

    #[test]
    fn successful_health_check_ends_an_outage_only_if_the_broker_was_unavailable() {
        for kind in [ErrorKind::Throttled, ErrorKind::Unconfirmed, ErrorKind::Misconfigured] {
            let (mut destination, now) = destination();
            fails(&mut destination, kind, now);
            assert!(destination.error().is_some(), "{kind}");
            destination.record_ack(now);
            assert!(destination.error().is_none(), "{kind}");
        }
        let (mut destination, now) = destination();
        fails(&mut destination, ErrorKind::Unavailable, now);
        assert!(destination.error().is_none());
        fails(&mut destination, ErrorKind::Unavailable, now);
        assert!(destination.error().is_some(), "a probe that was misleading once is not trusted again");
        destination.hand_over(now);
        assert!(destination.breaker.try_begin_check(now));
        destination.record_check(Ok(()), now, 0.5);
        assert!(destination.error().is_none(), "the failing events belonged to the previous pipeline");
    }
}
