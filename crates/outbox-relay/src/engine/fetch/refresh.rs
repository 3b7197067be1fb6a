//! Compares waiting events with the store, to pick up retries, skips and deletions made by operators.
//!
//! One page of events is compared each second, which finds any change, even one made in SQL. If the events fill more
//! than a page, the store's [operator mark](outbox_core::Store::operator_mark) is watched too. A new mark starts a pass
//! over all waiting events, without a pause.

use std::time::Duration;

use outbox_core::RetryState;
use tokio::time::Instant;

use crate::engine::buffer::{Refreshed, Waiting};
use crate::engine::command::{Command, StoreResult};
use crate::engine::context::Context;
use crate::engine::event::Key;
use crate::engine::window::InFlight;
use crate::telemetry::{LiveGauges, StoreCall};

const INTERVAL: Duration = Duration::from_secs(1);
const PAGE: usize = 1_000;

/// If at most this many events are waiting, they are compared with the store at every `poll_interval`, because that
/// costs no more than an idle poll.
const SMALL_PAGE: usize = 100;

const MARK_INTERVAL: Duration = Duration::from_millis(250);

/// The size of a page in a pass. It is large, so that a distant database adds few round trips.
const PASS_PAGE: usize = 5_000;

/// Checks the waiting events periodically, one page at a time.
#[derive(Debug)]
pub(in crate::engine) struct Refresh {
    due: Instant,
    /// The key after which the next page starts.
    after: Option<Key>,
    /// The mark that started the latest pass.
    mark: Option<u64>,
    /// When to read the mark again, if that is still needed then.
    mark_due: Instant,
    /// Whether pages follow each other at once, until the last event has been compared.
    is_in_pass: bool,
    in_flight: bool,
}

impl Refresh {
    pub(in crate::engine) fn new(now: Instant) -> Self {
        Self { due: now + INTERVAL, after: None, mark: None, mark_due: now, is_in_pass: false, in_flight: false }
    }

    pub(in crate::engine) fn deadlines(&self) -> [Instant; 2] {
        [self.due, self.mark_due]
    }

    pub(in crate::engine) fn poll(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        if self.in_flight {
            return None;
        }

        let is_mark_due = !self.is_in_pass && cx.now >= self.mark_due && cx.buffer.waiting_count() > PAGE;
        let command = if is_mark_due { Some(Command::ReadOperatorMark) } else { self.read_page(cx) };
        self.in_flight = command.is_some();
        command
    }

    fn read_page(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        let is_due = cx.now >= self.due;
        if !is_due && !self.is_in_pass {
            return None;
        }

        let size = if self.is_in_pass { PASS_PAGE } else { PAGE };
        let mut waiting = cx.buffer.waiting_after(self.after, size);
        self.after = waiting.get(size - 1).map(|last| last.key);
        self.is_in_pass &= self.after.is_some();

        if is_due {
            LiveGauges::set(&cx.reporter.gauges.blocked, cx.buffer.blocked_events());

            // Use the shorter interval only if some event waits to be retried. Events of paused topics do not need it.
            let is_small = (1..=SMALL_PAGE).contains(&cx.buffer.waiting_count());
            self.due = cx.now + if is_small { cx.config.poll_interval.min(INTERVAL) } else { INTERVAL };
            waiting.extend(cx.buffer.waiting_for_topics().take(if is_small { SMALL_PAGE } else { PAGE }));
        }

        if waiting.is_empty() {
            cx.reporter.clear_store_error(StoreCall::Refresh);
            return None;
        }
        Some(Command::ReadRetryStates { events: waiting })
    }

    /// Starts a pass if the mark is new. The mark is read before the pass, so a change during one starts another.
    pub(in crate::engine) fn on_mark_read(&mut self, cx: &mut Context<'_>, result: StoreResult<u64>) {
        self.in_flight = false;
        self.mark_due = cx.now + MARK_INTERVAL;

        match result {
            Ok(mark) if self.mark == Some(mark) => {}
            Ok(mark) => {
                self.mark = Some(mark);
                self.after = None;
                self.is_in_pass = true;
            }
            Err(error) => cx.report_and_back_off(StoreCall::Refresh, &error),
        }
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
                // The page may have been part of a pass, so the next mark starts another.
                self.mark = None;
                cx.report_and_back_off(StoreCall::Refresh, &error);
                return Vec::new();
            }
        };
        cx.clear_error_and_backoff(StoreCall::Refresh);

        let mut deleted = Vec::new();
        for (waiting, state) in waiting.iter().zip(states) {
            if let Refreshed::Deleted(event) = cx.buffer.apply_stored_state(waiting, state, cx.now) {
                deleted.push(cx.window.admit(event));
            }
        }
        deleted
    }
}
