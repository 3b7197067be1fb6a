//! Database access shared by all other modules: configuration, connections, timeouts and error classification.

pub(crate) mod allowance;
pub(crate) mod cache;
pub(crate) mod config;
pub(crate) mod connect;
mod deadline;
pub(crate) mod dedicated;
pub(crate) mod digest;
pub(crate) mod error;
mod failover_watch;
pub(crate) mod fence;
mod identity;
mod idle;
pub(crate) mod lock_wait;
pub(crate) mod lossy_text;
pub(crate) mod password;
pub(crate) mod pem;
pub(crate) mod prepared;
pub(crate) mod preparing;
pub(crate) mod primary;
pub(crate) mod row;
pub(crate) mod schema;
pub(crate) mod sequence;
mod served;
pub(crate) mod session;
pub(crate) mod sqlstate;
pub(crate) mod statement;
