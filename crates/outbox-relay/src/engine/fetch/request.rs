//! Builds the request for each kind of read.
//!
//! The lane remembers the events that it has returned, so as not to return them twice. Every request therefore also
//! tells it which events have left memory since the previous request.

use outbox_core::{ReadRequest, ReadScope};

use crate::engine::buffer::Reload;
use crate::engine::context::Context;
use crate::telemetry::LiveCounters;

/// Asks for up to `max_events` new events, or for fewer if this outbox shares its limits with others.
pub(super) fn forward_read(cx: &mut Context<'_>, max_events: usize) -> ReadRequest {
    let max_events = cx.quota.event_limit(max_events);
    let max_bytes = cx.quota.byte_limit(cx.config.max_batch_bytes);
    build(cx, ReadScope::Forward, max_events, max_bytes)
}

/// Asks for events that the buffer has spilled.
pub(super) fn reload(cx: &mut Context<'_>, reload: &Reload) -> ReadRequest {
    let scope = ReadScope::Keys { keys: reload.aggregates.clone(), after: reload.after, through: reload.through };
    let max_bytes = cx.buffer.max_reload_bytes();
    build(cx, scope, reload.max_events, max_bytes)
}

/// Moves the buffer's record of the events that have left memory into a request, which must therefore be sent.
fn build(cx: &mut Context<'_>, scope: ReadScope, max_events: usize, max_bytes: usize) -> ReadRequest {
    let spilled = cx.buffer.take_newly_spilled();
    cx.recovery.record_spilled(&spilled);
    LiveCounters::increment(&cx.reporter.counters.spilled, spilled.len());

    let deleted_or_released = cx.buffer.take_forgotten();
    // The lane may skip these aggregates, because their events would only be spilled.
    let unwanted = cx.buffer.unwanted();

    ReadRequest { scope, max_events, max_bytes, forget: deleted_or_released, dropped: spilled, unwanted }
}
