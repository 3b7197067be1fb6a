//! Lets a consumer remove an event from its local queue only on the server from which it was read.
//!
//! A handler's changes may be in the same database. If a failover loses them, the event is queued again on the new
//! server. Removing it there would lose it, and handling its successor there would break their order.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::db::session::CallError;

pub(crate) const REPLACED: &str = "the database server was restarted or replaced";

/// The server of a route's latest read, identified by its start time. Clones share it.
#[doc(hidden)]
#[derive(Debug, Clone, Default)]
pub struct ServerFence(Arc<Mutex<Vec<u8>>>);

impl ServerFence {
    pub(crate) fn set(&self, started: &[u8]) {
        started.clone_into(&mut self.started());
    }

    pub(crate) fn admits(&self, started: &[u8]) -> bool {
        *self.started() == started
    }

    /// Runs `begin`, and fails if that transaction is on another server.
    pub(crate) async fn begin(&self, connection: &mut PgConnection, begin: &str) -> Result<(), CallError> {
        let message = format!("{begin};\n{}", include_str!("sql/fence.sql"));
        let rows = connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(message))).await?;
        let started: Vec<u8> = rows.last().ok_or(sqlx::Error::RowNotFound)?.try_get(0)?;
        if self.admits(&started) {
            return Ok(());
        }
        Err(StoreError::new(StoreErrorKind::Restarted, REPLACED).into())
    }

    fn started(&self) -> MutexGuard<'_, Vec<u8>> {
        // A partial value matches no server, so poisoning can be ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
