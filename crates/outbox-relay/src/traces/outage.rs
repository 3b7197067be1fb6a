//! When the log tells of a collector: once that it fails, once that it works again. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::telemetry::LogLimit;

/// So much time lies between two troubles that are told: spans are no reason to read a log.
const QUIET: Duration = Duration::from_secs(600);

/// What the log has said.
#[derive(Debug, Default)]
pub(super) struct Outage {
    limit: Option<LogLimit>,
    is_failing: bool,
    is_told: bool,
}

impl Outage {
    /// Whether to say that spans are being lost.
    pub(super) fn fails(&mut self, now: Instant) -> bool {
        if std::mem::replace(&mut self.is_failing, true) {
            return false;
        }
        self.is_told = self.may_tell(now);
        self.is_told
    }

    /// Whether one more trouble may be told.
    pub(super) fn may_tell(&mut self, now: Instant) -> bool {
        self.limit.get_or_insert_with(|| LogLimit::once_per(QUIET)).permit(now)
    }

    /// Whether to say that this is over.
    pub(super) fn works(&mut self) -> bool {
        std::mem::take(&mut self.is_failing) && self.is_told
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_two_lines_and_a_flapping_collector_no_more() {
        let begun = Instant::now();
        let mut outage = Outage::default();
        assert!(!outage.works());
        let fails = (0..100).filter(|n| outage.fails(begun + Duration::from_secs(*n))).count();
        assert_eq!((fails, outage.works(), outage.works()), (1, true, false));
        let mut lines = 0;
        for second in 100..700 {
            lines += usize::from(outage.fails(begun + Duration::from_secs(second)));
            lines += usize::from(outage.works());
        }
        assert_eq!(lines, 2, "one more outage, after ten minutes");
    }
}
