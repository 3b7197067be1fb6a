//! Keeps track of how many more events fit into a consumer's local queue, so that it is rarely counted.

/// The most messages that one receive call asks for.
const MAX_BATCH: u64 = 500;

/// The free places in the local queue, as one replica estimates them.
#[derive(Debug)]
pub(super) struct Room {
    /// The number of events at which the local queue is full.
    limit: u64,
    /// The free places at the last count, less the events stored since. Handlers only ever free more, so the queue need
    /// not be counted again until this is 0.
    free: u64,
    /// Whether the subscriber has returned prefetched messages to the broker since the last batch.
    has_released_messages: bool,
}

impl Room {
    /// Starts without any room, so that the queue is counted first.
    pub(super) const fn new(limit: u64) -> Self {
        Self { limit, free: 0, has_released_messages: false }
    }

    pub(super) const fn limit(&self) -> u64 {
        self.limit
    }

    pub(super) const fn is_used_up(&self) -> bool {
        self.free == 0
    }

    /// Whether the queue is nearly full: more than half full, and without room for a whole batch.
    pub(super) const fn is_nearly_used_up(&self) -> bool {
        self.free < self.limit.div_ceil(2) && self.free < MAX_BATCH
    }

    /// Records a count of the queued events, which is at most the limit.
    pub(super) const fn record_count(&mut self, queued: u64) {
        self.free = self.limit - queued;
    }

    pub(super) const fn reduce_by(&mut self, events: u64) {
        self.free = self.free.saturating_sub(events);
    }

    /// Records that the subscriber has returned its prefetched messages to the broker, because the queue stayed full.
    pub(super) const fn record_release(&mut self) {
        self.has_released_messages = true;
    }

    /// Returns how many messages to receive next.
    pub(super) fn plan_batch(&mut self) -> usize {
        // A broker may limit how often it delivers a message, and each release uses up one delivery. Take a whole batch
        // now, even if it overfills the queue, so that the released messages are not held and released again.
        if self.has_released_messages {
            self.has_released_messages = false;
            self.free = self.free.max(MAX_BATCH);
        }

        self.free.min(MAX_BATCH) as usize
    }
}
