//! Chooses how many new events one read fetches.

/// The largest read, as a multiple of `batch_size`. At this size, the fixed cost of a read is negligible.
const MAX_BATCHES: usize = 5;

/// The number of events per read. It doubles while there is a backlog, and resets once the reads have caught up.
#[derive(Debug)]
pub(super) struct FetchSize {
    batch: usize,
    max: usize,
    events: usize,
}

impl FetchSize {
    /// Limits a read to half the buffer, because the events of a larger read would be spilled.
    pub(super) fn new(batch: usize, buffer: usize) -> Self {
        let max = (MAX_BATCHES * batch).min(buffer / 2).max(batch);
        Self { batch, max, events: batch }
    }

    pub(super) fn events(&self) -> usize {
        self.events
    }

    /// Whether `buffered` events are too few to keep the publisher busy during the next read.
    pub(super) fn needs_more(&self, buffered: usize) -> bool {
        buffered < self.events.max(2 * self.batch)
    }

    /// Adapts the size after a read that found this many events. A `complete` read reached the end of the outbox.
    pub(super) fn record(&mut self, found: usize, complete: bool) {
        if complete {
            self.events = self.batch;
        } else if found >= self.events {
            self.events = (2 * self.events).min(self.max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_size_grows_only_during_a_backlog() {
        let mut size = FetchSize::new(10, 1000);
        let mut read = |found, complete| {
            size.record(found, complete);
            size.events()
        };
        assert_eq!([read(10, false), read(20, false), read(40, false), read(50, false)], [20, 40, 50, 50]);
        assert_eq!(
            [read(7, true), read(3, false), read(10, false)],
            [10, 10, 20],
            "the second read hit the byte limit"
        );
        assert!(size.needs_more(19) && !size.needs_more(20));
    }

    #[test]
    fn read_size_is_capped_by_the_buffer_capacity() {
        let mut size = FetchSize::new(10, 30);
        size.record(10, false);
        assert_eq!(size.events(), 15);
        assert_eq!(FetchSize::new(10, 5).events(), 10);
    }
}
