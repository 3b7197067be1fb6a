//! Decides what happens to an event that no queue, consumer or subscription would keep.
//!
//! RabbitMQ returns such a message. NATS, SNS and Pub/Sub acknowledge and drop it, so their publishers look for a
//! receiver first, through [`Receivers`]. With proof that there is none, all four call [`unroutable`].

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;

use crate::{ErrorKind, Outcome, PublishError, Receipt};

/// The cache is cleared when it holds this many topics.
const MAX_TOPICS: usize = 10_000;

/// How to handle an event that no queue, consumer or subscription would keep.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OnUnroutable {
    /// Pause the topic until it has a receiver. The aggregate's later events wait.
    #[default]
    Pause,
    /// Dead-letter the event and continue with its aggregate, unless the route's `on_dead` is explicitly `block`.
    DeadLetter,
    /// Let the broker drop the event, and report it as [dropped](Receipt::dropped). A receiver that is missing by
    /// mistake loses events.
    Drop,
}

/// Returns the outcome of an event without a receiver. A publisher must still send the event before it reports success,
/// because a receiver may have appeared since the lookup.
///
/// # Errors
/// Fails unless the policy is to drop the event.
pub fn unroutable(policy: OnUnroutable, topic: &str, problem: &str, remedy: &str) -> Outcome {
    match policy {
        OnUnroutable::Pause => {
            let detail =
                format!("{problem}; {remedy}, add a discard route, or set on_unroutable to dead_letter or drop");
            Err(PublishError::new(ErrorKind::Misconfigured, detail).with_topic(topic))
        }
        OnUnroutable::DeadLetter => Err(PublishError::dead_letter(problem).with_topic(topic)),
        OnUnroutable::Drop => Ok(Receipt::dropped()),
    }
}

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

/// How long an answer is used without another lookup. `None` means that every lookup has failed.
const fn lifetime(presence: Option<Presence>) -> Duration {
    Duration::from_secs(match presence {
        // Deleting a receiver discards its backlog anyway.
        Some(Presence::Present) => 60,
        // The broker may log each request that it denies.
        Some(Presence::Hidden) => 300,
        // Long enough for the requests of one backlog to share a lookup.
        Some(Presence::Absent) => 1,
        // A lookup for every request would keep an exhausted quota from recovering.
        None => 10,
    })
}

/// A cache of lookups, by topic or by a pattern of topics. `T` is a lookup's answer.
#[derive(Debug)]
pub struct Receivers<T = Presence>(Mutex<HashMap<String, Entry<T>>>);

#[derive(Debug, Clone)]
struct Entry<T> {
    /// `None` if every lookup has failed.
    answer: Option<T>,
    /// When the last lookup ended. `None` after [`Receivers::expire`].
    ended_at: Option<Instant>,
    /// The same, or when a caller last set out to repeat the lookup.
    renewed_at: Option<Instant>,
}

impl<T> Default for Receivers<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> Receivers<T> {
    /// Returns the latest answer if `judge` finds in it that a receiver is absent. Awaits `lookup` only if there is no
    /// recent answer.
    ///
    /// A lookup returns `None` if it was throttled, timed out or failed. The last answer then stands, and without one
    /// nothing is proven.
    ///
    /// # Errors
    /// Returns the lookup's error, which must be one that publishing would meet too, such as a missing topic.
    pub async fn proof_of_absence(
        &self,
        topic: &str,
        clock: impl Fn() -> Instant,
        judge: impl Fn(&T) -> Presence,
        lookup: impl Future<Output = Result<Option<T>, PublishError>>,
    ) -> Result<Option<T>, PublishError> {
        let known = self.0.lock().get(topic).cloned();
        if let Some(entry) = known {
            let now = clock();
            let presence = entry.answer.as_ref().map(&judge);
            let is_absent = presence == Some(Presence::Absent);

            // An old answer that lets events pass stays fresh for other callers, so that only one waits for a lookup.
            let since = if is_absent { entry.ended_at } else { entry.renewed_at };
            if since.is_some_and(|since| now < since + lifetime(presence)) {
                return Ok(if is_absent { entry.answer } else { None });
            }
            if !is_absent {
                self.start_renewal(topic, now);
            }
        }

        let found = lookup.await?;
        Ok(self.record(topic, found, clock()).filter(|answer| judge(answer) == Presence::Absent))
    }

