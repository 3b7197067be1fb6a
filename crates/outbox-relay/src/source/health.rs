//! The intake's part of the relay's readiness, problems and metrics.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use super::admission::Counts;
use super::misfits::Misfits;
use crate::problems::{Code, Component, Problem};

const STARTING: &str = "not receiving yet";

#[derive(Debug)]
pub struct IntakeHealth {
    pub(super) name: String,
    pub(super) misfits: Misfits,
    received: AtomicU64,
    duplicates: AtomicU64,
    skipped: AtomicU64,
    /// The number of times that the broker had no message.
    empty_batches: watch::Sender<u64>,
    problem: Mutex<Option<String>>,
    /// Set while another consumer has the subscription or the schema.
    conflict: Mutex<Option<String>>,
}

impl IntakeHealth {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            misfits: Misfits::default(),
            received: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            empty_batches: watch::Sender::default(),
            problem: Mutex::new(Some(STARTING.to_owned())),
            conflict: Mutex::default(),
        }
    }

    /// Returns why no events are being received.
    pub fn problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    /// Records why no events are being received, and logs the start and the end of each problem.
    pub(super) fn report(&self, problem: Option<String>) {
        let previous = std::mem::replace(&mut *lock(&self.problem), problem.clone());
        match (previous.is_some_and(|previous| previous != STARTING), problem) {
            (false, Some(error)) => tracing::warn!(consumer = self.name, error, "not receiving events; retrying"),
            (true, None) => tracing::info!(consumer = self.name, "receiving events again"),
            _ => {}
        }
    }

    /// Records and logs why this process will never take events.
    pub(super) fn refuse(&self, error: &str) {
        *lock(&self.problem) = Some(error.to_owned());
        tracing::error!(consumer = self.name, error, "not receiving or handling events");
    }

    pub(super) fn count(&self, counts: Counts) {
        self.duplicates.fetch_add(counts.duplicates, Relaxed);
        self.skipped.fetch_add(counts.skipped, Relaxed);
        self.received.fetch_add(counts.received, Relaxed);
        if counts.received == 0 {
            self.empty_batches.send_modify(|count| *count += 1);
        }
    }

    pub(crate) fn received(&self) -> u64 {
        self.received.load(Relaxed)
    }

    /// Completes once a receive call that started after this call has found no message.
    pub(crate) async fn drained(&self) {
        let mut empty_batches = self.empty_batches.subscribe();
        let before = *empty_batches.borrow();
        let _ = empty_batches.wait_for(|count| *count >= before + 2).await; // cannot fail, because `self` has the sender
    }

    pub(super) fn conflict(&self) -> Option<String> {
        lock(&self.conflict).clone()
    }

    pub(super) fn set_conflict(&self, conflict: Option<String>) {
        *lock(&self.conflict) = conflict;
    }
}

fn lock(text: &Mutex<Option<String>>) -> MutexGuard<'_, Option<String>> {
    // Each update is one assignment, so poisoning can be ignored.
    text.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Component for IntakeHealth {
    fn problems(&self) -> Vec<Problem> {
        let failing = self.problem().map(|cause| Problem::new(Code::IntakeFailing, cause));
        failing.into_iter().chain(self.misfits.problems()).collect()
    }

    fn metrics(&self) -> String {
        let mut text = String::new();
        let mut family = |name: &str, kind: &str, help: &str, value: u64| {
            let family = format!("outbox_consumer_{name}");
            let sample = format!("{family}{{route=\"{}\"}} {value}", self.name);
            let _ = writeln!(text, "# HELP {family} {help}\n# TYPE {family} {kind}\n{sample}"); // writing to a String cannot fail
        };
        family("received_total", "counter", "Messages received from the broker.", self.received.load(Relaxed));
        family("duplicates_total", "counter", "Events dropped as duplicates.", self.duplicates.load(Relaxed));
        let skipped = self.skipped.load(Relaxed);
        family("unhandled_total", "counter", "Events skipped because no handler has their type.", skipped);
        let is_receiving = self.problem().is_none();
        family("receiving", "gauge", "1 while the consumer can receive and store events.", is_receiving.into());
        text
    }
}
