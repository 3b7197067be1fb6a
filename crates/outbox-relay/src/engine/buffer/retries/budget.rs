//! Limits the rate of retries that fail.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

/// A route may have ten failing retries per second, or per `retry_initial` if that is shorter.
const RETRIES_PER_PERIOD: u32 = 10;
const MAX_PERIOD: Duration = Duration::from_secs(1);

/// How many retries may follow each other at once after a quiet time.
const BURST: u32 = 100;

/// A token bucket. Each retry takes a token, and one that succeeds returns two.
#[derive(Debug)]
pub(super) struct Budget {
    time_per_token: Duration,
    full_at: Instant,
    /// If the process serves many outboxes, those that retry divide the rate. Each holds a reference meanwhile.
    retrying_outboxes: Weak<()>,
    share: Option<Arc<()>>,
}

impl Budget {
    pub(super) fn new(retry_initial: Duration, now: Instant) -> Self {
        Self {
            time_per_token: retry_initial.min(MAX_PERIOD) / RETRIES_PER_PERIOD,
            full_at: now,
            retrying_outboxes: Weak::new(),
            share: None,
        }
    }

    pub(super) fn share_with(&mut self, retrying_outboxes: &Arc<()>) {
        self.retrying_outboxes = Arc::downgrade(retrying_outboxes);
    }

    pub(super) fn leave_share(&mut self) {
        self.share = None;
    }

    /// How long this outbox takes to earn a token.
    fn cost(&self) -> Duration {
        // One reference is the route's own.
        let outboxes = self.retrying_outboxes.strong_count().saturating_sub(1).max(1);
        self.time_per_token.saturating_mul(u32::try_from(outboxes).unwrap_or(u32::MAX))
    }

    /// When the next token is available, which is `now` if there is one.
    pub(super) fn available_at(&self, now: Instant) -> Instant {
        let until_full = self.full_at.saturating_duration_since(now);
        now + until_full.saturating_sub(self.time_per_token * (BURST - 1))
    }

    pub(super) fn take(&mut self, now: Instant) {
        self.share = self.retrying_outboxes.upgrade();
        self.full_at = self.full_at.max(now) + self.cost();
    }

    pub(super) fn record_success(&mut self) {
        self.full_at = self.full_at.checked_sub(2 * self.cost()).unwrap_or(self.full_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outboxes_that_retry_divide_one_rate() {
        for outboxes in [1, 20] {
            let (route, started) = (Arc::new(()), Instant::now());
            let mut budgets: Vec<_> = (0..outboxes).map(|_| Budget::new(MAX_PERIOD, started)).collect();
            budgets.iter_mut().for_each(|budget| budget.share_with(&route));

            let mut retries = 0;
            for now in (0..10_000).map(|step| started + step * Duration::from_millis(10)) {
                for budget in budgets.iter_mut().filter(|budget| budget.available_at(now) <= now) {
                    budget.take(now);
                    retries += 1;
                }
            }
            assert!((1_000..1_150).contains(&retries), "{retries} retries of {outboxes} outboxes in 100 s");
        }
    }
}
