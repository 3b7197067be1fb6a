//! Decides whether the commit rate is low, so that a relay can afford a notification for every commit. No I/O.
//!
//! Producers notify only while a relay holds the doorbell lock, and PostgreSQL serializes the commits that notify. At a
//! low rate, a relay keeps the lock and sleeps. At a high rate, it releases the lock, and its routes poll.
//!
//! The estimate is a moving average of the time between notifications. Three other signs adjust it:
//!
//! - While the routes poll, no notifications arrive. If few of their reads find events, the rate has fallen.
//! - A failed attempt to take the lock shows that a producer was in a transaction.
//! - Contention, a commit that waits for another to notify, shows that notifications are too costly at any rate.

use std::time::Duration;

use outbox_core::Buckets;
use tokio::time::Instant;

/// The commit rate is low if the average time between commits is at least this long for each route that a commit wakes.
/// For example, commits that each wake two routes must be 8 ms apart.
///
/// A notification then costs producers little, and polling between commits would cost the database more than sleeping.
const LOW_RATE_INTERVAL: Duration = Duration::from_millis(4);

/// The cap on one measured interval between notifications. It keeps the average small during a long idle period, so
/// that a few notifications are enough to reveal a burst.
const MAX_INTERVAL: Duration = Duration::from_millis(16);

/// While the routes poll, the commit rate is estimated from their reads over this period.
pub(super) const POLLING_SAMPLE: Duration = Duration::from_millis(200);

/// While the routes poll, the rate counts as low again if the reads that find events are at least this far apart on
/// average. One read can find several commits, so this has a margin over [`LOW_RATE_INTERVAL`].
const LOW_POLLING_INTERVAL: Duration = Duration::from_millis(8);

/// One in this many notifications triggers a check for contention.
const CONTENTION_CHECK_PERIOD: u32 = 8;

/// A contention check copies the server's lock table, which can be large. One that finds nothing is therefore followed
/// by a pause of this many times its duration, up to [`MAX_CHECK_PAUSE`].
const CHECK_PAUSE_FACTOR: u32 = 500;
const MAX_CHECK_PAUSE: Duration = Duration::from_secs(10);

/// In the moving average, the previous average counts this many times as much as a newly measured interval. With a
/// lower weight, chance clusters among 100 commits a second would look like a burst.
const HISTORY_WEIGHT: u32 = 7;

/// An exponential moving average of the interval between commit notifications, measured while a relay holds the lock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NotifyRate {
    average: Duration,
    /// When the relay began waiting for the next commit notification, or `None` while it is awake.
    quiet_since: Option<Instant>,
    /// The number of notifications since the relay was last awake.
    notifications: u32,
    /// The transaction that sent the last notification.
    transaction: Option<u64>,
    /// No contention check is made before this time.
    next_check: Option<Instant>,
}

impl Default for NotifyRate {
    fn default() -> Self {
        Self { average: MAX_INTERVAL, quiet_since: None, notifications: 0, transaction: None, next_check: None }
    }
}

impl NotifyRate {
    /// Starts timing the wait for the next notification, unless already timing. Called when commits begin to notify.
    pub(crate) fn start_measuring(&mut self, now: Instant) {
        self.quiet_since.get_or_insert(now);
    }

    /// Abandons the timing of the wait for the next notification. Called when the relay wakes and stops tracking them.
    pub(crate) fn stop_measuring(&mut self) {
        self.quiet_since = None;
        self.notifications = 0;
    }

    /// Records a notification that makes `routes` routes read, and returns whether it is for a new commit. It is not,
    /// and is ignored, if the same transaction sent the previous one.
    pub(super) fn record_commit_if_new(&mut self, now: Instant, transaction: Option<u64>, routes: u32) -> bool {
        if transaction.is_some() && transaction == self.transaction {
            return false;
        }

        self.transaction = transaction;
        self.record_interval(now, routes);
        true
    }

    /// Records the notification of a commit that is known to be new. It counts as making one route read.
    pub(crate) fn record_commit(&mut self, now: Instant) {
        self.record_interval(now, 1);
    }

    /// Adds the time since the previous commit to the average, divided among the `routes` that read.
    fn record_interval(&mut self, now: Instant, routes: u32) {
        if let Some(since) = self.quiet_since {
            let interval = ((now - since) / routes.max(1)).min(MAX_INTERVAL);
            self.average = (self.average * HISTORY_WEIGHT + interval) / (HISTORY_WEIGHT + 1);
        }

        self.quiet_since = Some(now);
        self.notifications = self.notifications.wrapping_add(1);
    }

    /// Records that `reads` reads found events during one [`POLLING_SAMPLE`].
    ///
    /// Relays divide the events among themselves by bucket, and each route of this one owns `buckets` of them.
    pub(super) fn record_polling(&mut self, reads: u64, buckets: usize) {
        // The other relays' buckets are assumed to be as busy as this relay's.
        let reads_of_all_relays = reads.saturating_mul(Buckets::COUNT as u64) / buckets.max(1) as u64;
        let reads_of_all_relays = u32::try_from(reads_of_all_relays).unwrap_or(u32::MAX);

        let is_low = LOW_POLLING_INTERVAL.saturating_mul(reads_of_all_relays) <= POLLING_SAMPLE;
        if is_low {
            self.average = self.average.max(LOW_POLLING_INTERVAL);
        }
    }

