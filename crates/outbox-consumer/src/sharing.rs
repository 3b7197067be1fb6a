//! Decides whether the handler calls of one event type share transactions, and reports when they cannot.
//!
//! The consumer falls back to smaller transactions, for example after a group has failed.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use outbox_relay::metrics::handlers::{Calls, Fallback};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A handler whose last call took this long is left out of groups. It gains nothing, and would delay the other events.
const SLOW: Duration = Duration::from_millis(50);

/// Each reason is logged at most this often per event type.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Whether one event type's calls join groups, and the log of its fallbacks.
pub(crate) struct Sharing {
    consumer: String,
    event_type: &'static str,
    metrics: Arc<Calls>,
    state: Mutex<State>,
}

impl Sharing {
    pub(crate) fn new(consumer: &str, event_type: &'static str, mode: Mode, metrics: Arc<Calls>) -> Self {
        let state = Mutex::new(State { mode, logged_at: Default::default() });
        Self { consumer: consumer.to_owned(), event_type, metrics, state }
    }

    pub(crate) fn joins_groups(&self) -> bool {
        self.state.lock().mode == Mode::Grouped
    }

    /// Takes the type out of groups after a slow call, and puts it back after a quick one. Returns the mode from
    /// now on, which may be the same as before.
    pub(crate) fn record_call(&self, duration: Duration) -> Mode {
        let mut state = self.state.lock();
        if state.mode != Mode::Alone {
            state.mode = if duration < SLOW { Mode::Grouped } else { Mode::Slow };
        }
        state.mode
    }

    /// Counts a fallback, and logs it unless that was done recently.
    pub(crate) fn report_fallback(&self, reason: Fallback, cause: &dyn Display) {
        let total = self.metrics.record_fallback(reason);

        if !self.take_log_turn(reason) {
            return;
        }

        let effect = match reason {
            Fallback::Error => "a slice or group rolled back; retrying with fewer events per transaction",
            Fallback::Contention => "a slice or group conflicted with another transaction; retrying with fewer locks",
            Fallback::Slow => "a handler is too slow for groups; using a transaction per event",
            Fallback::Wrapper => "a wrapper cannot cover several events; handling them separately",
        };

        let Self { consumer, event_type, .. } = self;
        tracing::warn!(consumer, event_type, reason = reason.as_str(), total, error = cause.to_string(), "{effect}");
    }

    /// Whether a reason is due to be logged. If so, its interval restarts.
    fn take_log_turn(&self, reason: Fallback) -> bool {
        let mut state = self.state.lock();
        let logged_at = &mut state.logged_at[reason as usize];

        let is_due = logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due {
            *logged_at = Some(Instant::now());
        }
        is_due
    }
}

/// Whether an event type's calls join groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Never, because of the settings.
    Alone,
    Grouped,
    /// Not until a call is quick again.
    Slow,
}

struct State {
    mode: Mode,
    /// When each reason was last logged.
    logged_at: [Option<Instant>; Fallback::ALL.len()],
}
