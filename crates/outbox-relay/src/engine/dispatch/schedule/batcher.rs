//! Decides how large the next ordinary publish call is, and takes its events from the buffer.
//!
//! A batch handler receives all events of a group in one call, so such a group should be full.

use outbox_core::CallMode;

use super::groups::Leader;
use crate::engine::buffer::{BatchLimits, Group};
use crate::engine::context::Context;
use crate::engine::dispatch::hints;
use crate::engine::dispatch::limits::Calls;
use crate::engine::dispatch::sender::Sender;
use crate::engine::event::{BoxedEvent, Event};

/// The first half of a split batch may always have this many keys. Fewer are not worth an extra call.
const MIN_SPLIT_BATCH: usize = 8;

/// The byte limit of a group. It is small because handlers hold both the payloads and their decoded forms.
const MAX_GROUP_BYTES: usize = 1024 * 1024;

/// Forms the batches and groups of one pipeline.
#[derive(Debug, Default)]
pub(crate) struct Batcher {
    /// The last batch was full and held several events per key, so splitting the next one still gives large batches.
    was_full_of_few_keys: bool,
}

impl Batcher {
    /// Takes the events of the next call from the buffer. The batch is empty if no call can start.
    pub(crate) fn take(&mut self, cx: &mut Context<'_>, sender: &Sender<'_>) -> Vec<BoxedEvent> {
        let ready_keys = cx.buffer.ready_keys();
        let limits = self.limits(cx, sender, ready_keys);
        if sender.calls.should_wait_for_full_batch(ready_keys.min(limits.max_events)) {
            return Vec::new();
        }

        let batch = take_group(cx, sender, limits).unwrap_or_else(|| {
            let now = cx.now;
            cx.buffer.take(limits, now, |head| sender.wait_reason(head, now), |head| keeps_order(sender, head))
        });

        if !batch.is_empty() {
            self.was_full_of_few_keys = batch.len() == limits.max_events && ready_keys < batch.len();
        }
        batch
    }

    /// Returns the limits of the next batch.
    fn limits(&self, cx: &Context<'_>, sender: &Sender<'_>, ready_keys: usize) -> BatchLimits {
        let Sender { calls, capabilities, .. } = sender;

        // If one call took every ready key, the relay and the broker would take turns to wait for each other. A split
        // sends only half of the keys, so that the relay can prepare one batch while the broker handles the other.
        let is_pipelined = capabilities.calls == CallMode::PipelinedBatches;
        let is_split = (is_pipelined || self.was_full_of_few_keys) && calls.in_flight == 0;
        let long_call = cx.long_call();

        BatchLimits {
            max_events: calls.max_events(cx, cx.config.batch_size.max(long_call.events)),
            max_keys: if is_split { ready_keys.div_ceil(2).max(MIN_SPLIT_BATCH) } else { usize::MAX },
            max_bytes: cx.window.free_bytes().min(cx.config.max_batch_bytes.max(long_call.bytes)),
            first_may_exceed_bytes: cx.window.active_events() == 0,
        }
    }
}

/// Takes several events for one request, if the route has groups and the next event may lead one. Otherwise it
/// returns `None`. The group is empty if it goes to a batch handler, and will be fuller once the window has more space.
fn take_group(cx: &mut Context<'_>, sender: &Sender<'_>, limits: BatchLimits) -> Option<Vec<BoxedEvent>> {
    let Sender { calls, .. } = sender;
    let now = cx.now;

    let grouping = cx.config.grouping.as_ref()?;
    let max_requests = sender.capabilities.calls.requests()?.total;
    let first = cx.buffer.skip_to_sendable(cx.now, |head| sender.wait_reason(head, now))?;
    let leader = Leader::of(first, sender.publisher, cx.config)?;

    if leader.is_for_batch_handler && should_wait_for_window(cx, calls, grouping.size) {
        return Some(Vec::new());
    }

    // A group normally takes only its part of the ready keys, so that the other free requests get work too. It
    // takes as many keys as it can in two cases. A batch handler's call is filled before the next one starts. And
    // keys that already wait for one of the topic's requests to end have no other request that they could join.
    let takes_all_keys = leader.is_for_batch_handler || cx.buffer.keys_waiting_for_request(&leader.topic) > 0;
    let free_requests = max_requests.saturating_sub(calls.in_flight).max(1);
    let limits = BatchLimits {
        max_events: cx.window.free_events().min(grouping.size),
        max_keys: if takes_all_keys { grouping.size } else { cx.buffer.ready_keys().div_ceil(free_requests) },
        max_bytes: limits.max_bytes.min(MAX_GROUP_BYTES),
        ..limits
    };

    let events = cx.buffer.take_group(
        Group { topic: &leader.topic, is_for_batch_handler: leader.is_for_batch_handler },
        limits,
        cx.now,
        |head| sender.wait_reason(head, now),
        |event| leader.accepts(event) && sender.paused_topic(event, now).is_none(),
    );
    if events.is_empty() { None } else { Some(events) }
}

/// Whether later events of the same key may be published in the same batch as `head`, the key's first event.
fn keeps_order(sender: &Sender<'_>, head: &Event) -> bool {
    sender.capabilities.keeps_order_in_batch || hints::accepts_ordered_batches(sender.publisher, &head.envelope)
}

/// Whether a batch handler's group of `size` events should wait, because the window has too little space now and is
/// about to have more.
///
/// The group never waits for another call to end. It waits only for events whose call has returned, and which leave the
/// window as soon as their rows are deleted. If the window is half full, that deletion starts without its usual delay.
fn should_wait_for_window(cx: &Context<'_>, calls: &Calls, size: usize) -> bool {
    let lacks_space = cx.window.free_events() < size.min(cx.config.window / 2);
    let has_returned_events = cx.window.active_events() > calls.events_in_flight;
    lacks_space && has_returned_events && cx.window.is_half_full()
}
