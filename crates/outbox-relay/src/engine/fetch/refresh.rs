//! Compares waiting events with the store, to pick up retries, skips and deletions made by operators.

use std::time::Duration;

use outbox_core::RetryState;
use tokio::time::Instant;

use crate::engine::command::{Command, StoreResult};
use crate::engine::context::Context;
use crate::engine::queue::{Refreshed, Waiting};
use crate::engine::window::InFlight;
use crate::telemetry::{LiveGauges, StoreCall};

const INTERVAL: Duration = Duration::from_secs(1);
const PAGE: usize = 1_000;

/// If at most this many events are waiting, they are compared with the store at every `poll_interval`, because that
/// costs no more than an idle poll.
const SMALL_PAGE: usize = 100;

/// Checks the waiting events periodically, one page at a time.
#[derive(Debug)]
pub(in crate::engine) struct Refresh {
    due: Instant,
    /// Where the next page starts among the delayed and blocked events.
    offset: usize,
    in_flight: bool,
}

impl Refresh {
    pub(in crate::engine) fn new(now: Instant) -> Self {
        Self { due: now + INTERVAL, offset: 0, in_flight: false }
    }

    pub(in crate::engine) fn deadline(&self) -> Instant {
        self.due
    }

    pub(in crate::engine) fn poll(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        if self.in_flight || cx.now < self.due {
            return None;
        }
        self.due = cx.now + INTERVAL;

        LiveGauges::set(&cx.reporter.gauges.blocked, cx.queue.blocked_events());

        if self.offset >= cx.queue.delayed_or_blocked_count() {
            self.offset = 0;
        }
        let waiting = cx.queue.begin_refresh(self.offset, PAGE);
        self.offset += PAGE;

        if waiting.is_empty() {
            cx.reporter.clear_store_error(StoreCall::Refresh);
            return None;
        }

        // Use the shorter interval only if some event is delayed or blocked. Events of paused topics do not need it.
        if waiting.len() <= SMALL_PAGE && cx.queue.delayed_or_blocked_count() > 0 {
            self.due = cx.now + cx.config.poll_interval.min(INTERVAL);
        }

        self.in_flight = true;
        Some(Command::ReadRetryStates { events: waiting })
    }

    /// Applies the stored state of the waiting events, and returns those that an operator has deleted.
    pub(in crate::engine) fn on_refreshed(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &[Waiting],
        result: StoreResult<Vec<RetryState>>,
    ) -> Vec<InFlight> {
        self.in_flight = false;

        let states = match result {
            Ok(states) => states,
            Err(error) => {
                cx.report_and_back_off(StoreCall::Refresh, &error);
                return Vec::new();
            }
        };
        cx.clear_error_and_backoff(StoreCall::Refresh);

        let mut deleted = Vec::new();
        for (waiting, state) in waiting.iter().zip(states) {
            if let Refreshed::Deleted(event) = cx.queue.apply_stored_state(waiting, state, cx.now) {
                deleted.push(cx.window.admit(event));
            }
        }
        deleted
    }
}
