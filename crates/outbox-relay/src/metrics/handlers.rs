//! The duration and outcome of a Rust consumer's handlers. This is not a stable interface.
//!
//! The `outbox-consumer` crate keeps one [`Calls`] for each event type, and passes them all to [`render`].
//!
//! A consumer is faster if it handles several events in one database transaction: a slice, which is one call to a batch
//! handler, or a group of several calls. A [`Fallback`] is a step back to smaller transactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::{ErrorKind, Outcome, TypeNames};

use super::families::{Family, FamilyKind};
use super::text::Text;
use crate::telemetry::histogram::Histogram;

const CALLS: Family = Family {
    name: "outbox_consumer_handler_calls_total",
    kind: FamilyKind::Counter,
    labels: &["route", "aggregate_type", "event_type", "outcome"],
    help: "Calls of an event type's handlers, by outcome.",
};

const DURATION: Family = Family {
    name: "outbox_consumer_handler_duration_seconds",
    kind: FamilyKind::Histogram,
    labels: &["route", "aggregate_type", "event_type"],
    help: "Duration of an event type's handlers with their transaction, including failed calls.",
};

const FALLBACKS: Family = Family {
    name: "outbox_consumer_handler_fallbacks_total",
    kind: FamilyKind::Counter,
    labels: &["route", "aggregate_type", "event_type", "reason"],
    help: "Times that events could not share a transaction or a slice, by reason.",
};

/// Renders the metrics of each event type's handlers. The consumer's name is the `route` label.
#[must_use]
pub fn render(consumer: &str, handlers: &[(TypeNames, Arc<Calls>)]) -> String {
    let mut text = Text::default();

    text.family(&CALLS);
    for ((aggregate_type, event_type), calls) in handlers {
        for (outcome, count) in calls.by_outcome() {
            text.value(&CALLS, &[consumer, aggregate_type, event_type, outcome], count.load(Relaxed));
        }
    }

    text.family(&DURATION);
    for ((aggregate_type, event_type), calls) in handlers {
        text.histogram(&DURATION, &[consumer, aggregate_type, event_type], &calls.durations.snapshot());
    }

    text.family(&FALLBACKS);
    for ((aggregate_type, event_type), calls) in handlers {
        for (reason, count) in Fallback::ALL.into_iter().zip(&calls.fallbacks) {
            text.value(&FALLBACKS, &[consumer, aggregate_type, event_type, reason.as_str()], count.load(Relaxed));
        }
    }

    text.into_string()
}

/// The calls of one event type's handlers.
#[derive(Debug, Default)]
pub struct Calls {
    ok: AtomicU64,
    failed: AtomicU64,
    rejected: AtomicU64,
    unavailable: AtomicU64,
    durations: Histogram,
    /// One counter for each reason, indexed by `reason as usize`.
    fallbacks: [AtomicU64; Fallback::ALL.len()],
}

impl Calls {
    /// Counts a fallback, and returns how many there have been for this reason.
    pub fn record_fallback(&self, reason: Fallback) -> u64 {
        self.fallbacks[reason as usize].fetch_add(1, Relaxed) + 1
    }

    /// Counts one call under its outcome, and records its duration.
    pub fn record(&self, outcome: &Outcome, duration: Duration) {
        let counter = match outcome {
            Ok(_) => &self.ok,
            Err(error) if error.kind() == ErrorKind::Failed => &self.failed,
            Err(error) if error.kind() == ErrorKind::Rejected => &self.rejected,
            Err(_) => &self.unavailable,
        };

        self.durations.observe(duration);
        counter.fetch_add(1, Relaxed);
    }

    /// Returns each value of the `outcome` label with its counter.
    const fn by_outcome(&self) -> [(&'static str, &AtomicU64); 4] {
        [("ok", &self.ok), ("failed", &self.failed), ("rejected", &self.rejected), ("unavailable", &self.unavailable)]
    }
}

/// Why events could not share a transaction or a slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// A slice or group has rolled back after an error.
    Error,
    /// A slice or group has rolled back after a lock wait, a deadlock or a serialization failure.
    Contention,
    /// A handler is too slow for a group.
    Slow,
    /// A wrapper (the user's middleware) cannot run around several events at once, so they are handled separately.
    Wrapper,
}

impl Fallback {
    /// All reasons, in the order of their declaration. [`render`] relies on that order to find each one's counter.
    pub const ALL: [Self; 4] = [Self::Error, Self::Contention, Self::Slow, Self::Wrapper];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Contention => "contention",
            Self::Slow => "slow",
            Self::Wrapper => "wrapper",
        }
    }
}
