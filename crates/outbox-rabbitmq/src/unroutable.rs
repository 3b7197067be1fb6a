//! The policy for events that match no queue, and the log of those that it drops.

use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

/// The minimum time between log lines, because every event of a busy route may be dropped.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How to handle an event that RabbitMQ returns because no queue is bound to its routing key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OnUnroutable {
    /// Pause the routing key until a queue is bound. The aggregate's later events wait.
    #[default]
    Pause,
    /// Dead-letter the event and continue with its aggregate, unless the route's `on_dead` is explicitly `block`.
    DeadLetter,
    /// Report the event as [dropped](outbox_core::Receipt::dropped). A binding that is missing by mistake loses events.
    Drop,
}

/// Limits how often dropped events are logged.
#[derive(Debug, Default)]
pub(crate) struct DropLog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    unlogged: u64,
    logged_at: Option<Instant>,
}

impl DropLog {
    /// Counts a dropped event. If a log line is due, returns the number dropped since the previous one.
    pub(crate) fn record(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        state.unlogged += 1;

        if state.logged_at.is_some_and(|at| now < at + LOG_INTERVAL) {
            return None;
        }

        state.logged_at = Some(now);
        Some(std::mem::take(&mut state.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_are_logged_at_once_and_then_every_minute() {
        let (log, start) = (DropLog::default(), Instant::now());
        let lines = [0, 1, 59, 60, 61].map(|seconds| log.record(start + Duration::from_secs(seconds)));
        assert_eq!(lines, [Some(1), None, None, Some(3), None]);
    }
}
