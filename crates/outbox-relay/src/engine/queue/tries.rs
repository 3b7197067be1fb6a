//! Paces the tries of blocked events, so that they cannot crowd out healthy events.
//!
//! Thousands of blocked events may be due at once, and each try may run into a timeout. Only one is therefore tried at
//! a time. Each success allows one more, so that they drain quickly after a fix. A failure resets the limit, and is
//! followed by a rest as long as the try took. Failing tries thus use at most half of one concurrent request.
//!
//! An event that is due while there is no room is delayed once more, in memory, until its *turn*. Like any delayed
//! event, it may be evicted meanwhile, and an operator's action on it is noticed.

use std::time::Duration;

use foldhash::HashSet;
use tokio::time::Instant;

use crate::engine::event::Key;

/// The shortest wait for a turn.
const MIN_WAIT: Duration = Duration::from_secs(1);

/// The time between two turns. It bounds the work for waiting events, each of which may need a reload.
const TURN_INTERVAL: Duration = Duration::from_millis(10);

/// The longest rest. A try can seem to take much longer, because it includes a write-back that waits for the database.
const MAX_REST: Duration = Duration::from_secs(30);

/// The blocked events in flight, and the limit on their number.
#[derive(Debug)]
pub(super) struct Tries {
    /// The keys whose blocked head is in flight.
    running: HashSet<Key>,
    /// Like `running`, but the database holds up the write-back. That may take long, so these leave room for others.
    held_up: HashSet<Key>,
    limit: usize,
    rest_until: Option<Instant>,
    /// The latest turn that has been given out.
    last_turn: Option<Instant>,
}

impl Default for Tries {
    fn default() -> Self {
        Self { running: HashSet::default(), held_up: HashSet::default(), limit: 1, rest_until: None, last_turn: None }
    }
}

impl Tries {
    pub(super) fn in_flight(&self) -> usize {
        self.running.len() + self.held_up.len()
    }

    pub(super) fn has_room(&self, now: Instant) -> bool {
        self.running.len() < self.limit && self.rest_until.is_none_or(|until| now >= until)
    }

    /// Returns when an event that has found no room may ask again, which is after all that already wait.
    pub(super) fn next_turn(&mut self, now: Instant) -> Instant {
        let earliest = now + MIN_WAIT;
        let turn = self.last_turn.map_or(earliest, |last| earliest.max(last + TURN_INTERVAL));
        self.last_turn = Some(turn);
        turn
    }

    pub(super) fn begin(&mut self, key: Key) {
        self.running.insert(key);
    }

    /// Records that the database holds up the write-back of the key's try, if it has one.
    pub(super) fn mark_held_up(&mut self, key: Key) {
        if self.running.remove(&key) {
            self.held_up.insert(key);
        }
    }

    /// Records that an event of this key has left the outbox. Returns whether it was blocked.
    pub(super) fn record_finished(&mut self, key: Key) -> bool {
        let was_tried = self.end(key);
        if was_tried {
            self.limit = self.limit.saturating_add(1);
        }
        was_tried
    }

    /// Records that an event of this key has returned to the queue. `sent_at` is `None` if it was not sent.
    pub(super) fn record_returned(&mut self, key: Key, sent_at: Option<Instant>, now: Instant) {
        if self.end(key) {
            let rest = sent_at.map_or(Duration::ZERO, |sent_at| now - sent_at).min(MAX_REST);
            self.limit = 1;
            self.rest_until = Some(now + rest);
        }
    }

    /// Ends the key's try. Returns `false` if it has none.
    fn end(&mut self, key: Key) -> bool {
        self.running.remove(&key) || self.held_up.remove(&key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Begins tries until there is no room, and returns their keys.
    fn fill(tries: &mut Tries, now: Instant) -> Vec<Key> {
        let mut keys = Vec::new();
        while tries.has_room(now) {
            let key = Key::of_aggregate(tries.in_flight() as u64);
            tries.begin(key);
            keys.push(key);
        }
        keys
    }

    #[test]
    fn limit_grows_with_successes_and_a_failure_resets_it_after_a_rest() {
        let mut tries = Tries::default();
        let start = Instant::now();
        for expected in [1, 2, 4] {
            let keys = fill(&mut tries, start);
            assert_eq!(keys.len(), expected);
            assert!(keys.into_iter().all(|key| tries.record_finished(key)));
        }

        for key in fill(&mut tries, start) {
            tries.record_returned(key, Some(start), start + 3 * SECOND);
        }
        assert!(!tries.has_room(start + 5 * SECOND));
        assert_eq!(fill(&mut tries, start + 6 * SECOND).len(), 1);
    }

    #[test]
    fn held_up_write_back_leaves_room_for_other_tries() {
        let mut tries = Tries::default();
        let now = Instant::now();
        let keys = fill(&mut tries, now);

        tries.mark_held_up(keys[0]);
        assert_eq!(fill(&mut tries, now).len(), 1);
        assert_eq!(tries.in_flight(), 2);
    }
}
