//! Counters and problems of one capture task. The task writes them, and metrics and readiness probes read them.
//!
//! Three kinds of problem keep capture from copying events. From the most to the least severe:
//! - A halt needs an operator, for example to fix the configuration.
//! - An outage is a failed connection. The task reconnects by itself.
//! - A stall means that capture is connected, but its stored position does not advance.
//!
//! Capture continues despite a failure of source clean-up.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::error::CaptureError;
use super::position::Position;
use super::progress::{Progress, WalEnd};
use super::state::Observed;

/// How overdue the next advance of the stored position must be before capture counts as stalled.
const STALL_MARGIN: Duration = Duration::from_secs(60);

/// A live view of a [`Capture`](super::Capture), for metrics and readiness. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct CaptureHealth(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    events: u64,
    malformed_events: u64,
    deleted_rows: u64,
    cleanup_problem: Option<CaptureError>,
    /// The reason why capture needs an operator.
    halt_reason: Option<CaptureError>,
    /// The position at which an error last halted the stream. A new stream can start there and then fail in the same
    /// way, so only streaming at another position ends the halt.
    halt_position: Option<Position>,
    /// The error that interrupted capture. It is cleared once this relay or another one is streaming.
    outage: Option<CaptureError>,
    /// The reason why capture is connected but its position does not advance.
    stall: Option<CaptureError>,
    /// Measures how long the stored position has stood still.
    progress: Progress,
}

impl CaptureHealth {
    /// Returns the number of events that this task has copied, including [malformed ones](Self::defects).
    #[must_use]
    pub fn events(&self) -> u64 {
        self.0.lock().events
    }

    /// Returns the number of malformed rows and messages that this task has copied as unpublishable events.
    #[must_use]
    pub fn defects(&self) -> u64 {
        self.0.lock().malformed_events
    }

    /// Returns the number of source rows that this task has deleted after their retention.
    #[must_use]
    pub fn deleted_rows(&self) -> u64 {
        self.0.lock().deleted_rows
    }

    /// Returns the reason why source clean-up is failing. Capture continues meanwhile, so this is not a
    /// [`problem`](Self::problem).
    #[must_use]
    pub fn cleanup_problem(&self) -> Option<CaptureError> {
        self.0.lock().cleanup_problem.clone()
    }

    /// Returns the reason why capture needs an operator, or `None` while it is streaming, reconnecting or waiting for
    /// another relay to release the slot.
    #[must_use]
    pub fn halted(&self) -> Option<CaptureError> {
        self.0.lock().halt_reason.clone()
    }

    /// The reason why capture is not copying events: it is halted, starting, reconnecting or stalled.
    #[must_use]
    pub fn problem(&self) -> Option<CaptureError> {
        let inner = self.0.lock();
        inner.halt_reason.as_ref().or(inner.outage.as_ref()).or(inner.stall.as_ref()).cloned()
    }

    /// Returns the health of a task that has not connected yet.
    pub(super) fn starting() -> Self {
        let outage = Some(CaptureError::unavailable("capture has not connected yet"));
        Self(Arc::new(Mutex::new(Inner { outage, ..Inner::default() })))
    }

    /// Records that capture has lost its connection.
    pub(super) fn record_outage(&self, error: &CaptureError) {
        let mut inner = self.0.lock();
        inner.outage = Some(error.clone());
        inner.progress.reset_stall_timer();
    }

    /// Records the current capture position, and logs a warning if it has stalled. Called while this relay or another
    /// one holds the slot. `idle_interval` is how often the position is stored while no events arrive.
    pub(super) fn record_progress(&self, observed: &Observed, idle_interval: Duration) {
        let mut inner = self.0.lock();
        let wal_end = WalEnd { lsn: observed.flush_lsn, server_time: &observed.server_time };
        let unchanged_for = inner.progress.record(observed.stored.position, wal_end, Instant::now());

        let stall = stall_reason(observed, unchanged_for, idle_interval).map(CaptureError::unavailable);
        let previous = std::mem::replace(&mut inner.stall, stall.clone());
        drop(inner);

        if stall != previous
            && let Some(error) = stall
        {
            tracing::warn!(%error, "capture stalled");
        }
    }

    /// Returns a time before which all committed events have been copied, if this task has observed one. It is text as
    /// the server formatted it, and is only shown to operators.
    pub(super) fn complete_until(&self) -> Option<String> {
        self.0.lock().progress.complete_until().map(str::to_owned)
    }

    /// Records that `events` were copied, of which `malformed_events` cannot be published.
    pub(super) fn record_copied(&self, events: usize, malformed_events: usize) {
        let mut inner = self.0.lock();
        inner.events += events as u64;
        inner.malformed_events += malformed_events as u64;
    }

    pub(super) fn add_deleted_rows(&self, rows: u64) {
        self.0.lock().deleted_rows += rows;
    }

    /// Records whether source clean-up is failing, and logs each change.
    pub(super) fn set_cleanup_problem(&self, problem: Option<&CaptureError>) {
        let previous = std::mem::replace(&mut self.0.lock().cleanup_problem, problem.cloned());
        if previous.as_ref() == problem {
            return;
        }

        match problem {
            Some(error) => tracing::warn!(%error, "source clean-up failed; capture continues"),
            None => tracing::info!("source clean-up resumed"),
        }
    }

    /// Records that capture needs an operator, and logs the reason if it is new.
    pub(super) fn record_halt(&self, error: &CaptureError) {
        let mut inner = self.0.lock();
        inner.progress.reset_stall_timer();
        let previous = inner.halt_reason.replace(error.clone());
        drop(inner);

        if previous.as_ref() != Some(error) {
            tracing::error!(%error, "capture halted");
        }
    }

    /// Records the position at which an error halted the stream, so that reconnecting there does not clear the halt.
    pub(super) fn record_halt_position(&self, position: Position) {
        self.0.lock().halt_position = Some(position);
    }

    /// Records that this relay or another one is streaming from `position`. That ends an outage. It also ends a halt,
    /// unless capture is still at the position where it halted.
    pub(super) fn record_any_relay_streaming_at(&self, position: Position) -> StreamStatus {
        let mut inner = self.0.lock();
        inner.outage = None;
        if inner.halt_position == Some(position) {
            return if inner.halt_reason.is_some() { StreamStatus::RetryingAfterHalt } else { StreamStatus::Running };
        }

        let was_halted = inner.halt_reason.take().is_some();
        drop(inner);
        if was_halted {
            tracing::info!("capture resumed");
        }
        StreamStatus::Running
    }
}

/// Whether a stream counts as working.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamStatus {
    Running,
    /// An error has halted capture at the stream's position, and may recur.
    RetryingAfterHalt,
}

/// Returns why capture counts as stalled, if it does. `unchanged_for` is how long the stored position has stood still
/// behind the end of the WAL.
fn stall_reason(observed: &Observed, unchanged_for: Duration, idle_interval: Duration) -> Option<String> {
    if let Some(reason) = observed.standby_stall() {
        return Some(reason);
    }

    // While no events arrive, the position advances only once per `idle_interval`.
    if unchanged_for <= idle_interval + STALL_MARGIN {
        return None;
    }
    Some(format!(
        "capture is not advancing beyond position {}; look for an unresponsive standby, a very large \
         transaction or a lock on the events table",
        observed.stored.position.lsn
    ))
}
