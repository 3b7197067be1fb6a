//! The duration and outcome of a Rust consumer's handlers. This is not a stable interface.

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

/// The calls of one event type's handlers.
#[derive(Debug, Default)]
pub struct Calls {
    ok: AtomicU64,
    failed: AtomicU64,
    rejected: AtomicU64,
    unavailable: AtomicU64,
    durations: Histogram,
}

impl Calls {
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
}

#[must_use]
pub fn render(consumer: &str, handlers: &[(TypeNames, Arc<Calls>)]) -> String {
    let mut text = Text::default();
    text.family(&CALLS);
    for (names, calls) in handlers {
        let Calls { ok, failed, rejected, unavailable, .. } = &**calls;
        for (outcome, count) in [("ok", ok), ("failed", failed), ("rejected", rejected), ("unavailable", unavailable)] {
            text.count(&CALLS, &[consumer, names.0, names.1, outcome], count.load(Relaxed));
        }
    }
    text.family(&DURATION);
    for (names, calls) in handlers {
        text.histogram(&DURATION, &[consumer, names.0, names.1], &calls.durations.snapshot());
    }
    text.into_string()
}
