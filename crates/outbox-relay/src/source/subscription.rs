//! The state of receiving from one subscription.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use super::admission::Counts;
use super::misfits::Misfits;

#[derive(Debug)]
enum State {
    Starting,
    Receiving,
    Failing(String),
}

#[derive(Debug)]
pub(super) struct Subscription {
    consumer: String,
    /// `None` if the subscriber does not identify it.
    pub(super) name: Option<String>,
    pub(super) misfits: Misfits,
    pub(super) received: AtomicU64,
    pub(super) duplicates: AtomicU64,
    pub(super) skipped: AtomicU64,
    /// The number of times that the broker had no message.
    empty_batches: watch::Sender<u64>,
    state: Mutex<State>,
    /// Set while another consumer has the subscription or the schema.
    conflict: Mutex<Option<String>>,
}

impl Subscription {
    pub(super) fn new(consumer: &str, name: Option<String>) -> Self {
        Self {
            consumer: consumer.to_owned(),
            name,
            misfits: Misfits::default(),
            received: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            empty_batches: watch::Sender::default(),
            state: Mutex::new(State::Starting),
            conflict: Mutex::default(),
        }
    }

    /// Returns why no events are being received.
    pub(super) fn problem(&self) -> Option<String> {
        match &*lock(&self.state) {
            State::Starting => Some("not receiving yet".to_owned()),
            State::Receiving => None,
            State::Failing(problem) => Some(problem.clone()),
        }
    }

    pub(super) fn is_starting(&self) -> bool {
        matches!(*lock(&self.state), State::Starting)
    }

    /// Records why no events are being received, and logs the start and the end of each problem.
    pub(super) fn report(&self, problem: Option<String>) {
        let previous =
            std::mem::replace(&mut *lock(&self.state), problem.clone().map_or(State::Receiving, State::Failing));
        let Self { consumer, name: source, .. } = self;
        match (matches!(previous, State::Failing(_)), problem) {
            (false, Some(error)) => tracing::warn!(consumer, source, error, "not receiving events; retrying"),
            (true, None) => tracing::info!(consumer, source, "receiving events again"),
            _ => {}
        }
    }

    /// Records and logs why this process will never take events.
    pub(super) fn refuse(&self, error: &str) {
        *lock(&self.state) = State::Failing(error.to_owned());
        tracing::error!(consumer = self.consumer, source = self.name, error, "not receiving or handling events");
    }

    pub(super) fn count(&self, counts: Counts) {
        self.duplicates.fetch_add(counts.duplicates, Relaxed);
        self.skipped.fetch_add(counts.skipped, Relaxed);
        self.received.fetch_add(counts.received, Relaxed);
        if counts.received == 0 {
            self.empty_batches.send_modify(|count| *count += 1);
        }
    }

    /// Completes once a receive call that started after this call has found no message.
    pub(super) async fn drained(&self) {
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

fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each update is one assignment, so poisoning can be ignored.
    value.lock().unwrap_or_else(PoisonError::into_inner)
}