    /// Returns the answer of the topic's last successful lookup, whatever its age.
    pub fn last_answer(&self, topic: &str) -> Option<T> {
        self.0.lock().get(topic)?.answer.clone()
    }

    /// Makes the next caller repeat the lookup, but keeps the answer in case that fails.
    pub fn expire(&self, topic: &str) {
        if let Some(entry) = self.0.lock().get_mut(topic) {
            entry.ended_at = None;
            entry.renewed_at = None;
        }
    }

    /// Forgets a topic if a publish has failed because of the topic or an outage. The topic may be created again
    /// without its receivers, and a lookup that failed in the outage may succeed afterwards.
    pub fn forget_after(&self, topic: &str, error: &PublishError) {
        if matches!(error.kind(), ErrorKind::Misconfigured | ErrorKind::Unavailable | ErrorKind::Unconfirmed) {
            self.0.lock().remove(topic);
        }
    }

    fn start_renewal(&self, topic: &str, now: Instant) {
        if let Some(entry) = self.0.lock().get_mut(topic) {
            entry.renewed_at = Some(now);
        }
    }

    /// Stores the result of a lookup, and returns the answer that now stands.
    pub fn record(&self, topic: &str, found: Option<T>, now: Instant) -> Option<T> {
        let mut entries = self.0.lock();
        let answer = found.or_else(|| entries.get(topic)?.answer.clone());

        if entries.len() >= MAX_TOPICS {
            entries.clear();
        }
        entries.insert(topic.to_owned(), Entry { answer: answer.clone(), ended_at: Some(now), renewed_at: Some(now) });
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::Presence::{Absent, Hidden, Present};
    use super::*;

    /// Returns whether events are held.
    fn ask(
        receivers: &Receivers,
        now: Instant,
        lookup: impl Future<Output = Result<Option<Presence>, PublishError>>,
    ) -> Poll<bool> {
        let proof = pin!(receivers.proof_of_absence("orders", || now, |presence| *presence, lookup));
        proof.poll(&mut Context::from_waker(Waker::noop())).map(|proof| proof.unwrap().is_some())
    }

    #[test]
    fn answers_expire_and_a_failed_lookup_keeps_the_last() {
        let receivers = Receivers::default();
        let start = Instant::now();

        for (seconds, found, is_held) in [
            (0, None, false),
            (9, Some(Absent), false),
            (10, Some(Absent), true),
            (10, Some(Present), true),
            (11, None, true),
            (12, Some(Present), false),
            (71, Some(Absent), false),
            (72, None, false),
            (132, Some(Hidden), false),
            (431, Some(Absent), false),
            (432, Some(Absent), true),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(ask(&receivers, now, ready(Ok(found))), Poll::Ready(is_held), "at {seconds} s");
        }
    }

    #[test]
    fn only_one_caller_waits_to_renew_an_answer_that_lets_events_pass() {
        let now = Instant::now();
        for (found, second_caller) in [(Present, Poll::Ready(false)), (Absent, Poll::Pending)] {
            let receivers = Receivers::default();
            assert!(ask(&receivers, now, ready(Ok(Some(found)))).is_ready());
            receivers.expire("orders");

            assert_eq!(ask(&receivers, now, pending()), Poll::Pending);
            assert_eq!(ask(&receivers, now, pending()), second_caller);

            receivers.forget_after("orders", &PublishError::new(ErrorKind::Misconfigured, "no such topic"));
            assert_eq!(ask(&receivers, now, pending()), Poll::Pending);
        }
    }
}
