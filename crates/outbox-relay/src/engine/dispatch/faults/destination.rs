//! Tracks the health of the route's destination as a whole. The state is kept when the relay loses its lease.
//!
//! It answers three questions:
//!
//! - May events be sent? Only while the circuit breaker is closed. An open breaker waits out a backoff, and is then
//!   half-open while a health check is in flight.
//! - Do operators see an outage? That can outlast the open breaker, because a check proves less than an acknowledged
//!   event.
//! - Should another relay take over, because this one has a fault? It has one if a check is overdue, or if there is an
//!   outage that one bad event cannot explain.
//!
//! | What happens | Breaker | Outage | Fault |
//! |---|---|---|---|
//! | A publish fails | Opens | Begins | `Refused`, once a bad event is ruled out |
//! | A check fails | Opens | Begins | `Unreachable`, unless the check was throttled |
//! | A check passes | Closes | Ends, if `Outages` trusts the check | No longer `Unreachable` |
//! | An event is acknowledged while the breaker is closed | Stays closed | Ends | Ends |
//!
//! A *recovery check* is the one that the half-open breaker waits for. A *silence check* is sent while the breaker is
//! closed, to a destination that has not responded for a while. It can reveal an outage, but never ends one.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Backoff, BreakerState, ErrorKind, PublishError};
use tokio::time::Instant;

use super::breaker::Breaker;
use super::health_check::HealthCheck;
use super::history::DeliveryHistory;
use super::outages::Outages;
use crate::RouteConfig;
use crate::engine::health::{Fault, FaultKind, Health};
use crate::engine::shared::SharedRoute;
use crate::telemetry::{DestinationState, LiveCounters};

/// The first pause after a failure; doubles up to the route's `probe_max`.
const INITIAL_PAUSE: Duration = Duration::from_millis(100);

/// A destination that has not responded for this long is silent, and may be checked although its breaker is closed.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Holds the circuit breaker and reports the destination's status.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) breaker: Breaker,
    /// The deliveries and failures of single events, which `outcomes` and `failures` record here directly.
    pub(crate) history: DeliveryHistory,
    outages: Outages,
    check: HealthCheck,
    /// Set when a health check finds the destination unreachable, until a recovery check reaches it.
    was_found_unreachable: bool,
    /// When the latest acknowledgement or result of a health check arrived.
    last_response_at: Instant,
    /// Whether any health check or publish has completed.
    has_any_result: bool,
}

impl Destination {
    pub(crate) fn new(config: &RouteConfig, counters: &Arc<LiveCounters>, now: Instant) -> Self {
        let mut breaker = Breaker::new(Backoff::new(INITIAL_PAUSE, config.probe_max));
        breaker.require_check(now);

        Self {
            breaker,
            history: DeliveryHistory::default(),
            outages: Outages::new(&config.name, counters, now),
            check: HealthCheck::new(),
            was_found_unreachable: false,
            last_response_at: now,
            has_any_result: false,
        }
    }

    /// Joins the other outboxes that this process serves on the same route. They log an outage once instead of once
    /// each, and know of each other's acknowledgements.
    pub(crate) fn share_with(&mut self, route: &SharedRoute) {
        self.outages.share_with(route);
        self.history.share_with(route);
    }

    /// The latest error of the current outage, or `None` if there is no outage.
    pub(crate) fn outage_error(&self) -> Option<&PublishError> {
        self.outages.error()
    }

    pub(crate) fn has_outage(&self) -> bool {
        self.outage_error().is_some()
    }

    /// How long the destination has been in its current state, failing or healthy.
    pub(crate) fn time_in_state(&self, now: Instant) -> Duration {
        self.outages.time_in_state(now)
    }

    pub(crate) fn has_any_result(&self) -> bool {
        self.has_any_result
    }

