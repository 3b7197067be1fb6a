//! The state shared by all relays and transactions of one memory store.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::Instant;

use super::lock;
use super::tables::Tables;

#[derive(Debug)]
pub(super) struct Database {
    tables: Mutex<Tables>,
    /// How far the database clock is ahead of Tokio's.
    clock_offset: Mutex<Duration>,
    /// The creation time on both clocks, used to convert an `Instant` to a `SystemTime`.
    created: (Instant, SystemTime),
    changed: watch::Sender<()>,
}

impl Database {
    pub(super) fn new() -> Self {
        Self {
            tables: Mutex::new(Tables::default()),
            clock_offset: Mutex::new(Duration::ZERO),
            created: (Instant::now(), SystemTime::now()),
            changed: watch::Sender::new(()),
        }
    }

    fn now(&self) -> Instant {
        Instant::now() + *lock(&self.clock_offset)
    }

    pub(super) fn system_time(&self) -> SystemTime {
        self.system_time_at(self.now())
    }

    pub(super) fn system_time_at(&self, now: Instant) -> SystemTime {
        let (instant, time) = self.created;
        time + now.saturating_duration_since(instant)
    }

    pub(super) fn skip_time(&self, by: Duration) {
        *lock(&self.clock_offset) += by;
        self.notify();
    }

    /// Runs a statement atomically and notifies subscribers.
    pub(super) fn statement<T>(&self, work: impl FnOnce(&mut Tables, Instant) -> T) -> T {
        let now = self.now();
        let result = work(&mut lock(&self.tables), now);
        self.notify();
        result
    }

    /// Reads the tables without notifying subscribers.
    pub(super) fn query<T>(&self, work: impl FnOnce(&Tables, Instant) -> T) -> T {
        let now = self.now();
        let tables = lock(&self.tables);
        work(&tables, now)
    }

    /// Returns a receiver that is woken by every call, statement and clock adjustment.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(super) fn notify(&self) {
        self.changed.send_replace(());
    }
}
