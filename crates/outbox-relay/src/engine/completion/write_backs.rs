//! Builds the write-backs for an event's retry, block, dead letter or crash count.

use std::time::Duration;

use outbox_core::{Backoff, BlockReason, Change, ErrorKind, PublishError, WriteBack};

use super::retry;
use crate::RouteConfig;
use crate::engine::command::Reason;
use crate::engine::context::Context;
use crate::engine::event::{Event, KIND_CRASH, MAX_CRASHES};
use crate::telemetry::LiveCounters;

/// Counts a failed attempt. Returns the write-back for a retry or, if no attempt is left, a block or a dead letter.
pub(super) fn retry_or_fail(cx: &mut Context<'_>, event: &mut Event, error: &PublishError) -> WriteBack {
    LiveCounters::increment(&cx.reporter.counters.failed, 1);
    event.attempts = event.attempts.saturating_add(1);
    // The relay survived the publish, so this write also resets the event's crash count.
    event.reset_crashes();

    // An event that keeps losing its acknowledgement may be what breaks the connection, so it is still retried alone.
    // Any other error clears that suspicion.
    if error.kind() != ErrorKind::Unconfirmed {
        event.suspicion.record_intact_connection();
    }

    let kind = error.kind().as_str();
    let reason = Reason::from(error);

    // A blocked event stays blocked, even if a higher limit would give it more attempts.
    let delay = if event.is_blocked() { None } else { retry::delay(cx.config, error, event.attempts, cx.rng.f64()) };
    let Some(delay) = delay else {
        let until_next_try = retry::delay_while_blocked(cx.config, error);
        return block_or_dead_letter(cx, event, kind, reason, until_next_try);
    };

    // The metric of how long a read's events take to deliver does not include retry delays.
    event.timer = None;

    cx.log_event(event, kind, &reason.logged, "an attempt failed; it will be retried");
    event.to_write_back(kind, reason.stored, Change::Retry { delay })
}

/// Returns the write-back that dead-letters an event, or blocks it until an operator acts.
pub(super) fn fail_permanently(cx: &mut Context<'_>, event: &Event, kind: &'static str, reason: Reason) -> WriteBack {
    block_or_dead_letter(cx, event, kind, reason, Duration::ZERO)
}

/// Applies the route's `on_dead`. If the event has only used up its attempts, its next try follows after `delay`.
fn block_or_dead_letter(
    cx: &mut Context<'_>,
    event: &Event,
    kind: &'static str,
    reason: Reason,
    delay: Duration,
) -> WriteBack {
    if !cx.config.blocks_failed_events() || event.has_unknown_aggregate() {
        return dead_letter(cx, event, kind, reason);
    }

    match BlockReason::of_kind(kind) {
        BlockReason::Permanent => {
            let message = "event failed permanently; its aggregate is blocked until an operator retries or skips it";
            cx.log_event(event, kind, &reason.logged, message);
        }
        BlockReason::Exhausted if event.is_blocked() => tracing::debug!(
            route = cx.config.name, event_id = %event.envelope.event_id, attempt = event.attempts, kind, error = reason.logged,
            "a blocked event failed again"
        ),
        BlockReason::Exhausted => {
            let message = "event has no attempts left; its aggregate is blocked, and it is tried again every retry_max";
            cx.log_event(event, kind, &reason.logged, message);
        }
    }

    event.to_write_back(kind, reason.stored, Change::Block { delay })
}

/// Returns the write-back that dead-letters an event.
pub(super) fn dead_letter(cx: &mut Context<'_>, event: &Event, kind: &'static str, reason: Reason) -> WriteBack {
    cx.log_event(event, kind, &reason.logged, "event failed permanently; dead-lettering it");
    event.to_write_back(kind, reason.stored, Change::Dead)
}

/// Returns the write-back that counts a crash against an event before it is sent, in case it crashes the relay.
pub(super) fn crash_marker(cx: &mut Context<'_>, event: &Event) -> WriteBack {
    let crashes = event.crashes + 1;

    // The retry delay is longer than the lease. If this relay crashes, the next owner therefore publishes other events
    // before this one.
    let backoff = Backoff::new(cx.config.retry_initial, cx.config.retry_max).jittered(crashes, cx.rng.f64());
    let delay = (cx.config.lease + backoff).min(RouteConfig::MAX_DURATION);

    let error = format!("sent alone by a relay that has not recorded an outcome; crash {crashes} of {MAX_CRASHES}");
    let marker = if event.is_blocked() {
        // The event stays blocked. With the kind `crash`, it would wait for an operator before it has crashed a relay.
        event.to_write_back(ErrorKind::Failed.as_str(), error, Change::Block { delay: delay.max(cx.config.retry_max) })
    } else {
        event.to_write_back(KIND_CRASH, error, Change::Retry { delay })
    };
    WriteBack { crashes, ..marker }
}

/// Resets the crash count of an event that the relay has survived, and returns the write-back that stores this.
pub(super) fn clear_crash_marker(event: &mut Event) -> WriteBack {
    event.reset_crashes();
    event.crash_marker_undo()
}

/// Returns the write-back that removes the retry row of an event that an operator has deleted.
///
/// The store has no special change for this. It removes that row whenever a write-back finds its event gone, so any
/// change will do.
pub(super) fn retry_row_removal(event: &Event) -> WriteBack {
    event.to_write_back("gone", String::new(), Change::Retry { delay: Duration::ZERO })
}