    /// Returns the state that operators see, in which a destination with an outage is called paused.
    pub(crate) fn state(&self) -> DestinationState {
        match self.outage_error() {
            Some(error) => DestinationState::Paused(error.report()),
            None if self.has_any_result => DestinationState::Up,
            None => DestinationState::Unknown,
        }
    }

    /// Returns whether this relay can deliver, judging by the destination as a whole.
    pub(crate) fn health(&self, now: Instant) -> Health {
        Health {
            fault: self.fault(now),
            // The destination may be a consumer, whose handlers (one for each event type) can be down separately.
            handler_outages: self.history.handler_outages().to_vec(),
            is_known: self.has_any_result,
            deliveries: self.history.deliveries(),
            has_ever_delivered: self.history.has_ever_delivered(),
        }
    }

    fn fault(&self, now: Instant) -> Option<Fault> {
        let kind = if self.check.is_overdue(now) || (self.has_outage() && self.was_found_unreachable) {
            FaultKind::Unreachable
        } else if self.has_outage() && self.history.rules_out_bad_event() {
            // One bad event would fail on any relay. So the outage of a reachable destination is a fault only once the
            // failures rule out a bad event.
            FaultKind::Refused
        } else {
            return None;
        };

        // The only fault without an error is a check that is overdue.
        let cause = match self.outage_error() {
            Some(error) => error.report(),
            None => "the destination does not respond to a health check".to_owned(),
        };
        Some(Fault { cause, kind, handler: None })
    }

    /// Begins a health check if one is due, and returns whether the caller must now send it.
    ///
    /// A recovery check is due when the breaker's backoff ends. A silence check needs `checks_silence`.
    pub(crate) fn try_begin_check(&mut self, checks_silence: bool, now: Instant) -> bool {
        if self.check.is_in_flight() {
            return false;
        }

        let breaker_needs_check = self.breaker.try_begin_check(now);
        let is_silent = self.breaker.is_closed() && now - self.last_response_at >= SILENT_AFTER;
        let is_due = breaker_needs_check || (is_silent && checks_silence);

        if is_due {
            self.check.begin(now);
        }
        is_due
    }