    /// Records that a lock attempt failed because a producer held the doorbell lock. This suggests frequent commits, so
    /// it enters the average as an interval of zero.
    pub(crate) fn record_lock_conflict(&mut self) {
        self.average = self.average * HISTORY_WEIGHT / (HISTORY_WEIGHT + 1);
    }

    /// Whether to check for contention now.
    ///
    /// If each commit that notifies is slow, for example with a distant synchronous standby, the notifications arrive
    /// at a low rate however many producers are waiting. Only this check reveals that.
    pub(crate) fn is_contention_check_due(self, now: Instant) -> bool {
        // The 1st, 9th, 17th… notification since the relay was last awake.
        let is_sampled = self.notifications % CONTENTION_CHECK_PERIOD == 1;
        let has_pause_ended = self.next_check.is_none_or(|at| at <= now);
        self.is_low() && is_sampled && has_pause_ended
    }

    /// Records a check that ran from `started` until `finished` and found no contention, and postpones the next one.
    pub(crate) fn record_no_contention(&mut self, started: Instant, finished: Instant) {
        let pause = ((finished - started) * CHECK_PAUSE_FACTOR).min(MAX_CHECK_PAUSE);
        self.next_check = Some(finished + pause);
    }

    /// Marks the commit rate as high, regardless of the measured intervals.
    pub(crate) const fn assume_high_rate(&mut self) {
        self.average = Duration::ZERO;
    }

    pub(crate) fn is_low(self) -> bool {
        self.average >= LOW_RATE_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_estimate_adapts_within_a_few_notifications() {
        let (mut rate, mut now) = (NotifyRate::default(), Instant::now());
        rate.start_measuring(now);
        let mut until = |interval, low| {
            (1..).find(|_| {
                now += Duration::from_millis(interval);
                rate.record_commit_if_new(now, None, 1);
                rate.is_low() == low
            })
        };
        assert_eq!(until(60_000, true), Some(1));
        assert_eq!(until(2, false), Some(15));
        assert_eq!(until(20, true), Some(1));
        assert_eq!(until(3, false), Some(7));
    }

    #[test]
    fn same_notification_rate_counts_as_low_with_few_routes_and_as_high_with_many() {
        let after = |interval, routes| {
            let (mut rate, started) = (NotifyRate::default(), Instant::now());
            rate.start_measuring(started);
            for number in 1..=40 {
                rate.record_commit_if_new(started + Duration::from_millis(interval) * number, None, routes);
            }
            rate.is_low()
        };
        assert_eq!(
            [after(10, 0), after(10, 1), after(10, 2), after(10, 3), after(50, 10)],
            [true, true, true, false, true]
        );
    }

    #[test]
    fn notifications_of_one_transaction_count_once() {
        let (mut rate, now) = (NotifyRate::default(), Instant::now());
        rate.start_measuring(now);
        assert_eq!((0..64).filter(|_| rate.record_commit_if_new(now, Some(7), 1)).count(), 1);
        assert!(rate.is_low());
        assert!((8..72).all(|transaction| rate.record_commit_if_new(now, Some(transaction), 1)));
        assert!(!rate.is_low());
    }

    #[test]
    fn rate_counts_as_low_again_once_few_polls_find_events() {
        for (reads, buckets, is_low) in
            [(13, 64, true), (25, 64, true), (26, 64, false), (13, 32, false), (6, 32, true)]
        {
            let mut rate = NotifyRate::default();
            rate.assume_high_rate();
            rate.record_polling(reads, buckets);
            assert_eq!(rate.is_low(), is_low, "{reads} reads in {buckets} buckets");
        }
    }

    #[test]
    fn notification_rate_counts_as_high_after_contention_on_notify() {
        let (mut rate, started) = (NotifyRate::default(), Instant::now());
        rate.start_measuring(started);
        let notify = |rate: &mut NotifyRate, number| {
            rate.record_commit_if_new(started + Duration::from_millis(5) * number, None, 1);
            rate.is_contention_check_due(started + Duration::from_millis(5) * number)
        };
        let checked: Vec<u32> = (0..20).filter(|number| notify(&mut rate, *number)).collect();
        assert_eq!(checked, [0, 8, 16]);
        rate.record_no_contention(started, started + Duration::from_millis(1));
        assert_eq!((20..200).find(|number| notify(&mut rate, *number)), Some(104), "a check took 1 ms");
        rate.assume_high_rate();
        assert!(!rate.is_low());
        assert!(!notify(&mut rate, 105) && !rate.is_low());
    }

    #[test]
    fn notification_rate_counts_as_high_after_repeated_doorbell_lock_conflicts() {
        let mut rate = NotifyRate::default();
        let conflicts = (1..).find(|_| {
            rate.record_lock_conflict();
            !rate.is_low()
        });
        assert_eq!(conflicts, Some(11));
    }
}
