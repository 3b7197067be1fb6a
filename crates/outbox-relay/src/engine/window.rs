//! The limit on the number and size of a route's events in flight.
//!
//! If an acknowledged event's row is stuck, its payload has left memory, but it would still be a duplicate after a
//! crash. It therefore counts against `max_events`, but against neither the byte limit nor the lower limit that applies
//! under throttling. Only active events count against those.
//!
//! # Duplicates
//!
//! The window bounds the duplicates after a crash, a takeover or lost acknowledgements. A restart or lossless failover
//! of a producer's database causes none, provided that the relay survives and no other takes over. These cases have
//! bounds of their own:
//!
//! - The relay's future is dropped: one window, plus the events sent while its tasks stop.
//! - A live relay is mistaken for crashed: one window, plus the events sent between reconnecting and its next renewal.
//! - A consumer's database restarts or fails over: one window, at its webhook or broker.
//! - The publisher panics: one batch.
//! - An event keeps breaking the connection: one per resend, and two of each event sent with it.
//! - The reader of stdout stops: one write per timeout, which is up to 4 KiB of lines or one longer line.
//! - A row stays locked for 5 s, or a failure cannot be recorded: one per affected event and handover.
//! - A trigger suppresses the deletion: one per full sweep.
//! - Capture takes over from Debezium: the events that the connector sent but did not confirm to its slot.
//! - A captured row moves between partitions: one per row.

use outbox_core::Buckets;

use super::event::BoxedEvent;

/// Counts events from dispatch until their outcome has committed. This applies backpressure during a database outage
/// and bounds the duplicates after a crash.
#[derive(Debug)]
pub(super) struct Window {
    max_events: usize,
    max_bytes: usize,
    /// The current limit on active events: halved when the destination throttles, lowered when a long call fails, and
    /// raised by one for each acknowledgement, up to `max_events`.
    allowed: usize,
    events: usize,
    bytes: usize,
    /// How many of `events` are stuck.
    stuck: usize,
    /// The events of each bucket. A bucket can go to another relay only once it has none.
    by_bucket: [usize; Buckets::COUNT],
    /// Counts the calls of [`begin_period`](Self::begin_period).
    period: u64,
    /// Those of `by_bucket` that were admitted in an earlier period.
    long_running_by_bucket: [usize; Buckets::COUNT],
}

impl Window {
    pub(super) fn new(max_events: usize, max_bytes: usize) -> Self {
        let by_bucket = [0; Buckets::COUNT];
        Self {
            max_events,
            max_bytes,
            allowed: max_events,
            events: 0,
            bytes: 0,
            stuck: 0,
            by_bucket,
            period: 0,
            long_running_by_bucket: by_bucket,
        }
    }

