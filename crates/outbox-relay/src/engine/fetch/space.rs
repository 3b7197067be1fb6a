//! Decides whether the buffer has space for another read, and makes space if slow aggregates block reads for too long.
//!
//! Only the buffer's active events count. An event that does not fit is spilled. A route with long calls has space for
//! one such call in addition, so that it reads the next while it waits for the broker.

use tokio::time::Instant;

use super::size::FetchSize;
use super::stall::Stall;
use crate::config::LONG_CALL;
use crate::engine::context::Context;

/// What the fetch stage knows about the space in the buffer.
#[derive(Debug, Default)]
pub(super) struct BufferSpace {
    /// Whether the next forward read is expected to add few events to the buffer, because most will be spilled.
    expects_spilling: bool,
    /// Set only while events can be published, but the buffer has no space for another read.
    stall: Option<Stall>,
    /// Whether too many aggregates were spilled at the last poll, so that this is logged only once.
    had_too_many_spilled: bool,
}

impl BufferSpace {
    /// When [`spill_if_stalled`](Self::spill_if_stalled) may make space.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.stall.map(Stall::deadline)
    }

    /// Logs when the buffer reaches its limit on spilled aggregates, which stops the reads of new events.
    pub(super) fn log_if_too_many_spilled(&mut self, cx: &Context<'_>) {
        let has_too_many = cx.buffer.has_too_many_spilled_aggregates();
        if has_too_many && !self.had_too_many_spilled {
            tracing::warn!(
                target: "outbox_relay::engine::fetch",
                route = cx.config.name,
                aggregates = cx.buffer.spilled_aggregates(),
                "too many waiting aggregates; pausing reads until some are published"
            );
        }

        self.had_too_many_spilled = has_too_many;
    }

    /// Tracks how long a full buffer has blocked reads, and makes space if that is too long.
    pub(super) fn spill_if_stalled(&mut self, cx: &mut Context<'_>, size: &FetchSize, can_publish: bool) {
        if let Some(stall) = &mut self.stall
            && stall.must_spill(cx.buffer.active().events, cx.now)
        {
            self.stall = None;
            cx.buffer.spill_read_ahead();
            self.expects_spilling = true;
        }

        // While nothing can be published, spilling would not help any aggregate.
        if can_publish && !fits_whole_read(cx, size) {
            // A long call keeps the buffer from draining, which says nothing about its aggregates.
            let since = if cx.config.has_long_calls { cx.now + LONG_CALL } else { cx.now };
            self.stall.get_or_insert(Stall::new(cx.buffer.active().events, since));
        } else {
            self.stall = None;
        }
    }

    /// Which reads of this size the buffer has space for.
    pub(super) fn space_for(&self, cx: &Context<'_>, size: &FetchSize) -> Space {
        if fits_whole_read(cx, size) {
            Space::ForWholeRead
        } else if self.may_read_past_spilled(cx) {
            Space::ForReadPastSpilled
        } else {
            Space::Full
        }
    }

    fn may_read_past_spilled(&self, cx: &Context<'_>) -> bool {
        self.expects_spilling
            && has_free_bytes(cx)
            && cx.buffer.spilled_aggregates() > 0
            && cx.buffer.active().events < cx.quota.event_limit(cx.config.queue_events)
    }

    /// Learns from how many active events a forward read has added whether the next one will mostly be spilled.
    pub(super) fn record_forward_read(&mut self, cx: &Context<'_>, active_before: usize, active_after: usize) {
        let half_a_batch = cx.quota.event_limit(cx.config.batch_size) / 2;
        self.expects_spilling = active_after < active_before + half_a_batch;
    }
}

/// Which reads the buffer has space for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Space {
    ForWholeRead,
    /// Only for a read of new events that will mostly be spilled. If an aggregate has spilled events, its later events
    /// are spilled too and need no space. Reads can therefore pass such a backlog and reach other aggregates, without
    /// waiting for the publisher.
    ForReadPastSpilled,
    Full,
}

impl Space {
    pub(super) fn allows_forward_read(self) -> bool {
        self != Self::Full
    }

    /// A reload is useful only if its events stay in memory, so it needs space for all of them.
    pub(super) fn allows_reload(self) -> bool {
        self == Self::ForWholeRead
    }
}

fn fits_whole_read(cx: &Context<'_>, size: &FetchSize) -> bool {
    let events = cx.buffer.active().events.saturating_sub(cx.long_call().events);

    // `size` assumes the full limits. If the process serves many outboxes, this one has only a fraction of them, so
    // each of its events counts that many times.
    let weighted_events = events.saturating_mul(cx.quota.divisor());
    has_free_bytes(cx) && size.needs_more(weighted_events)
}

fn has_free_bytes(cx: &Context<'_>) -> bool {
    cx.buffer.active().bytes.saturating_sub(cx.long_call().bytes) < cx.quota.byte_limit(cx.config.max_batch_bytes)
}