    /// Returns when the health check in flight becomes a fault, or else when the breaker needs the next one.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        if self.check.is_in_flight() { self.check.overdue_at() } else { self.breaker.check_due() }
    }

    /// Passes the sending of health checks between its two owners: the dispatch stage while the route has a lease, and
    /// the `Acquirer` while it waits for one.
    pub(crate) fn hand_over(&mut self, now: Instant) {
        // The new owner would never get the result of a check in flight.
        let must_repeat_check = self.check.is_in_flight();
        if must_repeat_check {
            self.check.abandon();
        }

        // Normally only an acknowledgement ends an outage. The new owner may have no event to send, so a recovery check
        // must do instead.
        self.outages.allow_check_to_end_outage();
        let outage_needs_check = self.has_outage() && self.breaker.is_closed();

        if must_repeat_check || outage_needs_check {
            self.breaker.require_check(now);
        }
    }

    /// Records a publish failure attributed to the destination, and opens the breaker.
    pub(crate) fn record_failure(&mut self, error: &PublishError, now: Instant, jitter: f64) {
        self.report_outage(error, now);
        self.breaker.trip(now, jitter);
        if let Some(delay) = error.retry_delay() {
            self.breaker.delay(delay, now);
        }
    }

    /// Shows an outage to operators until an event is acknowledged, without stopping any event.
    pub(crate) fn report_outage(&mut self, error: &PublishError, now: Instant) {
        self.has_any_result = true;

        // Only a closed breaker lets events through. In any other state, this is a late result of an earlier call.
        if self.breaker.is_closed() {
            self.outages.record_failed_publish(error.clone(), now);
        }
    }

    /// Whether the health check in flight is a recovery check, and not a silence check.
    pub(crate) fn is_checking_recovery(&self) -> bool {
        self.breaker.state() == BreakerState::HalfOpen
    }

    /// Records the result of a health check.
    pub(crate) fn record_check(&mut self, result: Result<(), PublishError>, now: Instant, jitter: f64) {
        self.has_any_result = true;
        self.last_response_at = now;

        // A destination that throttles the check is reachable.
        let is_unreachable = result.as_ref().is_err_and(|error| error.kind() != ErrorKind::Throttled);
        let is_current = self.check.finish(&result, now);
        let is_relevant = self.is_checking_recovery() || (is_unreachable && is_current);
        if !is_relevant {
            return;
        }

        self.was_found_unreachable = is_unreachable;
        let Err(error) = result else {
            self.breaker.close();
            self.outages.record_passed_check(now);
            return;
        };

        if error.kind() == ErrorKind::Throttled {
            // The destination has asked for a wait. This must not count as a fault, because a relay that took over
            // would not know of the wait and would send at once.
            self.history.forget_failures();
        }
        self.outages.record_failed_check(error, now);
        self.breaker.reopen(now, jitter);
    }

    /// Records an acknowledgement, which ends an outage if the breaker is closed. In any other state, the event may
    /// have been sent before the failure that opened the breaker.
    pub(crate) fn record_ack(&mut self, now: Instant) {
        self.last_response_at = now;
        self.check.record_ack();
        self.has_any_result = true;

        if self.breaker.is_closed() {
            self.breaker.reset_backoff();
            self.outages.record_ack(now);
        }
    }

    /// Stops reporting the current outage, if the breaker is closed.
    pub(crate) fn clear_outage(&mut self, now: Instant) {
        if self.breaker.is_closed() {
            self.outages.end(now);
        }
    }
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
        assert!(!destination.try_begin_check(false, now + SILENT_AFTER));
        assert!(destination.try_begin_check(true, now + SILENT_AFTER));
        destination.hand_over(now + SILENT_AFTER);
        assert!(destination.try_begin_check(false, now + SILENT_AFTER));
    }

    #[test]
    fn acknowledgement_refutes_a_probe_that_hangs_and_fails() {
        let (mut destination, now) = destination();
        assert!(destination.try_begin_check(true, now + SILENT_AFTER));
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
        assert_eq!(
            [first, second].map(|outbox| outbox.outages.log().record_failure(now, "unavailable", "no")),
            [true, false]
        );
    }

    #[test]
    fn outage_that_a_check_has_confirmed_ends_without_an_acknowledgement() {
        for (check_error, has_outage) in [(ErrorKind::Unavailable, false), (ErrorKind::Throttled, true)] {
            let (mut destination, mut now) = destination();
            destination.record_failure(&PublishError::new(ErrorKind::Unconfirmed, "no"), now, 0.5);

            for result in [Err(PublishError::new(check_error, "no")), Ok(())] {
                now += Duration::from_secs(10);
                assert!(destination.try_begin_check(false, now));
                destination.record_check(result, now, 0.5);
            }
            assert_eq!(destination.has_outage(), has_outage, "{check_error}");
        }
    }

    #[test]
    fn successful_health_check_ends_an_outage_only_if_the_broker_was_unavailable() {
        for kind in [ErrorKind::Throttled, ErrorKind::Unconfirmed, ErrorKind::Misconfigured] {
            let (mut destination, now) = destination();
            fails(&mut destination, kind, now);
            assert!(destination.has_outage(), "{kind}");
            destination.record_ack(now);
            assert!(!destination.has_outage(), "{kind}");
        }
        let (mut destination, now) = destination();
        fails(&mut destination, ErrorKind::Unavailable, now);
        assert!(!destination.has_outage());
        fails(&mut destination, ErrorKind::Unavailable, now);
        assert!(destination.has_outage(), "a probe that was misleading once is not trusted again");
        destination.hand_over(now);
        assert!(destination.breaker.try_begin_check(now));
        destination.record_check(Ok(()), now, 0.5);
        assert!(!destination.has_outage(), "the failing events belonged to the previous pipeline");
    }
}
