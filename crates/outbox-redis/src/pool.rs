//! Keeps idle connections for reuse.
//!
//! Each call has a connection to itself, because `WAIT` blocks a connection and covers only its writes. A call that
//! times out or is cancelled drops its connection, so no later call can receive its response.

use std::sync::OnceLock;

use outbox_core::{ErrorKind, PublishError};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::config::RedisConfig;
use crate::connection::{Connection, Endpoint};
use crate::durability::require_aof;
use crate::error::{concerns_destination, timed_out};
use crate::eviction;

/// The number of concurrent calls that a relay makes.
const MAX_IDLE: usize = 16;

pub(crate) struct Pool {
    endpoint: Endpoint,
    idle: Mutex<Vec<Connection>>,
    eviction_warning: OnceLock<&'static str>,
}

impl Pool {
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, idle: Mutex::default(), eviction_warning: OnceLock::new() }
    }

    pub(crate) const fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns an idle connection, or opens one and checks that the server would keep what is appended.
    pub(crate) async fn take_for_appending(&self, config: &RedisConfig) -> Result<Connection, PublishError> {
        if let Some(connection) = self.take_idle() {
            return Ok(connection);
        }

        let deadline = Instant::now() + config.timeout;
        let connection = self.endpoint.connect(config.timeout).await?;

        let checks = async {
            self.check_eviction(&connection, config).await?;
            if config.wait_aof { require_aof(&connection).await } else { Ok(()) }
        };
        timeout_at(deadline, checks).await.map_err(|_| timed_out(ErrorKind::Unavailable, config.timeout))??;
        Ok(connection)
    }

    /// Returns an idle connection, or opens one. A new one may be released only after it has passed the health check.
    pub(crate) async fn take_for_checking(&self, config: &RedisConfig) -> Result<Connection, PublishError> {
        match self.take_idle() {
            Some(connection) => Ok(connection),
            None => self.endpoint.connect(config.timeout).await,
        }
    }

    /// Fails if the server can evict streams, unless the configuration allows that.
    pub(crate) async fn check_eviction(
        &self,
        connection: &Connection,
        config: &RedisConfig,
    ) -> Result<(), PublishError> {
        if !config.allow_eviction
            && let Some(warning) = eviction::check(connection).await?
        {
            self.eviction_warning.get_or_init(|| warning);
        }
        Ok(())
    }

    /// The first warning about the eviction policy that any connection has returned.
    pub(crate) fn eviction_warning(&self) -> Option<&'static str> {
        self.eviction_warning.get().copied()
    }

    /// Takes back a connection after a successful call. After any error, it may lead to a server that has been replaced.
    /// If the destination failed, this closes all idle connections too.
    pub(crate) fn release(&self, connection: Connection, result: &Result<(), PublishError>) {
        let has_destination_failed = result.as_ref().is_err_and(concerns_destination);

        let mut idle = self.idle.lock();
        if has_destination_failed {
            idle.clear();
        } else if result.is_ok() && idle.len() < MAX_IDLE {
            idle.push(connection);
        }
    }

    /// Closes all idle connections.
    pub(crate) fn clear(&self) {
        self.idle.lock().clear();
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| !connection.is_closed());
        idle.pop()
    }
}
