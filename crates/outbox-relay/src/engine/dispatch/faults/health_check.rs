//! Tracks the destination's health check in flight, and decides when it is overdue.
//!
//! An overdue check counts as failed. The relay does not wait for its error, because an address that drops packets
//! gives none until a timeout.

use std::time::Duration;

use outbox_core::PublishError;
use tokio::time::Instant;

/// A check is overdue after twice the duration of the last successful one, within these bounds.
const MIN_OVERDUE_AFTER: Duration = Duration::from_secs(2);
const MAX_OVERDUE_AFTER: Duration = Duration::from_secs(8);

/// The progress of one destination's health checks, of which one runs at a time.
#[derive(Debug)]
pub(crate) struct HealthCheck {
    state: State,
    overdue_after: Duration,
}

impl HealthCheck {
    pub(crate) fn new() -> Self {
        Self { state: State::Idle, overdue_after: MIN_OVERDUE_AFTER }
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        matches!(self.state, State::InFlight { .. } | State::Superseded)
    }

    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.overdue_at().is_some_and(|at| now >= at)
    }

    pub(crate) fn overdue_at(&self) -> Option<Instant> {
        Some(self.unanswered_since()? + self.overdue_after)
    }

    fn unanswered_since(&self) -> Option<Instant> {
        match self.state {
            State::InFlight { unanswered_since } | State::Abandoned { unanswered_since } => Some(unanswered_since),
            State::Idle | State::Superseded => None,
        }
    }

    /// Records that a check is sent. If it repeats an abandoned one, the time of that one counts too.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.state = State::InFlight { unanswered_since: self.unanswered_since().unwrap_or(now) };
    }

    /// Records the result of the check in flight, and returns whether it still describes the destination. It does not
    /// if an event has been acknowledged since the check began.
    pub(crate) fn finish(&mut self, result: &Result<(), PublishError>, now: Instant) -> bool {
        let unanswered_since = self.unanswered_since();
        self.state = State::Idle;
        let Some(started) = unanswered_since else { return false };

        if result.is_ok() {
            self.overdue_after = (2 * (now - started)).clamp(MIN_OVERDUE_AFTER, MAX_OVERDUE_AFTER);
        }
        true
    }

    /// Records that the result of the check in flight will never arrive.
    pub(crate) fn abandon(&mut self) {
        self.state = match self.unanswered_since() {
            Some(unanswered_since) => State::Abandoned { unanswered_since },
            None => State::Idle,
        };
    }

    /// Records that the destination has acknowledged an event, which shows that it responds.
    pub(crate) fn record_ack(&mut self) {
        self.state = if self.is_in_flight() { State::Superseded } else { State::Idle };
    }
}

#[derive(Debug, Clone, Copy)]
enum State {
    /// No check is in flight.
    Idle,
    /// A check is in flight, and the destination has not responded since this instant.
    InFlight { unanswered_since: Instant },
    /// A check is in flight, but an event has been acknowledged since it began.
    Superseded,
    /// A check was given up without a response, and has yet to be repeated.
    Abandoned { unanswered_since: Instant },
}
