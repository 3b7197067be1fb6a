//! Logs an outage of a route's database or destination as its first error, periodic counts and a recovery message.
//!
//! An outage lasts from the first failed call until the next successful one. A dependency that alternates between the
//! two would cause a flood of short outages, so their messages are rate-limited too.

use tokio::time::Instant;

use super::log_limit::{LogLimit, PERIOD};

/// How many outages per [`PERIOD`] are logged as soon as they begin. Any further outage is logged only if it lasts a
/// whole period.
const MAX_LOGGED_OUTAGES: u32 = 2;

/// Logs the outages of one dependency.
#[derive(Debug)]
pub(crate) struct OutageLog {
    /// The dependency, such as "the database".
    what: &'static str,
    route: String,
    /// The outage in progress, if any.
    outage: Option<Outage>,
    /// Limits the messages about new outages, and counts the outages that it has kept out of the log.
    limit: LogLimit,
}

impl OutageLog {
    pub(crate) fn new(what: &'static str, route: &str) -> Self {
        Self { what, route: route.to_owned(), outage: None, limit: LogLimit::new(MAX_LOGGED_OUTAGES) }
    }

    /// Records an error. Returns whether a message was logged.
    pub(crate) fn record_failure(&mut self, now: Instant, kind: &str, error: &str) -> bool {
        let Some(outage) = &mut self.outage else {
            return self.begin_outage(now, kind, error);
        };

        outage.errors += 1;
        if now - outage.reported < PERIOD {
            return false;
        }

        outage.reported = now;
        outage.logged = true;
        tracing::warn!(
            route = self.route,
            kind,
            error,
            errors = outage.errors,
            seconds = (now - outage.since).as_secs(),
            "{} is still unavailable or rejecting requests",
            self.what
        );
        true
    }

    /// Records the first error of an outage. Returns whether it was logged.
    fn begin_outage(&mut self, now: Instant, kind: &str, error: &str) -> bool {
        let logged = self.limit.permit(now);
        if logged {
            tracing::warn!(
                route = self.route,
                kind,
                error,
                "{} is unavailable or rejecting requests; events remain in the outbox",
                self.what
            );
        }

        self.outage = Some(Outage { since: now, reported: now, errors: 1, logged });
        logged
    }

    /// Records a success. Returns whether a recovery message was logged.
    pub(crate) fn record_success(&mut self, now: Instant) -> bool {
        let Some(outage) = self.outage.take() else { return false };
        if !outage.logged {
            return false;
        }

        let errors = outage.errors;
        let seconds = (now - outage.since).as_secs_f64();
        let untold_outages = self.limit.take_suppressed(now);
        tracing::info!(route = self.route, errors, seconds, untold_outages, "{} has recovered", self.what);
        true
    }
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    /// When the outage began, or else when it was last logged as ongoing.
    reported: Instant,
    errors: u64,
    /// The outage was logged, so its recovery is logged too.
    logged: bool,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ongoing_outage_is_logged_three_times_per_minute() {
        let begun = Instant::now();
        let mut log = OutageLog::new("the destination", "orders");
        let times = (0..600_u32).map(|n| begun + n * Duration::from_millis(100));
        let lines = times.filter(|now| log.record_failure(*now, "unavailable", "no")).count();
        assert_eq!(lines, 3);
        assert!(log.record_success(begun + Duration::from_secs(60)));
        assert!(!log.record_success(begun + Duration::from_secs(60)));
    }

    #[test]
    fn log_messages_about_rapidly_recurring_outages_are_rate_limited() {
        let begun = Instant::now();
        let mut log = OutageLog::new("the destination", "orders");
        let mut lines = 0;
        for n in 0..600 {
            let now = begun + n * Duration::from_millis(100);
            lines += usize::from(log.record_failure(now, "throttled", "full"));
            lines += usize::from(log.record_success(now));
        }
        assert_eq!(lines, 12, "two outages and two recoveries in each of three periods");
    }
}
