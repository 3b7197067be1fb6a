//! Builds the write-backs for an event's retry, dead letter or crash count.

use std::time::Duration;

use outbox_core::{Backoff, Change, ErrorKind, PublishError, WriteBack};

use super::retry;
use crate::RouteConfig;
use crate::engine::context::Context;
use crate::engine::event::{Event, KIND_CRASH, MAX_CRASHES};
use crate::telemetry::Counters;

/// Counts a failed attempt. Returns the write-back for a retry, or for a permanent failure if no attempt is left.
pub(super) fn retry_or_fail(cx: &mut Context<'_>, event: &mut Event, error: &PublishError) -> WriteBack {
    Counters::increment(&cx.reporter.counters.failed, 1);
    event.attempts = event.attempts.saturating_add(1);
    // The relay survived the publish, so this write also resets the event's crash count.
    event.reset_crashes();

    let kind = error.kind().as_str();
    let report = error.report();
    let Some(delay) = retry::delay(cx.config, error, event.attempts, cx.rng.f64()) else {
        return fail_permanently(cx, event, kind, report);
    };

    // The metric of how long a read's events take to deliver does not include retry delays.
    event.timer = None;

    // An event that keeps losing its acknowledgement may be what breaks the connection, so it is still retried alone.
    // Any other error clears that suspicion.
    if error.kind() != ErrorKind::Unconfirmed {
        event.suspicion.record_intact_connection();
    }

    cx.log_event(event, kind, &report, "an attempt failed; it will be retried");
    event.to_write_back(kind, report, Change::Retry { delay })
}

/// Returns the write-back that dead-letters or blocks an event.
pub(super) fn fail_permanently(cx: &mut Context<'_>, event: &Event, kind: &'static str, reason: String) -> WriteBack {
    if !cx.config.blocks_failed_events() {
        return dead_letter(cx, event, kind, reason);
    }

    let message = "event failed permanently; its aggregate is blocked until an operator retries or skips it";
    cx.log_event(event, kind, &reason, message);
    event.to_write_back(kind, reason, Change::Block)
}

/// Returns the write-back that dead-letters an event.
pub(super) fn dead_letter(cx: &mut Context<'_>, event: &Event, kind: &'static str, reason: String) -> WriteBack {
    cx.log_event(event, kind, &reason, "event failed permanently; dead-lettering it");
    event.to_write_back(kind, reason, Change::Dead)
}

/// Returns the write-back that counts a crash against an event before it is sent, in case it crashes the relay.
pub(super) fn crash_marker(cx: &mut Context<'_>, event: &Event) -> WriteBack {
    let crashes = event.crashes + 1;

    // The retry delay is longer than the lease. If this relay crashes, the next owner therefore publishes other events
    // before this one.
    let backoff = Backoff::new(cx.config.retry_initial, cx.config.retry_max).jittered(crashes, cx.rng.f64());
    let delay = (cx.config.lease + backoff).min(RouteConfig::MAX_DURATION);

    let error = format!("sent alone by a relay that has not recorded an outcome; crash {crashes} of {MAX_CRASHES}");
    WriteBack { crashes, ..event.to_write_back(KIND_CRASH, error, Change::Retry { delay }) }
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
