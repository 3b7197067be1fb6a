//! Tracks the buckets that this relay has taken over from crashed relays.
//!
//! The store counts the consecutive crashes of each bucket's owners. This module makes two decisions from that count.
//!
//! **Which events to suspect.** From the second crash on, an event may be the cause. The new owner then searches for
//! it, and tests one event at a time by publishing it alone. The cause was in flight during the crash, and the oldest
//! events are sent first. The search therefore ends after as many events as can have been in flight: the window size,
//! or fewer if the publisher limits its requests. If the search misses the cause, the next crash widens it.
//!
//! **When to reset the count.** The events that existed at the takeover are *inherited*. Once this relay has read all
//! of them, and each has finished or waits for a retry or an operator, the count is reset.

use std::collections::HashMap;

use outbox_core::{Buckets, Claimed, Ownership};

use super::event::Key;

/// From this many consecutive crashes on, a bucket's events are published one at a time.
const ISOLATE_AFTER: u32 = 2;

/// Each further crash multiplies the number of events in the search by this.
const WIDENING: usize = 4;

/// The state of the recovery from the crashes of earlier owners.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    window: usize,
    /// Buckets with a crash count that has not been reset.
    crashed: Buckets,
    /// Those among them whose count has reached [`ISOLATE_AFTER`].
    crash_looping: Buckets,

    /// The most tests that the search may still make. It starts at the window size, and is zero once it has ended.
    tests_left: usize,
    /// The highest crash count among the buckets that started the search.
    crashes: u32,
    /// How many events have passed their test, by handler. A route without handlers has one entry, with an empty name.
    tested: HashMap<String, usize>,

    /// The inherited events that have not finished: for each row ID, its key in the buffer.
    inherited: HashMap<i64, Key>,
    /// Every inherited event has been read.
    caught_up: bool,
}

impl Recovery {
    pub(super) fn new(window: usize) -> Self {
        Self { window, ..Self::default() }
    }

    /// Starts tracking the gained buckets that have a crash count.
    pub(super) fn track_gained(&mut self, gained: &Ownership) {
        for (&bucket, &crashes) in &gained.deaths {
            if crashes > 0 {
                self.crashed = self.crashed.with(bucket);
                self.caught_up = false;
            }
            if crashes >= ISOLATE_AFTER {
                self.restart_search(bucket, crashes);
            }
        }
    }

    /// Adds a bucket to the search for the event that crashes the relay, and starts that search again.
    fn restart_search(&mut self, bucket: u16, crashes: u32) {
        let is_searching = !self.suspect_buckets().is_empty();
        self.crashes = if is_searching { self.crashes.max(crashes) } else { crashes };

        self.crash_looping = self.crash_looping.with(bucket);
        self.tests_left = self.window;
        self.tested.clear();
    }

    /// Stops tracking buckets that were released or whose crash count was reset.
    pub(super) fn stop_tracking(&mut self, buckets: Buckets) {
        self.crashed = self.crashed.difference(buckets);
        self.crash_looping = self.crash_looping.difference(buckets);
    }

    pub(super) fn is_active(&self) -> bool {
        !self.crashed.is_empty()
    }

    /// Whether the owners of some bucket have crashed repeatedly, and its count has yet to be reset.
    pub(super) fn is_crash_looping(&self) -> bool {
        !self.crash_looping.is_empty()
    }

    /// The buckets whose events must now be published one at a time, to find the event that crashes the relay.
    pub(super) fn suspect_buckets(&self) -> Buckets {
        if self.tests_left == 0 { Buckets::NONE } else { self.crash_looping }
    }

    /// Records that the relay has survived the test of an event, and returns which events need no further test.
    ///
    /// `max_in_flight` is the most events that the publisher can have had in flight. If each event type has a
    /// `handler`, that many are tested per type. A quick handler overtakes the backlog of a slow one, so the events in
    /// flight were the oldest of their type, but not the oldest of all.
    pub(super) fn record_passed_test(&mut self, max_in_flight: usize, handler: Option<&str>) -> Cleared {
        if self.suspect_buckets().is_empty() {
            return Cleared::Nothing;
        }

        let tested = self.tested.entry(handler.unwrap_or_default().to_owned()).or_default();
        *tested += 1;

        let widening = WIDENING.saturating_pow(self.crashes - ISOLATE_AFTER);
        let is_covered = *tested >= max_in_flight.saturating_mul(widening);

        if is_covered && handler.is_none() {
            self.tests_left = 0;
        } else {
            self.tests_left -= 1;
        }

        if self.tests_left == 0 {
            Cleared::All
        } else if is_covered {
            Cleared::EventType
        } else {
            Cleared::Nothing
        }
    }

    /// Records the inherited events among those of a read, which come with their keys. `complete` means that the read
    /// reached the end of the outbox, so that later events are not inherited.
    pub(super) fn record_read<'a>(&mut self, read: impl Iterator<Item = (&'a Claimed, Key)>, complete: bool) {
        if !self.is_active() || self.caught_up {
            return;
        }

        for (claimed, key) in read {
            if self.crashed.contains(claimed.bucket) {
                self.inherited.insert(claimed.envelope.id, key);
            }
        }
        self.caught_up = complete;
    }

    /// Stops tracking an event that was acknowledged or whose row is gone.
    pub(super) fn record_finished(&mut self, id: i64) {
        if !self.inherited.is_empty() {
            self.inherited.remove(&id);
        }
    }

    /// Stops tracking events that the buffer has dropped from memory for lack of room, except the last of each key. A
    /// key's events finish in order, so once that one finishes, so have the others.
    pub(super) fn record_spilled(&mut self, ids: &[i64]) {
        let mut last_by_key: HashMap<Key, i64> = HashMap::new();
        for &id in ids {
            if let Some(key) = self.inherited.remove(&id) {
                let last = last_by_key.entry(key).or_insert(id);
                *last = id.max(*last);
            }
        }

        self.inherited.extend(last_by_key.into_iter().map(|(key, id)| (id, key)));
    }

    /// Keeps tracking only the events whose key is progressing. The others wait for a retry or an operator, so they
    /// were not in flight during the crash, or have been published since without causing one.
    pub(super) fn retain_inherited(&mut self, is_progressing: impl Fn(Key) -> bool) {
        self.inherited.retain(|_, key| is_progressing(*key));
    }

    /// The buckets whose crash count can be reset.
    pub(super) fn recovered_buckets(&self) -> Option<Buckets> {
        let is_recovered = self.is_active() && self.caught_up && self.inherited.is_empty();
        is_recovered.then_some(self.crashed)
    }
}

