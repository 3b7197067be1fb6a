//! Lets a consumer remove an event from its local queue only on the server from which it was read.
//!
//! A handler's changes may be in the same database. If a failover loses them, the event is queued again on the new
//! server. Removing it there would lose it, and handling its successor there would break their order.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

use outbox_core::{StoreError, StoreErrorKind};

use super::error::server_error;
use super::primary::StartTime;

pub(crate) const REPLACED: &str = "the database server was restarted or replaced";

/// The server of a route's latest read, identified by its start time. Clones share it.
///
/// Before the first read, it admits no server.
#[derive(Debug, Clone, Default)]
pub struct ServerFence(Arc<AtomicI64>);

impl ServerFence {
    pub(crate) fn set(&self, started: StartTime) {
        self.0.store(started, SeqCst);
    }

    pub(crate) fn admits(&self, started: StartTime) -> bool {
        self.started() == started
    }

    /// Returns the server's start time as the SQL literal that `call_settings.sql` checks.
    pub(crate) fn literal(&self) -> String {
        format!("'{}'", self.started())
    }

    /// Converts the failure of that check into `Restarted`. Other errors are returned unchanged.
    pub(crate) fn failed_check_as_restarted(error: StoreError) -> StoreError {
        if server_error(&error).is_some_and(|cause| cause.to_string().contains(REPLACED)) {
            return StoreError::new(StoreErrorKind::Restarted, REPLACED);
        }
        error
    }

    fn started(&self) -> StartTime {
        self.0.load(SeqCst)
    }
}
