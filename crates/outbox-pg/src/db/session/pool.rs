//! The connections of one store, which all of its routes use.
//!
//! A store is either on its own, or one of many outboxes that share a limited number of connections. In the second
//! case it has `OutboxLimits`, which grant each call the permits for a connection.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use tokio::sync::Semaphore;

use crate::db::allowance::OutboxLimits;
use crate::db::cache::{Cache, Connections};
use crate::db::connect::Connector;
use crate::db::error::server_error;
use crate::db::lock_wait::LockWait;
use crate::db::schema::SchemaName;
use crate::db::sqlstate;

/// A burst can open connections for every route. All but this many are closed once they have been idle for
/// [`IDLE_TIMEOUT`].
const KEPT_IDLE: usize = 4;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The connections of one store, and the permits that its routes share.
#[derive(Debug)]
pub(crate) struct Pool {
    /// Opens the connections and keeps the idle ones.
    pub(crate) connections: Arc<Connections>,
    pub(super) schema: SchemaName,
    /// Permits for connections that any route may use. There are none until [`Pool::add_shared_connections`].
    pub(super) shared: Semaphore,
    /// Set if the store shares a limited number of connections with other outboxes.
    pub(super) limits: Option<OutboxLimits>,
}

impl Pool {
    /// Creates a pool with connections of its own.
    pub(crate) fn new(connector: Connector, schema: SchemaName) -> Arc<Self> {
        Self::on(Connections::new(connector, &Cache::unbounded()), schema)
    }

    /// Creates a pool on `connections`, which other pools may use too.
    pub(crate) fn on(connections: Arc<Connections>, schema: SchemaName) -> Arc<Self> {
        Arc::new(Self { connections, schema, shared: Semaphore::new(0), limits: None })
    }

    /// Creates a pool that shares `connections` with other outboxes, within the outbox's `limits`.
    pub(crate) fn with_limits(limits: OutboxLimits, connections: Arc<Connections>, schema: SchemaName) -> Arc<Self> {
        Arc::new(Self { connections, schema, shared: Semaphore::new(0), limits: Some(limits) })
    }

    /// With limits, a call gives up on a lock early, because other outboxes need its connection.
    pub(crate) const fn lock_wait(&self) -> LockWait {
        if self.limits.is_some() { LockWait::Short } else { LockWait::Unlimited }
    }

    /// Raises the number of connections that any route may use.
    pub(crate) fn add_shared_connections(&self, connections: u32) {
        self.shared.add_permits(connections as usize);
    }

    /// In the background, looks for a new primary if that is due, and closes surplus idle connections.
    pub(super) fn spawn_upkeep(&self) {
        // For outboxes with limits, the `outboxes` module does this once per database.
        if self.limits.is_some() {
            return;
        }

        if self.connections.address_check.take_due() {
            let connections = Arc::clone(&self.connections);
            tokio::spawn(async move { connections.check_address().await });
        }
        self.connections.close_surplus(KEPT_IDLE, IDLE_TIMEOUT);
    }

    pub(super) fn record_success(&self) {
        if let Some(limits) = &self.limits {
            limits.record_success();
        }
    }

    /// After a lock timeout or an outage, the limits grant the outbox fewer connections, so that its calls do not
    /// hold up those of other outboxes. An outage also discards the idle connections.
    pub(super) fn record_failure(&self, error: &StoreError) {
        if server_error(error).is_some_and(|cause| sqlstate::LOCK_TIMEOUT.matches(cause)) {
            if let Some(limits) = &self.limits {
                limits.record_lock_timeout();
            }
            return;
        }

        if error.kind() == StoreErrorKind::Unavailable {
            if let Some(limits) = &self.limits {
                limits.record_outage();
            }
            // The idle connections lead to the same server, so they are probably broken too.
            self.connections.discard_idle();
        }
    }

    /// Closes all idle connections gracefully.
    pub(crate) async fn close(&self) {
        self.connections.close().await;
    }
}
