//! One crash detector's hold on its relay's liveness lock.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::lock::{LockTask, State};
use super::shared_lock::Liveness;

/// A handle to the background task that holds the liveness lock. Other detectors in the process may share that task.
#[derive(Debug)]
pub(super) struct OwnLock {
    liveness: Arc<Liveness>,
    /// The task runs for as long as any detector keeps it. `None` before `ensure_started`, and after `stop`.
    task: Mutex<Option<Arc<LockTask>>>,
}

impl OwnLock {
    pub(super) fn new(liveness: Arc<Liveness>) -> Self {
        Self { liveness, task: Mutex::default() }
    }

    pub(super) fn key(&self) -> i32 {
        self.liveness.key
    }

    /// Starts the task, unless it is running. Returns a receiver for the state of the liveness lock.
    pub(super) fn ensure_started(&self) -> watch::Receiver<State> {
        self.task.lock().get_or_insert_with(|| self.liveness.get_or_spawn_task()).state()
    }

    /// Starts the task, unless it is running. Returns the current state of the liveness lock.
    pub(super) fn start_and_get_state(&self) -> State {
        *self.ensure_started().borrow()
    }

    /// Lets go of the task, which releases the liveness lock unless another detector shares it.
    pub(super) fn stop(&self) {
        *self.task.lock() = None;
    }
}
