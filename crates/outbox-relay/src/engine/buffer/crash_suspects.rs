//! Decides which events are crash suspects.

use std::collections::BTreeSet;
use std::time::Duration;

use outbox_core::Buckets;
use tokio::time::Instant;

use crate::engine::event::{Event, MAX_CRASHES};

/// How long a relay must have run before it publishes an event that is suspected of causing a crash. A process that
/// keeps crashing sooner has another problem, which would otherwise be blamed on that event.
const CRASH_RETEST_DELAY: Duration = Duration::from_secs(5);

/// The events that may be crashing the relay: those with a recorded crash, and those of buckets whose owners keep
/// crashing.
#[derive(Debug)]
pub(super) struct CrashSuspects {
    /// The buckets whose events must be tested.
    buckets: Buckets,
    /// The event types that need no further test in those buckets.
    exempt_types: BTreeSet<String>,
    /// When [`CRASH_RETEST_DELAY`] ends.
    retest_from: Instant,
}

impl CrashSuspects {
    pub(super) fn new(now: Instant) -> Self {
        Self { buckets: Buckets::NONE, exempt_types: BTreeSet::new(), retest_from: now + CRASH_RETEST_DELAY }
    }

    pub(super) fn contains(&self, event: &Event) -> bool {
        event.crashes > 0
            || (self.buckets.contains(event.bucket) && !self.exempt_types.contains(event.envelope.event_type.as_str()))
    }

    /// Returns when the event may be tested again, if it has a recorded crash and the relay has only just started. An
    /// event that has reached `MAX_CRASHES` need not wait, because it fails without being sent.
    pub(super) fn delayed_until(&self, event: &Event, now: Instant) -> Option<Instant> {
        let awaits_retest = (1..MAX_CRASHES).contains(&event.crashes);
        (awaits_retest && now < self.retest_from).then_some(self.retest_from)
    }

    /// Sets the buckets whose events must be tested. A new bucket ends all exemptions.
    pub(super) fn set_buckets(&mut self, buckets: Buckets) {
        let adds_bucket = !buckets.difference(self.buckets).is_empty();
        if adds_bucket {
            self.exempt_types.clear();
        }

        self.buckets = buckets;
    }

    pub(super) fn exempt(&mut self, event_type: &str) {
        self.exempt_types.insert(event_type.to_owned());
    }
}
