//! Health checks and metrics of a running consumer.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use outbox_relay::PgRelayHealth;
use outbox_relay::problems::{Code, Component, Problem};

use crate::skipped::{SkippedType, SkippedTypes};

const STARTING: &str = "not receiving yet";

/// Counts of messages since the consumer started.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ConsumerCounters {
    /// Messages received from the broker.
    pub received: AtomicU64,
    /// Events that were dropped because they had been received before.
    pub duplicates: AtomicU64,
    /// Events that were skipped because no handler has their type.
    pub unhandled: AtomicU64,
}

/// The health and metrics of a [`Consumer`](crate::Consumer). Cheap to clone; never accesses the database or the broker.
#[derive(Debug, Clone)]
pub struct ConsumerHealth {
    relay: PgRelayHealth,
    intake: Arc<IntakeHealth>,
    skipped: SkippedTypes,
}

impl ConsumerHealth {
    pub(crate) const fn new(relay: PgRelayHealth, intake: Arc<IntakeHealth>, skipped: SkippedTypes) -> Self {
        Self { relay, intake, skipped }
    }

    /// Returns `false` if the relay that calls the handlers has failed or is stuck. Outages do not affect liveness.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.relay.is_live()
    }

    /// Returns whether [`problem`](Self::problem) is `None`.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.problem().is_none()
    }

    /// Returns why events are not being received or not being handled.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let handling = || self.relay.relay().routes().iter().find_map(|route| route.status().not_ready());
        self.intake.problem().clone().or_else(handling)
    }

    /// Returns the counts of received messages.
    #[must_use]
    pub fn counters(&self) -> &ConsumerCounters {
        &self.intake.counters
    }

    /// Returns the first 1,000 types of which this replica has skipped events.
    #[must_use]
    pub fn skipped_types(&self) -> Vec<SkippedType> {
        self.skipped.list()
    }

    /// Returns the health of the relay that calls the handlers. It counts a handled event as published.
    #[must_use]
    pub const fn relay(&self) -> &PgRelayHealth {
        &self.relay
    }

    /// Renders the relay's metrics and the consumer's own in the Prometheus text format.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.relay.metrics()
    }

    /// Records why no events are being received, and logs the start and the end of each problem.
    pub(crate) fn report(&self, problem: Option<String>) {
        let was_failing =
            std::mem::replace(&mut *self.intake.problem(), problem.clone()).is_some_and(|old| old != STARTING);
        match (was_failing, problem) {
            (false, Some(error)) => {
                tracing::warn!(consumer = self.intake.name, error, "not receiving events; retrying")
            }
            (true, None) => tracing::info!(consumer = self.intake.name, "receiving events again"),
            _ => {}
        }
    }
}

/// The intake's part of the relay's readiness, problems and metrics.
#[derive(Debug)]
pub(crate) struct IntakeHealth {
    name: String,
    counters: ConsumerCounters,
    /// Why no events are being received.
    problem: Mutex<Option<String>>,
}

impl IntakeHealth {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            counters: ConsumerCounters::default(),
            problem: Mutex::new(Some(STARTING.to_owned())),
        }
    }

    fn problem(&self) -> MutexGuard<'_, Option<String>> {
        // Each update is one assignment, so poisoning can be ignored.
        self.problem.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Component for IntakeHealth {
    fn problems(&self) -> Vec<Problem> {
        self.problem().iter().map(|cause| Problem::new(Code::IntakeFailing, cause)).collect()
    }

    fn metrics(&self) -> String {
        let ConsumerCounters { received, duplicates, unhandled } = &self.counters;
        let mut text = String::new();
        for (family, kind, help, value) in [
            ("received_total", "counter", "Messages received from the broker.", received.load(Relaxed)),
            ("duplicates_total", "counter", "Events dropped as duplicates.", duplicates.load(Relaxed)),
            (
                "unhandled_total",
                "counter",
                "Events skipped because no handler has their type.",
                unhandled.load(Relaxed),
            ),
            (
                "receiving",
                "gauge",
                "1 while the consumer can receive and store events.",
                self.problem().is_none().into(),
            ),
        ] {
            // A consumer's name needs no escaping, and writing to a String cannot fail.
            let (family, name) = (format!("outbox_consumer_{family}"), &self.name);
            let _ =
                writeln!(text, "# HELP {family} {help}\n# TYPE {family} {kind}\n{family}{{route=\"{name}\"}} {value}"); // see above
        }
        text
    }
}
