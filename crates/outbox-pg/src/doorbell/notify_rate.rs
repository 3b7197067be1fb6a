//! How often commits ring. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// Commits that are this far apart on average may each ring, for each route that then reads: a notification costs a producer
/// little beside that, and to poll between them costs the database more than to sleep.
const LOW_RATE_INTERVAL: Duration = Duration::from_millis(4);

/// A longer time counts as this long, so that after a quiet night a few rings tell that it is over.
const MAX_INTERVAL: Duration = Duration::from_millis(16);

/// With every so many rings it is asked whether commits wait for each other: some 30 times a second at most.
const CONTENTION_CHECK_PERIOD: u32 = 8;

/// The weight of what was known before beside that of one more time.
const HISTORY_WEIGHT: u32 = 3;

/// The average time without a ring while a relay would hear one, the last times counting most.
#[derive(Debug, Clone, Copy)]
pub(super) struct NotifyRate {
    average: Duration,
    /// Since when nothing has rung. `None` while no ring would be heard.
    quiet_since: Option<Instant>,
    /// Rings since the last rest.
    notifications: u32,
}

impl Default for NotifyRate {
    fn default() -> Self {
        Self { average: MAX_INTERVAL, quiet_since: None, notifications: 0 }
    }
}

impl NotifyRate {
    /// From now on a commit rings, if it did not before.
    pub(super) fn start_measuring(&mut self, now: Instant) {
        self.quiet_since.get_or_insert(now);
    }

    /// Commits don't ring any more.
    pub(super) fn stop_measuring(&mut self) {
        (self.quiet_since, self.notifications) = (None, 0);
    }

    /// A commit has rung, and so many routes read for it.
    pub(super) fn record_notification(&mut self, now: Instant, routes: u32) {
        if let Some(since) = self.quiet_since.replace(now) {
            let quiet = ((now - since) / routes.max(1)).min(MAX_INTERVAL);
            self.average = (self.average * HISTORY_WEIGHT + quiet) / (HISTORY_WEIGHT + 1);
        }
        self.notifications = self.notifications.wrapping_add(1);
    }

    /// The key can't be had, for a producer is at work: as if one had rung just after the last.
    pub(super) fn record_lock_conflict(&mut self) {
        self.average = self.average * HISTORY_WEIGHT / (HISTORY_WEIGHT + 1);
    }

    /// Whether this ring is one to ask at whether commits wait for each other. Those that notify take effect one after another
    /// on the whole server: where a commit takes long, as with a distant standby, they ring no faster however many there are.
    pub(super) fn is_contention_check_due(self) -> bool {
        self.is_low() && self.notifications % CONTENTION_CHECK_PERIOD == 1
    }

    /// Commits come often, whatever the rings say.
    pub(super) const fn record_contention(&mut self) {
        self.average = Duration::ZERO;
    }

    pub(super) fn is_low(self) -> bool {
        self.average >= LOW_RATE_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_rings_tell_a_busy_time_and_a_few_its_end() {
        let (mut rate, mut now) = (NotifyRate::default(), Instant::now());
        rate.start_measuring(now);
        let mut until = |gap, low| {
            (1..).find(|_| {
                now += Duration::from_millis(gap);
                rate.record_notification(now, 1);
                rate.is_low() == low
            })
        };
        assert_eq!(until(60_000, true), Some(1));
        assert_eq!(until(2, false), Some(7));
        assert_eq!(until(20, true), Some(1));
        assert_eq!(until(3, false), Some(5));
    }

    #[test]
    fn what_many_routes_read_for_is_rare_when_it_is_rarer() {
        let after = |gap, routes| {
            let (mut rate, started) = (NotifyRate::default(), Instant::now());
            rate.start_measuring(started);
            (1..=20).for_each(|number| rate.record_notification(started + Duration::from_millis(gap) * number, routes));
            rate.is_low()
        };
        assert_eq!(
            [after(10, 0), after(10, 1), after(10, 2), after(10, 3), after(50, 10)],
            [true, true, true, false, true]
        );
    }

    #[test]
    fn commits_that_wait_for_each_other_are_not_rare() {
        let (mut rate, started) = (NotifyRate::default(), Instant::now());
        rate.start_measuring(started);
        let notify = |rate: &mut NotifyRate, number| {
            rate.record_notification(started + Duration::from_millis(5) * number, 1);
            rate.is_contention_check_due()
        };
        let checked: Vec<u32> = (0..20).filter(|number| notify(&mut rate, *number)).collect();
        assert_eq!(checked, [0, 8, 16]);
        rate.record_contention();
        assert!(!rate.is_low());
        assert!(!notify(&mut rate, 20) && !rate.is_low());
    }

    #[test]
    fn who_never_gets_to_sleep_learns_that_it_is_busy() {
        let mut rate = NotifyRate::default();
        let tries = (1..).find(|_| {
            rate.record_lock_conflict();
            !rate.is_low()
        });
        assert_eq!(tries, Some(5));
    }
}
