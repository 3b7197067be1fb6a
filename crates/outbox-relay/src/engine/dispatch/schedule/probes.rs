//! Chooses the events that probe paused topics.

use std::sync::Arc;

use super::groups::Leader;
use crate::engine::command::PauseKind;
use crate::engine::context::Context;
use crate::engine::dispatch::faults::MAX_PROBE_CALLS;
use crate::engine::dispatch::limits::Calls;
use crate::engine::dispatch::sender::Sender;
use crate::engine::event::BoxedEvent;

/// One probe call takes at most the window divided by this. Even if all such calls hang, half of the window stays free.
const WINDOW_DIVISOR: usize = 2 * MAX_PROBE_CALLS;

/// The maximum number of unresponsive topics that one publish call probes. A publisher may need a request for each.
const MAX_PROBED_TOPICS: usize = 32;

/// Probes whose events have left the buffer, so that the caller must send them.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// The events that can share a call.
    pub(crate) batch: Vec<BoxedEvent>,
    /// The topics that they probe.
    pub(crate) topics: Vec<Arc<str>>,
    pub(crate) lone: Option<LoneProbe>,
}

impl Probes {
    /// Takes one event for each due topic with this kind of pause, until the call is full or an event cannot share it.
    pub(crate) fn take(cx: &mut Context<'_>, sender: &mut Sender<'_>, kind: PauseKind) -> Self {
        let max_events = max_probes_per_call(cx, &sender.calls, kind);
        let mut free_bytes = cx.config.max_batch_bytes.min(cx.config.window_bytes / WINDOW_DIVISOR);

        let mut probes = Self::default();
        while probes.batch.len() < max_events && probes.lone.is_none() {
            let Some(topic) = sender.topics.begin_probe(kind, cx.now) else { break };
            let Some(event) = cx.buffer.take_for_probe(&topic) else {
                sender.topics.end_pause(&topic);
                cx.buffer.wake_paused(&topic, cx.now);
                continue;
            };

            let needs_own_call =
                cx.buffer.is_crash_suspect(&event) || !event.suspicion.allows_batching() || event.bytes > free_bytes;
            if needs_own_call {
                probes.lone = Some(LoneProbe { topic, event });
            } else {
                free_bytes -= event.bytes;
                probes.topics.push(topic);
                probes.batch.push(event);
            }
        }

        // A rate limit counts requests, so a probe with one event would waste a whole batch.
        if sender.capabilities.calls.requests().is_some_and(|limits| limits.events_per_request.is_some())
            && kind == PauseKind::Refused
            && let (Some(first), [topic]) = (probes.batch.first(), &probes.topics[..])
            && let Some(leader) = Leader::of(first, sender.publisher, cx.config)
        {
            let max_events = leader.grouping.size.min(cx.window.free_events());
            while let Some(last) = probes.batch.last()
                && probes.batch.len() < max_events
                && let Some(event) = cx
                    .buffer
                    .take_more_for_probe(topic, last.key, |event| event.bytes <= free_bytes && leader.accepts(event))
            {
                free_bytes -= event.bytes;
                probes.batch.push(event);
            }
        }

        probes
    }
}

/// A probe whose event needs a call of its own.
#[derive(Debug)]
pub(crate) struct LoneProbe {
    pub(crate) topic: Arc<str>,
    pub(crate) event: BoxedEvent,
}

/// How many topics one call may probe, with one event each.
fn max_probes_per_call(cx: &Context<'_>, calls: &Calls, kind: PauseKind) -> usize {
    let max_topics = match kind {
        // A broker that closes a channel over one refused event leaves the outcome of the others unknown.
        PauseKind::Refused => 1,
        // These topics share a call, because each call may run to its timeout.
        PauseKind::Unresponsive => MAX_PROBED_TOPICS,
    };

    let part_of_window = (cx.config.window / WINDOW_DIVISOR).max(1);
    calls.max_events(cx, part_of_window.min(max_topics))
}
