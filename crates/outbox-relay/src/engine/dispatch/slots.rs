//! Limits the concurrent requests of each topic, so that a topic that hangs cannot occupy them all. Pure.
//!
//! A topic starts with few slots and gains one with each response while its events are waiting.

use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;

use crate::engine::queue::Hold;

const INITIAL_SLOTS: usize = 2;

/// A topic that has used all its request slots for this long without a response is *stalled*. Its events are set aside
/// as for a paused topic, so that they do not fill the queue and keep other topics' events from being read.
const STALL: Duration = Duration::from_secs(1);

/// Beyond this many topics, idle ones are forgotten and start again with [`INITIAL_SLOTS`].
const MAX_IDLE_TOPICS: usize = 10_000;

#[derive(Debug)]
struct Topic {
    in_flight: usize,
    limit: usize,
    /// When a request last ended, or the first one started.
    progressed: Instant,
    is_stalled: bool,
}

#[derive(Debug)]
pub(super) struct Slots {
    max: usize,
    /// Topics with requests in flight.
    busy: HashMap<Arc<str>, Topic>,
    /// The concurrency limit that each idle topic had reached, which applies again at its next request.
    idle: HashMap<Arc<str>, usize>,
}

impl Slots {
    pub(super) fn new(max: usize) -> Self {
        Self { max: max.max(1), busy: HashMap::default(), idle: HashMap::default() }
    }

    /// Returns why the topic cannot start another request now, or `None` if it has a free slot.
    pub(super) fn hold(&self, topic: &str) -> Option<Hold> {
        let (name, topic) = self.busy.get_key_value(topic).filter(|(_, topic)| topic.in_flight >= topic.limit)?;
        Some(if topic.is_stalled { Hold::Park(Arc::clone(name)) } else { Hold::AwaitSlot(Arc::clone(name)) })
    }

    /// Occupies one of the topic's request slots and returns the topic's name as a shared string.
    pub(super) fn take(&mut self, topic: &str, now: Instant) -> Arc<str> {
        let (name, limit) =
            self.idle.remove_entry(topic).unwrap_or_else(|| (topic.into(), INITIAL_SLOTS.min(self.max)));
        let first = Topic { in_flight: 0, limit, progressed: now, is_stalled: false };
        self.busy.entry(Arc::clone(&name)).or_insert(first).in_flight += 1;
        name
    }

    /// Frees a request slot and adjusts the topic's limit. Returns whether the topic's requests had been hanging.
    pub(super) fn release(&mut self, name: &Arc<str>, has_responded: bool, is_awaited: bool, now: Instant) -> bool {
        let Some(topic) = self.busy.get_mut(name) else { return false };
        let was_stalled = std::mem::take(&mut topic.is_stalled);
        (topic.in_flight, topic.progressed) = (topic.in_flight - 1, now);
        if has_responded && (is_awaited || was_stalled) {
            topic.limit = (topic.limit + 1).min(self.max);
        } else if was_stalled {
            topic.limit = INITIAL_SLOTS.min(self.max);
        }
        if topic.in_flight == 0 {
            if self.idle.len() >= MAX_IDLE_TOPICS {
                self.idle.clear();
            }
            self.idle.insert(Arc::clone(name), topic.limit);
            self.busy.remove(name);
        }
        was_stalled
    }

    /// Marks the topic as stalled if all its requests have hung for [`STALL`]. Returns whether it is stalled.
    pub(super) fn detect_stall(&mut self, topic: &str, now: Instant) -> bool {
        self.busy.get_mut(topic).is_some_and(|topic| {
            topic.is_stalled |= topic.in_flight >= topic.limit && now >= topic.progressed + STALL;
            topic.is_stalled
        })
    }

    pub(super) fn is_stalled(&self, topic: &str) -> bool {
        self.busy.get(topic).is_some_and(|topic| topic.is_stalled)
    }

    pub(super) fn next_stall(&self, now: Instant) -> Option<Instant> {
        let saturated = self.busy.values().filter(|topic| topic.in_flight >= topic.limit);
        saturated.map(|topic| topic.progressed + STALL).filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes every free slot of the topic and returns how many there were.
    fn fill(slots: &mut Slots, now: Instant) -> usize {
        std::iter::from_fn(|| slots.hold("a").is_none().then(|| slots.take("a", now))).count()
    }

    #[test]
    fn concurrency_limit_of_a_topic_grows_with_responses_and_resets_on_timeout() {
        let (mut slots, now, topic) = (Slots::new(6), Instant::now(), Arc::from("a"));
        for expected in [2, 4, 6, 6] {
            assert_eq!(fill(&mut slots, now), expected);
            (0..expected).for_each(|_| assert!(!slots.release(&topic, true, true, now)));
        }
        assert_eq!(fill(&mut slots, now), 6);
        assert!(matches!(slots.hold("a"), Some(Hold::AwaitSlot(_))) && slots.hold("b").is_none());
        assert_eq!(slots.next_stall(now), Some(now + STALL));
        assert!(!slots.detect_stall("a", now) && slots.detect_stall("a", now + STALL));
        assert!(matches!(slots.hold("a"), Some(Hold::Park(_))));
        assert_eq!((0..6).filter(|_| slots.release(&topic, false, false, now + STALL)).count(), 1);
        assert_eq!(fill(&mut slots, now), 2);
    }
}