/// The events that can be published normally again.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cleared {
    Nothing,
    EventType,
    All,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use outbox_core::{Envelope, EventId, NewEvent, Payload, Selection};
    use uuid::Uuid;

    use super::*;

    /// Ownership of four buckets with the given crash counts.
    fn ownership(deaths: [u32; 4]) -> Ownership {
        Ownership {
            selection: Selection::everything("orders"),
            owner: Uuid::nil(),
            lease: Duration::from_secs(15),
            tokens: (0..4).map(|bucket| (bucket, 1)).collect(),
            deaths: (0..4).zip(deaths).filter(|(_, deaths)| *deaths > 0).collect::<BTreeMap<_, _>>(),
            is_paused: false,
        }
    }

    fn recovery(deaths: [u32; 4], window: usize) -> Recovery {
        let mut recovery = Recovery::new(window);
        recovery.track_gained(&ownership(deaths));
        recovery
    }

    fn buckets(buckets: &[u16]) -> Buckets {
        buckets.iter().copied().collect()
    }

    fn read(id: i64) -> Claimed {
        let envelope =
            Envelope::new(id, EventId::from_uuid(Uuid::nil()), NewEvent::new("a", "1", "e", Payload::raw_json("1")));
        Claimed { envelope, key: 7, bucket: 1, retrying: None, defect: None }
    }

    #[test]
    fn events_are_sent_one_at_a_time_after_two_crashes_until_a_full_window_succeeds() {
        let mut twice = recovery([0, 1, 2, 5], 2);
        assert_eq!(twice.suspect_buckets(), buckets(&[2, 3]));
        assert_eq!(twice.record_passed_test(usize::MAX, None), Cleared::Nothing);
        assert_eq!(twice.record_passed_test(usize::MAX, None), Cleared::All, "the second event completes the window");
        assert_eq!(twice.suspect_buckets(), Buckets::NONE);
        assert_eq!(twice.record_passed_test(usize::MAX, None), Cleared::Nothing, "isolation ends only once");
        assert_eq!(recovery([0, 1, 1, 0], 2).suspect_buckets(), Buckets::NONE);
        assert!(!recovery([0; 4], 2).is_active());
    }

    #[test]
    fn crash_counts_reset_once_all_events_left_by_the_crashed_relay_are_processed() {
        let mut recovery = recovery([0, 1, 2, 0], 2);
        let events = [read(1), read(2), read(3)];
        recovery.record_read(events[..2].iter().map(|event| (event, Key::of_aggregate(7))), false);
        recovery.record_finished(1);
        recovery.record_finished(2);
        assert_eq!(recovery.recovered_buckets(), None, "there may be more to read");
        recovery.record_read(events[2..].iter().map(|event| (event, Key::of_aggregate(8))), true);
        assert_eq!(recovery.recovered_buckets(), None);
        recovery.retain_inherited(|key| key == Key::of_aggregate(8));
        assert_eq!(recovery.recovered_buckets(), None);
        recovery.retain_inherited(|_| false);
        assert_eq!(recovery.recovered_buckets(), Some(buckets(&[1, 2])));
        recovery.record_read(events.iter().map(|event| (event, Key::of_aggregate(9))), true);
        assert!(recovery.recovered_buckets().is_some(), "later events are not inherited");
        recovery.stop_tracking(buckets(&[1, 2]));
        assert!(
            recovery.recovered_buckets().is_none() && recovery.suspect_buckets().is_empty() && !recovery.is_active()
        );
    }

    #[test]
    fn crash_recovery_waits_until_the_last_spilled_event_is_processed() {
        let mut recovery = recovery([1; 4], 2);
        let events = [read(1), read(2), read(3), read(4)];
        recovery.record_read(events.iter().map(|event| (event, Key::of_aggregate(7))), true);
        recovery.record_spilled(&[2, 3, 4, 9]);
        [1, 2, 3].into_iter().for_each(|id| recovery.record_finished(id));
        assert_eq!(recovery.recovered_buckets(), None);
        recovery.record_finished(4);
        assert!(recovery.recovered_buckets().is_some());
    }

    #[test]
    fn crash_recovery_also_covers_buckets_acquired_later() {
        let mut recovery = recovery([1; 4], 2);
        recovery.record_read(std::iter::empty(), true);
        let mut more = ownership([0; 4]);
        (more.tokens, more.deaths) = (BTreeMap::from([(9, 1)]), BTreeMap::from([(9, 2)]));
        recovery.track_gained(&more);
        assert_eq!((recovery.recovered_buckets(), recovery.suspect_buckets()), (None, buckets(&[9])));
        recovery.stop_tracking(buckets(&[0, 9]));
        assert_eq!(recovery.suspect_buckets(), Buckets::NONE);
        recovery.record_read(std::iter::empty(), true);
        assert_eq!(recovery.recovered_buckets(), Some(buckets(&[1, 2, 3])));
    }
}
