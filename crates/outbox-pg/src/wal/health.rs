//! Counters and halt state of one capture task.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::error::CaptureError;
use super::position::Position;

/// A live view of a [`Capture`](super::Capture), for metrics and readiness. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct CaptureHealth(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    events: u64,
    defects: u64,
    halted: Option<CaptureError>,
    /// The position at which a stream halted. Reconnecting succeeds, so only progress beyond it proves recovery.
    stuck_at: Option<Position>,
}

impl CaptureHealth {
    /// Events that this task has copied, including defects.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.lock().events
    }

    /// Malformed rows and messages that this task has copied as unpublishable events.
    #[must_use]
    pub fn defects(&self) -> u64 {
        self.lock().defects
    }

    /// The reason why capture needs an operator. `None` while it streams, stands by or reconnects.
    #[must_use]
    pub fn halted(&self) -> Option<CaptureError> {
        self.lock().halted.clone()
    }

    pub(super) fn count(&self, events: usize, defects: usize) {
        let mut inner = self.lock();
        inner.events += events as u64;
        inner.defects += defects as u64;
    }

    pub(super) fn halt(&self, error: &CaptureError) {
        let previous = self.lock().halted.replace(error.clone());
        if previous.as_ref() != Some(error) {
            tracing::error!(%error, "capture halted");
        }
    }

    pub(super) fn stuck_at(&self, position: Position) {
        self.lock().stuck_at = Some(position);
    }

    /// Records that this relay or another one is streaming from `position`.
    pub(super) fn running_at(&self, position: Position) {
        let mut inner = self.lock();
        if inner.stuck_at != Some(position) && inner.halted.take().is_some() {
            drop(inner);
            tracing::info!("capture resumed");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
