//! Decides whether a refusal concerns one aggregate, one URL or the whole endpoint. Pure.
//!
//! A 404 may mean a wrong URL or an unknown customer. It counts against an event only after the sequence *refused, another
//! aggregate accepted, refused again* on one URL, which neither the start nor the end of an outage produces.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

/// URLs and aggregates that are remembered. Forgetting one costs another pause of its URL.
const MAX_ENTRIES: usize = 10_000;

/// A URL that has accepted nothing for this long is treated as down, whichever aggregates it refuses.
const EVIDENCE_TTL: Duration = Duration::from_secs(60);

/// If this many URLs are throttled with no success in between, the endpoint is overloaded.
const MAX_THROTTLED_URLS: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// Only URLs that have refused an event.
    urls: HashMap<String, Url>,
    entries: usize,
    throttled: HashSet<String>,
}

#[derive(Debug, Default)]
struct Url {
    /// When the latest accepted request was sent.
    accepted: Option<Instant>,
    /// The last refusal of each aggregate.
    refused: HashMap<u64, Instant>,
    /// A singled-out aggregate, while no other has been refused since. It needs no new success before each attempt.
    sole: Option<u64>,
    refused_since_accepted: bool,
}

impl Scope {
    /// Whether the refusal of a request sent now would be the aggregate's fault.
    pub(crate) fn is_singled_out(&self, url: &str, aggregate: u64, now: Instant) -> bool {
        let Some(url) = self.urls.get(url) else { return false };
        url.refused.get(&aggregate).is_some_and(|refused| {
            url.accepted.is_some_and(|accepted| now - accepted < EVIDENCE_TTL)
                && (url.accepted > Some(*refused) || url.sole == Some(aggregate))
        })
    }

    pub(crate) fn accepted(&mut self, url: &str, aggregate: u64, sent: Instant) {
        self.throttled.clear();
        if let Some(url) = self.urls.get_mut(url) {
            url.accepted = url.accepted.max(Some(sent));
            url.refused_since_accepted = false;
            url.refused.remove(&aggregate);
        }
    }

    pub(crate) fn refused(&mut self, url: &str, aggregate: u64, singled_out: bool, now: Instant) {
        if self.entries >= MAX_ENTRIES {
            *self = Self::default();
        }
        let url = self.urls.entry(url.to_owned()).or_default();
        let alone = !std::mem::replace(&mut url.refused_since_accepted, true) || url.sole == Some(aggregate);
        url.sole = (singled_out && alone).then_some(aggregate);
        self.entries += usize::from(url.refused.insert(aggregate, now).is_none());
    }

    /// Records a throttled URL, and returns whether pausing it alone is enough.
    pub(crate) fn throttled(&mut self, url: &str) -> bool {
        if self.throttled.len() < MAX_THROTTLED_URLS {
            self.throttled.insert(url.to_owned());
        }
        self.throttled.len() < MAX_THROTTLED_URLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a request of that aggregate: upper case is accepted, lower case refused. `!` marks a used attempt.
    fn attempts(requests: &str) -> String {
        let (mut scope, mut now) = (Scope::default(), Instant::now());
        let step = |request: char| {
            now += Duration::from_secs(1);
            let aggregate = u64::from(request.to_ascii_lowercase());
            let singled_out = scope.is_singled_out("url", aggregate, now);
            if request.is_uppercase() {
                scope.accepted("url", aggregate, now);
                return '.';
            }
            scope.refused("url", aggregate, singled_out, now);
            if singled_out { '!' } else { '.' }
        };
        requests.chars().map(step).collect()
    }

    #[test]
    fn only_refusals_around_a_success_use_attempts() {
        assert_eq!(attempts("ABababAB"), "........", "an outage");
        assert_eq!(attempts("Baaaa"), ".....", "an outage with one pending event");
        assert_eq!(attempts("aBaaa"), "..!!!", "one refused aggregate");
        assert_eq!(attempts("aBababa"), "..!....", "an outage after a refused aggregate");
        assert_eq!(attempts("abCababab"), "...!!....", "one success during an outage");
        assert!(attempts(&format!("aB{}", "a".repeat(60))).ends_with("!."), "the last success is too old");
        assert_eq!(attempts("aBaAaa"), "..!...", "an outage after the aggregate recovered");
    }

    #[test]
    fn many_throttled_urls_slow_the_whole_endpoint() {
        let mut scope = Scope::default();
        assert!(["a", "a", "b", "c", "d"].iter().all(|url| scope.throttled(url)));
        assert!(!scope.throttled("e"));
        scope.accepted("f", 1, Instant::now());
        assert!(scope.throttled("e"));
    }
}
