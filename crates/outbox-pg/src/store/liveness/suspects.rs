//! Decides when a missing liveness lock counts as a crash. Does no I/O.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::census::LeaseVersion;

/// The grace period in which a relay whose liveness lock is missing can take it again or renew its lease, before it
/// counts as crashed.
const GRACE: Duration = Duration::from_millis(1_500);

/// After this relay has reconnected, it treats no other relay as crashed for this long, because the same outage may
/// have hit them. This exceeds the maximum backoff with which they retake their locks.
const AFTER_RECONNECT: Duration = Duration::from_secs(15);

/// Maps the lease of each relay whose lock is missing to the time when that was first observed.
#[derive(Debug, Default)]
pub(super) struct Suspects(HashMap<LeaseVersion, Instant>);

impl Suspects {
    /// Records whose locks a query has found `missing`. Returns the leases of the relays that count as crashed: those
    /// whose locks have been missing in every query for [`GRACE`].
    pub(super) fn observe(&mut self, mut missing: Vec<LeaseVersion>, times: CheckTimes) -> Vec<LeaseVersion> {
        let CheckTimes { sent, received, reconnected_at } = times;

        if reconnected_at.is_some_and(|reconnected_at| sent < reconnected_at + AFTER_RECONNECT) {
            missing.clear();
        }
        self.0.retain(|relay, _| missing.contains(relay));

        // The grace period runs from the end of the first query to the start of this one, so query time does not count.
        let mut crashed = Vec::new();
        for relay in missing {
            let missing_since = *self.0.entry(relay.clone()).or_insert(received);
            if sent >= missing_since + GRACE {
                crashed.push(relay);
            }
        }
        crashed
    }
}

/// When a query for the locks ran.
#[derive(Clone, Copy)]
pub(super) struct CheckTimes {
    pub(super) sent: Instant,
    pub(super) received: Instant,
    /// When this relay last regained its own lock, if it has ever lost it.
    pub(super) reconnected_at: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step gives the time in milliseconds, the relays without a lock and those to evict. A query takes 100 ms.
    fn check(reconnected: bool, steps: &[(u64, &str, &str)]) {
        let (mut suspects, start) = (Suspects::default(), Instant::now());
        for &(time, missing, expected) in steps {
            let [sent, received] = [time, time + 100].map(|time| start + Duration::from_millis(time));
            let missing = missing.chars().map(String::from).collect();
            let times = CheckTimes { sent, received, reconnected_at: reconnected.then_some(start) };
            let evicted = suspects.observe(missing, times);
            assert_eq!(evicted.concat(), expected, "at {time} ms");
        }
    }

    #[test]
    fn grace_period_before_evicting_a_relay_excludes_query_time() {
        check(false, &[(0, "a", ""), (1_599, "ab", ""), (1_600, "ab", "a")]);
    }

    #[test]
    fn eviction_grace_period_restarts_when_a_relay_regains_its_liveness_lock() {
        check(false, &[(0, "a", ""), (1_000, "", ""), (2_000, "a", ""), (4_000, "a", "a")]);
    }

    #[test]
    fn reconnected_relay_waits_before_treating_other_relays_as_crashed() {
        check(true, &[(0, "a", ""), (14_000, "a", ""), (16_000, "a", ""), (18_000, "a", "a")]);
    }
}
