//! Decides when a relay renews its lease on a route, and until when it may rely on that lease.
//!
//! A renewal runs every 5 s for a single relay, every `max(1, n / 4)` seconds for `n` relays, and at least three times
//! per lease.
//!
//! A relay starts no new publishes once 90% of the lease has elapsed since it sent its last renewal.

use std::time::Duration;

use tokio::time::Instant;

use super::backoff::StoreBackoff;
use super::context::Context;

/// The shortest interval between renewals that report a change.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between renewals of a route's only relay.
const SOLE_RELAY_INTERVAL: Duration = Duration::from_secs(5);

/// With several relays, the interval grows by this for each, so that together they renew four times a second at most.
const INTERVAL_PER_RELAY: Duration = Duration::from_millis(250);
const MIN_SHARED_INTERVAL: Duration = Duration::from_secs(1);

/// Jitter shortens the interval of several relays by up to this fraction.
const MAX_JITTER: f64 = 0.2;

const MIN_RENEWALS_PER_LEASE: u32 = 3;

/// The timing of one lease's renewals. One is in flight at a time.
#[derive(Debug)]
pub(super) struct RenewalTimer {
    /// When the last successful renewal was sent. The lease in the database cannot have started earlier.
    renewed_at: Instant,
    due: Instant,
    is_in_flight: bool,
    /// The backoff after failed renewals. It does not hold back the other calls to the store.
    backoff: StoreBackoff,
    relays: usize,
}

impl RenewalTimer {
    /// `sent_at` is when the request that acquired the lease was sent. The first renewal is due at once.
    pub(super) fn new(sent_at: Instant, now: Instant) -> Self {
        Self { renewed_at: sent_at, due: now, is_in_flight: false, backoff: StoreBackoff::default(), relays: 1 }
    }

    /// The number of the route's relays at the last renewal.
    pub(super) fn relays(&self) -> usize {
        self.relays
    }

    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// When to stop publishing, unless a renewal succeeds first.
    pub(super) fn expires(&self, lease_duration: Duration) -> Instant {
        // The margin allows for clock drift, and for events on their way to the broker.
        let margin = lease_duration / 10;
        self.renewed_at + (lease_duration - margin)
    }

    /// Makes the next renewal due soon, because there is a change to report with it.
    pub(super) fn bring_forward(&mut self) {
        self.due = self.due.min(self.renewed_at + REPORT_INTERVAL);
    }

    /// Begins a renewal if one is due, and returns whether the caller must now send it.
    pub(super) fn try_begin(&mut self, cx: &mut Context<'_>) -> bool {
        if self.is_in_flight || cx.now < self.due {
            return false;
        }

        self.is_in_flight = true;
        self.due = cx.now + self.interval(cx);
        true
    }

    /// Records that the renewal in flight has returned, with whatever result.
    pub(super) fn end(&mut self) {
        self.is_in_flight = false;
    }

    pub(super) fn record_success(&mut self, sent_at: Instant, relays: usize) {
        self.backoff.reset();
        self.renewed_at = sent_at;
        self.relays = relays;
    }

    /// Schedules the retry of a renewal that has failed.
    pub(super) fn back_off(&mut self, cx: &mut Context<'_>) {
        // Several retries must fit before the lease expires.
        let max_delay = cx.config.lease / 10;
        let jitter = cx.rng.f64();
        self.due = cx.now + self.backoff.next_delay(cx.now, max_delay, jitter);
    }

    /// Brings the next renewal forward if the current number of relays calls for a shorter interval.
    pub(super) fn adapt_to_relays(&mut self, cx: &mut Context<'_>) {
        let interval = self.interval(cx);
        self.due = self.due.min(cx.now + interval);
    }

    fn interval(&self, cx: &mut Context<'_>) -> Duration {
        renewal_interval(self.relays, cx.config.lease, cx.rng.f64())
    }
}

/// Returns the time until the next renewal, which is also how soon a relay notices the others. `jitter` is random in
/// 0..1.
fn renewal_interval(relays: usize, lease_duration: Duration, jitter: f64) -> Duration {
    let max = lease_duration / MIN_RENEWALS_PER_LEASE;
    if relays <= 1 {
        return SOLE_RELAY_INTERVAL.min(max);
    }

    let relays = u32::try_from(relays).unwrap_or(u32::MAX);
    let interval = INTERVAL_PER_RELAY.saturating_mul(relays).max(MIN_SHARED_INTERVAL);
    interval.min(max).mul_f64((1.0 - MAX_JITTER) + MAX_JITTER * jitter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_renewal_interval_depends_on_the_lease_duration_and_the_number_of_relays() {
        for (relays, lease, jitter, millis) in [
            (1, 15, 0.3, 5_000),
            (1, 3_600, 0.3, 5_000),
            (1, 3, 0.3, 1_000),
            (2, 15, 1.0, 1_000),
            (2, 15, 0.0, 800),
            (2, 3, 1.0, 1_000),
            (10, 15, 1.0, 2_500),
            (50, 15, 1.0, 5_000),
            (50, 15, 0.0, 4_000),
        ] {
            let interval = renewal_interval(relays, Duration::from_secs(lease), jitter);
            assert_eq!(interval, Duration::from_millis(millis), "{relays} relays, {lease} s, {jitter}");
        }
    }
}
