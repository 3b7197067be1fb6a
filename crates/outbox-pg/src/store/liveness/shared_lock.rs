//! Lets the relays of one process share a liveness lock. They crash together, so one lock and one connection are
//! enough.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::lock::LockTask;
use crate::db::config::PgConfig;

/// The identity of one liveness lock. The lock is held for as long as any caller keeps the [`LockTask`].
#[derive(Debug)]
pub(crate) struct Liveness {
    config: PgConfig,
    /// The advisory lock key, chosen at random. A collision makes a crashed relay look alive until its lease expires.
    pub(super) key: i32,
    task: Mutex<Weak<LockTask>>,
}

impl Liveness {
    pub(crate) fn new(config: &PgConfig) -> Arc<Self> {
        Arc::new(Self { config: config.clone(), key: fastrand::i32(0..), task: Mutex::default() })
    }

    /// Returns the task that holds the lock, starting it if necessary.
    pub(super) fn get_or_spawn_task(&self) -> Arc<LockTask> {
        let mut current = self.task.lock();
        if let Some(task) = current.upgrade() {
            return task;
        }

        let connector = self.config.listen_connector().with_purpose("liveness");
        let task = Arc::new(LockTask::spawn(connector, self.key));
        *current = Arc::downgrade(&task);
        task
    }
}
