//! Decides when to log a collector outage: once when it starts and once on recovery. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::telemetry::LogLimit;

/// Minimum interval between warnings. It is long because lost spans do not affect delivery.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Tracks the current outage and whether it was logged.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// The rate limit for warnings. It is created on first use.
    limit: Option<LogLimit>,
    /// Whether the latest export failed.
    is_failing: bool,
    /// Whether the start of the latest outage was logged. If not, its end is not logged either.
    is_logged: bool,
}

impl Outage {
    /// Returns whether to log that an outage has started.
    pub(super) fn record_failure(&mut self, now: Instant) -> bool {
        if self.is_failing {
            return false;
        }

        self.is_failing = true;
        self.is_logged = self.take_warning_permit(now);
        self.is_logged
    }

    /// Returns whether the rate limit allows a warning now. If so, that warning counts against the limit.
    pub(super) fn take_warning_permit(&mut self, now: Instant) -> bool {
        self.limit.get_or_insert_with(|| LogLimit::once_per(WARNING_INTERVAL)).permit(now)
    }

    /// Returns whether to log that an outage has ended.
    pub(super) fn record_success(&mut self) -> bool {
        let ends_logged_outage = self.is_failing && self.is_logged;
        self.is_failing = false;
        ends_logged_outage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collector_outage_is_logged_once_and_warnings_about_recurring_outages_are_rate_limited() {
        let begun = Instant::now();
        let mut outage = Outage::default();
        assert!(!outage.record_success());
        let warnings = (0..100).filter(|n| outage.record_failure(begun + Duration::from_secs(*n))).count();
        assert_eq!((warnings, outage.record_success(), outage.record_success()), (1, true, false));
        let mut lines = 0;
        for second in 100..700 {
            lines += usize::from(outage.record_failure(begun + Duration::from_secs(second)));
            lines += usize::from(outage.record_success());
        }
        assert_eq!(lines, 2, "one more outage, after ten minutes");
    }
}
