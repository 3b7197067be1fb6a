//! Rate-limits one kind of log message and counts suppressed messages.

use std::time::Duration;

use tokio::time::Instant;

/// The rate limit period. A few lines per minute are enough to show an ongoing problem.
pub(crate) const PERIOD: Duration = Duration::from_secs(20);

/// Messages per period: enough to show which events are affected.
pub(crate) const MESSAGES_PER_PERIOD: u32 = 20;

/// A rate limiter for one kind of log message.
#[derive(Debug)]
pub(crate) struct LogLimit {
    max_messages: u32,
    period: Duration,
    /// When the current period began; `None` before the first message.
    begun: Option<Instant>,
    written: u32,
    suppressed: u64,
}

impl LogLimit {
    pub(crate) fn new(max_messages: u32) -> Self {
        Self { max_messages, period: PERIOD, begun: None, written: 0, suppressed: 0 }
    }

    pub(crate) fn once_per(period: Duration) -> Self {
        Self { period, ..Self::new(1) }
    }

    /// Returns whether a message may be logged. If not, it is counted as suppressed.
    pub(crate) fn permit(&mut self, now: Instant) -> bool {
        if self.period_has_ended(now) {
            self.begun = Some(now);
            self.written = 0;
        }

        if self.written < self.max_messages {
            self.written += 1;
            return true;
        }

        self.suppressed = self.suppressed.saturating_add(1);
        false
    }

    /// Takes the number of suppressed messages once their period has ended.
    pub(crate) fn take_suppressed(&mut self, now: Instant) -> Option<u64> {
        if self.suppressed == 0 || !self.period_has_ended(now) {
            return None;
        }
        Some(std::mem::take(&mut self.suppressed))
    }

    fn period_has_ended(&self, now: Instant) -> bool {
        self.begun.is_none_or(|begun| now - begun >= self.period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_messages_are_suppressed_and_counted() {
        let begun = Instant::now();
        let mut limit = LogLimit::new(MESSAGES_PER_PERIOD);
        let written = (0..1_000).filter(|_| limit.permit(begun)).count();
        assert_eq!(written, 20);
        assert_eq!(limit.take_suppressed(begun), None, "one count for the whole period");
        assert_eq!(limit.take_suppressed(begun + PERIOD), Some(980));
        assert_eq!(limit.take_suppressed(begun + PERIOD), None);
        assert!(limit.permit(begun + PERIOD));
    }
}
