//! Decides when this process claims an outbox from a busier one. It does no I/O.
//!
//! The owner decides whether the outbox moves, with current loads: see `outbox_pg::unstable::Candidate`. The loads here
//! are a few seconds old, so they only limit how often the owner is asked.

use std::time::Duration;

use tokio::time::Instant;

/// How long a process must run before its first claim. A process that crashes at every start then takes no outbox from
/// the others.
const WARM_UP: Duration = Duration::from_secs(5);

/// How long a process waits after it could not deliver, or after a claim that got no answer.
const PAUSE: Duration = Duration::from_secs(60);

/// Limits how soon and how many outboxes this process claims.
#[derive(Debug)]
pub(super) struct ClaimLimiter {
    not_before: Instant,
}

impl ClaimLimiter {
    pub(super) fn new(now: Instant) -> Self {
        Self { not_before: now + WARM_UP }
    }

    /// Stops claiming for [`PAUSE`].
    pub(super) fn pause(&mut self, now: Instant) {
        self.not_before = now + PAUSE;
    }

    /// Whether to claim an outbox now. `owner_load` counts the owner's other busy outboxes, `own_load` the busy
    /// outboxes of this process, and `pending_claims` its claims that have no answer yet.
    pub(super) fn should_claim(&self, owner_load: u32, own_load: u32, pending_claims: u32, now: Instant) -> bool {
        if now < self.not_before {
            return false;
        }

        // A difference within an eighth is tolerated, because outboxes become busy and quiet all the time.
        let difference = owner_load.saturating_sub(own_load);
        if difference <= owner_load / 8 {
            return false;
        }

        // Only a third of the difference is claimed at once, because other processes may be claiming too.
        pending_claims < difference.div_ceil(3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_claims_a_third_of_a_difference_that_matters() {
        let start = Instant::now();
        let claims = ClaimLimiter::new(start);
        for (owner_load, own_load, expected) in [(12, 0, 4), (2, 0, 1), (1, 0, 0), (5, 4, 0), (6, 4, 1), (100, 90, 0)] {
            let should_claim = |pending: &u32| claims.should_claim(owner_load - 1, own_load, *pending, start + WARM_UP);
            assert_eq!((0..).take_while(should_claim).count(), expected, "{owner_load} against {own_load}");
        }
    }

    #[test]
    fn new_or_failing_process_claims_nothing() {
        let start = Instant::now();
        let mut claims = ClaimLimiter::new(start);
        assert!(!claims.should_claim(11, 0, 0, start));
        claims.pause(start + WARM_UP);
        assert!(
            !claims.should_claim(11, 0, 0, start + PAUSE) && claims.should_claim(11, 0, 0, start + WARM_UP + PAUSE)
        );
    }
}
