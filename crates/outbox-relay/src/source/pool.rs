//! The pools from which a source gets its database connections.

use std::sync::Arc;

use outbox_core::ConfigError;
use outbox_pg::PgConfig;
use outbox_pg::unstable::HandlerPool;

/// Opens connections to the primary database server, and follows a failover. A consumer's handlers use the same type,
/// but a pool of their own.
pub(super) type Pool = HandlerPool;

/// Creates a pool without connecting. Fails if the connection string is invalid.
pub(super) fn new_pool(database: &PgConfig) -> Result<Arc<Pool>, ConfigError> {
    Ok(Arc::new(HandlerPool::for_intake(database)?))
}
