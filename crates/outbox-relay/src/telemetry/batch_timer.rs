//! Measures the time from a read until the last of its events is deleted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

use super::health::LiveCounters;

/// Times the events of one read until each has been deleted, delayed for a retry or dropped from memory.
///
/// The events share the timer, which records the duration when the last of them drops it.
#[derive(Debug)]
pub(crate) struct BatchTimer {
    counters: Arc<LiveCounters>,
    begun: Instant,
    /// Microseconds from `begun` to the last settle, plus 1. Zero means that no event was settled.
    last_settle: AtomicU64,
}

impl BatchTimer {
    pub(crate) fn begin(counters: &Arc<LiveCounters>, now: Instant) -> Arc<Self> {
        Arc::new(Self { counters: Arc::clone(counters), begun: now, last_settle: AtomicU64::new(0) })
    }

    /// Records that one of the events was settled.
    pub(crate) fn record_settle(timer: Option<&Arc<Self>>, now: Instant) {
        if let Some(timer) = timer {
            let micros = u64::try_from(now.saturating_duration_since(timer.begun).as_micros()).unwrap_or(u64::MAX);
            timer.last_settle.fetch_max(micros.saturating_add(1), Relaxed);
        }
    }
}

impl Drop for BatchTimer {
    fn drop(&mut self) {
        if let Some(micros) = self.last_settle.load(Relaxed).checked_sub(1) {
            self.counters.recorded.batches.observe(Duration::from_micros(micros));
        }
    }
}
