//! One relay's connection to the in-memory database, which counts calls and injects faults.

use std::fmt;
use std::sync::{Arc, Mutex};

use outbox_core::{StoreError, StoreErrorKind};
use tokio::time::Instant;
use uuid::Uuid;

use super::database::Database;
use super::faults::{Call, Fault, Plan};
use super::lock;
use super::tables::Tables;

pub(super) struct Connection {
    /// The relay's ID.
    pub(super) owner: Uuid,
    pub(super) database: Arc<Database>,
    plan: Mutex<Plan>,
    /// For a consumer, the epoch of the server from which its route reads.
    pub(super) fence: Mutex<Option<u64>>,
}

impl Connection {
    pub(super) fn new(database: Arc<Database>) -> Self {
        Self { owner: Uuid::now_v7(), database, plan: Mutex::new(Plan::default()), fence: Mutex::default() }
    }

    pub(super) fn script(&self, call: Call, fault: Fault) {
        lock(&self.plan).push(call, fault);
    }

    /// Fails every call with this kind of error. `None` ends the outage.
    pub(super) fn set_outage(&self, kind: Option<StoreErrorKind>) {
        lock(&self.plan).down = kind;
    }

    pub(super) fn calls(&self, call: Call) -> u64 {
        lock(&self.plan).calls(call)
    }

    pub(super) fn check_fence(&self, tables: &Tables) -> Result<(), StoreError> {
        if lock(&self.fence).is_some_and(|epoch| epoch != tables.epoch) {
            return Err(StoreError::new(StoreErrorKind::Restarted, "the server was replaced"));
        }
        Ok(())
    }

    /// Counts a `Store` or `Lane` call and runs it with its next scripted fault.
    pub(super) async fn call<T>(
        &self,
        call: Call,
        work: impl FnOnce(&mut Tables, Instant) -> T,
    ) -> Result<T, StoreError> {
        let fault = lock(&self.plan).next(call);
        self.database.notify();
        fault.before().await?;
        let result = self.database.statement(work);
        fault.after().await?;
        Ok(result)
    }
}

/// Omits the tables to keep panic messages readable.
impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("owner", &self.owner).field("plan", &lock(&self.plan)).finish_non_exhaustive()
    }
}
