//! Decides which topics can be published to without first asking the cluster for their partition count.
//!
//! To add partitions safely, an operator pauses the route, adds them, and waits 5 s before resuming. The first record
//! after that pause must use the new count. A topic that has been neither used nor verified for [`MAX_PAUSE`] may have
//! been paused, so it is looked up again. A topic in continuous use has not been paused, and keeps its cached count
//! even while the background requests that verify it fail.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long a partition count is trusted after its last use or verification.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// How long an unused topic is still refreshed.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// The set is cleared when it holds this many topics.
const MAX_TOPICS: usize = 10_000;

/// The usable topics whose partition count the client has cached.
#[derive(Debug, Default)]
pub(super) struct VerifiedTopics {
    entries: HashMap<String, Entry>,
}

#[derive(Debug)]
struct Entry {
    used_at: Instant,
    /// When the last request that verified the partition count was sent.
    verified_at: Instant,
}

impl VerifiedTopics {
    /// Records a use of the topic, or returns `false` if it must be looked up first.
    pub(super) fn use_if_verified(&mut self, topic: &str, now: Instant) -> bool {
        let Some(entry) = self.entries.get_mut(topic) else { return false };

        let pause = now - entry.used_at.max(entry.verified_at);
        if pause >= MAX_PAUSE {
            return false;
        }

        entry.used_at = now;
        true
    }

    pub(super) fn insert(&mut self, topic: String, requested_at: Instant) {
        if self.entries.len() >= MAX_TOPICS {
            self.entries.clear();
        }

        self.entries.insert(topic, Entry { used_at: requested_at, verified_at: requested_at });
    }

    pub(super) fn mark_verified(&mut self, topic: &str, requested_at: Instant) {
        if let Some(entry) = self.entries.get_mut(topic) {
            entry.verified_at = requested_at;
        }
    }

    pub(super) fn remove(&mut self, topic: &str) {
        self.entries.remove(topic);
    }

    /// Evicts idle topics and returns the others.
    pub(super) fn retain_active(&mut self, now: Instant) -> Vec<String> {
        self.entries.retain(|_, entry| now - entry.used_at < MAX_IDLE);
        self.entries.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_count_needs_a_recent_confirmation_only_after_a_pause() {
        let (mut topics, start) = (VerifiedTopics::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        topics.insert("t".to_owned(), start);
        assert!((1..=20).all(|second| topics.use_if_verified("t", at(second))));
        assert!(!topics.use_if_verified("t", at(25)) && !topics.use_if_verified("t", at(26)));
        topics.mark_verified("t", at(27));
        assert!(topics.use_if_verified("t", at(30)));
        assert_eq!(topics.retain_active(at(89)), ["t"]);
        assert!(topics.retain_active(at(90)).is_empty());
    }
}
