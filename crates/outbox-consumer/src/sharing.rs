//! Whether the events of one type share transactions, and the reports when they cannot.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use outbox_relay::metrics::handlers::{Calls, Fallback};
use tokio::time::Instant;

/// A handler whose last call took this long is left out of groups. It gains nothing, and would delay the other events.
const SLOW: Duration = Duration::from_millis(50);

/// Each reason is logged at most this often per event type.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Alone,
    Grouped,
    /// Alone until a call is quick again.
    Slow,
    /// A batch handler, which gains from groups however long it takes.
    Batched,
}

struct State {
    mode: Mode,
    logged_at: [Option<Instant>; Fallback::ALL.len()],
}

pub(crate) struct Sharing {
    consumer: String,
    event_type: &'static str,
    calls: Arc<Calls>,
    state: Mutex<State>,
}

impl Sharing {
    pub(crate) fn new(consumer: &str, event_type: &'static str, mode: Mode, calls: Arc<Calls>) -> Self {
        let state = Mutex::new(State { mode, logged_at: Default::default() });
        Self { consumer: consumer.to_owned(), event_type, calls, state }
    }

    pub(crate) fn joins_groups(&self) -> bool {
        matches!(self.state().mode, Mode::Grouped | Mode::Batched)
    }

    /// Gives each event its own transaction from now on.
    pub(crate) fn leave_groups(&self) {
        self.state().mode = Mode::Alone;
    }

    pub(crate) fn on_call(&self, duration: Duration) {
        let mut state = self.state();
        match state.mode {
            Mode::Alone | Mode::Batched => {}
            Mode::Grouped | Mode::Slow if duration < SLOW => state.mode = Mode::Grouped,
            Mode::Grouped | Mode::Slow => {
                state.mode = Mode::Slow;
                drop(state);
                self.report(Fallback::Slow, &format_args!("a call took {} ms", duration.as_millis()));
            }
        }
    }

    /// Counts a fallback, and logs it unless that was done recently.
    pub(crate) fn report(&self, reason: Fallback, cause: &dyn Display) {
        let total = self.calls.record_fallback(reason);
        let mut state = self.state();
        let logged_at = &mut state.logged_at[reason as usize];
        if logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        *logged_at = Some(Instant::now());
        drop(state);
        let effect = match reason {
            Fallback::Error => "a group rolled back; retrying with fewer events per transaction",
            Fallback::Contention => "a group rolled back; running one group at a time",
            Fallback::Slow => "a handler is too slow for groups; using a transaction per event",
            Fallback::Wrapper => "a wrapper cannot cover several events; handling them separately",
        };
        let Self { consumer, event_type, .. } = self;
        tracing::warn!(consumer, event_type, reason = reason.as_str(), total, error = cause.to_string(), "{effect}");
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Any combination of the fields is valid, so poisoning can be ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