    /// Changes the limits. Events that are already in flight may exceed them.
    pub(super) fn resize(&mut self, max_events: usize, max_bytes: usize) {
        let is_throttled = self.allowed != self.max_events;
        self.allowed = if is_throttled { self.allowed.min(max_events) } else { max_events };

        self.max_events = max_events;
        self.max_bytes = max_bytes;
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn free_events(&self) -> usize {
        let below_allowed = self.allowed.saturating_sub(self.active_events());
        let below_max = self.max_events.saturating_sub(self.events);
        below_allowed.min(below_max)
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.max_bytes.saturating_sub(self.bytes)
    }

    pub(super) fn events(&self) -> usize {
        self.events
    }

    pub(super) fn active_events(&self) -> usize {
        self.events - self.stuck
    }

    pub(super) fn stuck_events(&self) -> usize {
        self.stuck
    }

    pub(super) fn is_half_full(&self) -> bool {
        let events = self.active_events();
        let capacity = self.allowed.min(self.max_events.saturating_sub(self.stuck));
        events > 0 && (2 * events >= capacity || self.bytes.saturating_mul(2) >= self.max_bytes)
    }

    pub(super) fn events_in_bucket(&self, bucket: u16) -> usize {
        self.by_bucket[usize::from(bucket) % Buckets::COUNT]
    }

    /// From now on, the events that are in flight count as long-running.
    pub(super) fn begin_period(&mut self) {
        self.period += 1;
        self.long_running_by_bucket = self.by_bucket;
    }

    pub(super) fn has_long_running_event(&self, bucket: u16) -> bool {
        self.long_running_by_bucket[usize::from(bucket) % Buckets::COUNT] > 0
    }

    /// Gives an event a permit. The caller checks the limits.
    pub(super) fn admit(&mut self, event: BoxedEvent) -> InFlight {
        let permit = self.acquire(event.bucket, event.bytes);
        InFlight { event, permit }
    }

    pub(super) fn acquire(&mut self, bucket: u16, bytes: usize) -> Permit {
        self.events += 1;
        self.bytes += bytes;
        self.by_bucket[usize::from(bucket) % Buckets::COUNT] += 1;
        Permit { bucket, bytes, is_stuck: false, period: self.period }
    }

    pub(super) fn release(&mut self, permit: Permit) {
        self.events -= 1;
        self.bytes -= permit.bytes;
        self.by_bucket[usize::from(permit.bucket) % Buckets::COUNT] -= 1;
        if permit.period < self.period {
            self.long_running_by_bucket[usize::from(permit.bucket) % Buckets::COUNT] -= 1;
        }
        if permit.is_stuck {
            self.stuck -= 1;
        }
    }

    /// Records that the row of an acknowledged event cannot be deleted for now. Its bytes no longer count.
    pub(super) fn mark_stuck(&mut self, permit: &mut Permit) {
        if !permit.is_stuck {
            permit.is_stuck = true;
            self.stuck += 1;
        }

        self.bytes -= permit.bytes;
        permit.bytes = 0;
    }

    pub(super) fn halve_limit(&mut self) {
        self.allowed = (self.allowed / 2).max(1);
    }

    pub(super) fn lower_limit_to(&mut self, events: usize) {
        self.allowed = self.allowed.min(events);
    }

    /// Raises the limit by one, unless it has reached `ceiling`.
    pub(super) fn raise_limit(&mut self, ceiling: usize) {
        if self.allowed < ceiling.min(self.max_events) {
            self.allowed += 1;
        }
    }
}

/// One event's place in the [`Window`]. Only [`Window::release`] frees it.
#[derive(Debug)]
#[must_use]
pub(super) struct Permit {
    bucket: u16,
    bytes: usize,
    is_stuck: bool,
    period: u64,
}

impl Permit {
    pub(super) fn bucket(&self) -> u16 {
        self.bucket
    }
}

/// An event that has left the buffer, with its permit.
#[derive(Debug)]
#[must_use]
pub(super) struct InFlight {
    pub(super) event: BoxedEvent,
    pub(super) permit: Permit,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free(window: &Window) -> (usize, usize) {
        (window.free_events(), window.free_bytes())
    }

    #[test]
    fn releasing_a_permit_restores_capacity() {
        let mut window = Window::new(10, 100);
        let permit = window.acquire(7, 5_000);
        assert_eq!((free(&window), window.events_in_bucket(7), window.events_in_bucket(8)), ((9, 0), 1, 0));
        window.release(permit);
        assert_eq!((free(&window), window.events_in_bucket(7)), ((10, 100), 0));
    }

    #[test]
    fn throttling_halves_the_limit_and_acks_restore_it() {
        let mut window = Window::new(8, 100);
        window.halve_limit();
        assert_eq!(window.free_events(), 4);
        (0..5).for_each(|_| window.halve_limit());
        assert_eq!(window.free_events(), 1, "at zero, no acknowledgement could raise it");
        (0..20).for_each(|_| window.raise_limit(5));
        assert_eq!(window.free_events(), 5);
        (0..20).for_each(|_| window.raise_limit(usize::MAX));
        assert_eq!(window.free_events(), 8);
    }

    #[test]
    fn events_with_locked_rows_count_toward_the_event_limit_but_not_the_byte_limit() {
        let mut window = Window::new(4, 100);
        let mut permits = [0, 0, 0, 1].map(|bucket| window.acquire(bucket, 60));
        for _ in 0..2 {
            permits.iter_mut().for_each(|permit| window.mark_stuck(permit));
            window.halve_limit();
        }
        assert_eq!((free(&window), window.stuck_events(), window.active_events()), ((0, 100), 4, 0));
        let [first, ..] = permits;
        window.release(first);
        assert_eq!((free(&window), window.events(), window.events_in_bucket(0)), ((1, 100), 3, 2));
    }
}
