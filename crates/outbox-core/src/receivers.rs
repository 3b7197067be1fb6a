//! Remembers which topics have a receiver, for brokers that acknowledge a message and drop it if there is none.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::PublishError;

/// How long a topic is taken to keep its receiver. Deleting a receiver discards its backlog anyway.
const PRESENT_FOR: Duration = Duration::from_secs(60);
/// How long a topic is taken to have none, so that the requests for one backlog share a lookup.
const ABSENT_FOR: Duration = Duration::from_secs(1);
/// The cache is cleared when it holds this many topics.
const MAX_TOPICS: usize = 10_000;

/// A cache of lookups, by topic.
#[derive(Debug, Default)]
pub struct Receivers(Mutex<HashMap<String, Answer>>);

#[derive(Debug, Clone, Copy)]
struct Answer {
    is_present: bool,
    expires: Instant,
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
        let previous = self.get_and_extend(topic, now);
        if let Some(answer) = previous
            && now < answer.expires
        {
            return Ok(answer.is_present);
        }

        match lookup.await {
            Ok(is_present) => {
                self.record(topic, is_present, now);
                Ok(is_present)
            }
            Err(_) if previous.is_some_and(|answer| answer.is_present) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Forgets a topic that the broker has refused. It may be created again, without its receivers.
    pub fn forget(&self, topic: &str) {
        self.0.lock().remove(topic);
    }

    /// Returns the topic's answer. If a receiver's presence has expired, extends it for other callers, so that only
    /// this one waits for a lookup.
    fn get_and_extend(&self, topic: &str, now: Instant) -> Option<Answer> {
        let mut answers = self.0.lock();
        let stored = answers.get_mut(topic)?;
        let answer = *stored;
        if answer.is_present && answer.expires <= now {
            stored.expires = now + PRESENT_FOR;
        }
        Some(answer)
    }

    fn record(&self, topic: &str, is_present: bool, now: Instant) {
        let mut answers = self.0.lock();
        if answers.len() >= MAX_TOPICS {
            answers.clear();
        }

        let lifetime = if is_present { PRESENT_FOR } else { ABSENT_FOR };
        answers.insert(topic.to_owned(), Answer { is_present, expires: now + lifetime });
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
}
