//! Remembers which topics have a receiver, for brokers that acknowledge a message and drop it if there is none.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::PublishError;

/// The cache is cleared when it holds this many topics.
const MAX_TOPICS: usize = 10_000;

/// What a lookup says about a receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// There is one.
    Present,
    /// The client may not look, so it assumes that there is one.
    Hidden,
    /// The lookup found none.
    Absent,
}

impl Presence {
    /// How long the answer is used without another lookup.
    const fn lifetime(self) -> Duration {
        match self {
            // Deleting a receiver discards its backlog anyway.
            Self::Present => Duration::from_secs(60),
            // The broker may log each request that it denies.
            Self::Hidden => Duration::from_secs(300),
            // Long enough for the requests of one backlog to share a lookup.
            Self::Absent => Duration::from_secs(1),
        }
    }
}

/// A cache of lookups, by topic or by a pattern of topics. `T` is a lookup's result.
#[derive(Debug)]
pub struct Receivers<T = bool>(Mutex<HashMap<String, Entry<T>>>);

#[derive(Debug, Clone)]
struct Entry<T> {
    answer: T,
    /// When the lookup was made. `None` after [`Receivers::expire`].
    found_at: Option<Instant>,
    /// The same, or when a caller last set out to repeat the lookup.
    renewed_at: Option<Instant>,
}

/// The result of an earlier lookup.
#[derive(Debug)]
pub struct Cached<T> {
    /// What the lookup returned.
    pub answer: T,
    /// What that means for the caller's events.
    pub presence: Presence,
    /// If not, the caller should repeat the lookup.
    pub is_fresh: bool,
}

impl<T> Default for Receivers<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> Receivers<T> {
    /// Returns the last answer, whose lifetime depends on what `judge` finds in it.
    ///
    /// An old answer that lets events pass stays fresh for other callers, so that only this one waits for a lookup.
    pub fn get(&self, topic: &str, now: Instant, judge: impl FnOnce(&T) -> Presence) -> Option<Cached<T>> {
        let entry = self.0.lock().get(topic)?.clone();
        let presence = judge(&entry.answer);

        let is_absent = presence == Presence::Absent;
        let since = if is_absent { entry.found_at } else { entry.renewed_at };
        let is_fresh = since.is_some_and(|since| now < since + presence.lifetime());

        if !is_fresh
            && !is_absent
            && let Some(stored) = self.0.lock().get_mut(topic)
        {
            stored.renewed_at = Some(now);
        }
        Some(Cached { answer: entry.answer, presence, is_fresh })
    }

    /// Stores the result of a lookup.
    pub fn record(&self, topic: &str, answer: T, now: Instant) {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_TOPICS {
            entries.clear();
        }
        entries.insert(topic.to_owned(), Entry { answer, found_at: Some(now), renewed_at: Some(now) });
    }

    /// Makes the next caller repeat the lookup, but keeps the answer in case that fails.
    pub fn expire(&self, topic: &str) {
        if let Some(entry) = self.0.lock().get_mut(topic) {
            entry.found_at = None;
            entry.renewed_at = None;
        }
    }

    /// Forgets a topic that the broker has refused. It may be created again, without its receivers.
    pub fn forget(&self, topic: &str) {
        self.0.lock().remove(topic);
    }
}

impl Receivers {
    /// Returns whether the topic has a receiver. Awaits `lookup` only if there is no recent answer.
    ///
    /// # Errors
    /// Returns the lookup's error, unless the topic had a receiver at the previous lookup.
    pub async fn has_any(
        &self,
        topic: &str,
        now: Instant,
        lookup: impl Future<Output = Result<bool, PublishError>>,
    ) -> Result<bool, PublishError> {
        let previous = self.get(topic, now, |&has_any| if has_any { Presence::Present } else { Presence::Absent });
        if let Some(Cached { answer, is_fresh: true, .. }) = previous {
            return Ok(answer);
        }

        match lookup.await {
            Ok(has_any) => {
                self.record(topic, has_any, now);
                Ok(has_any)
            }
            Err(_) if previous.is_some_and(|cached| cached.answer) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::ErrorKind;

    /// Returns the answer if a lookup would find `found`. `None` stands for an error, in both places.
    fn ask(receivers: &Receivers, now: Instant, found: Option<bool>) -> Option<bool> {
        let lookup = std::future::ready(found.ok_or_else(|| PublishError::new(ErrorKind::Throttled, "busy")));
        match pin!(receivers.has_any("orders", now, lookup)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => answer.ok(),
            Poll::Pending => unreachable!("the lookup is ready"),
        }
    }

    #[test]
    fn answers_expire_and_only_a_known_receiver_outlasts_a_failed_lookup() {
        let receivers = Receivers::default();
        let start = Instant::now();

        for (seconds, found, expected) in [
            (0, None, None),
            (0, Some(false), Some(false)),
            (0, Some(true), Some(false)),
            (1, None, None),
            (1, Some(true), Some(true)),
            (60, Some(false), Some(true)),
            (61, None, Some(true)),
            (62, Some(false), Some(true)),
            (121, Some(false), Some(false)),
            (122, Some(true), Some(true)),
        ] {
            assert_eq!(ask(&receivers, start + Duration::from_secs(seconds), found), expected, "at {seconds} s");
        }

        receivers.forget("orders");
        assert_eq!(ask(&receivers, start + Duration::from_secs(123), Some(false)), Some(false));
    }

    #[test]
    fn renewal_extends_only_an_answer_that_lets_events_pass() {
        let receivers = Receivers::default();
        let start = Instant::now();
        let is_fresh = |seconds, presence| {
            let cached = receivers.get("orders.>", start + Duration::from_secs(seconds), |_| presence);
            cached.unwrap().is_fresh
        };
        receivers.record("orders.>", "survey", start);

        assert!(is_fresh(299, Presence::Hidden));
        assert!(!is_fresh(299, Presence::Present));
        assert!(is_fresh(299, Presence::Present), "only the first caller renews");
        assert!(!is_fresh(299, Presence::Absent));

        receivers.expire("orders.>");
        assert!(!is_fresh(299, Presence::Hidden));
    }
}
