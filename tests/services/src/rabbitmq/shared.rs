//! The broker shared by the tests of a run.

use std::sync::OnceLock;

use super::{MANAGEMENT_URL_VARIABLE, RabbitMq, URL_VARIABLE};
use crate::{Result, ServiceError, require_or_skip};

/// Returns the URL of the shared broker: [`URL_VARIABLE`] if it is set, or else a node that the first call starts for
/// this process. Tests must not stop, pause or block it.
///
/// # Errors
/// Fails if the variable is not set and a node cannot be started.
pub fn shared() -> Result<String> {
    std::env::var(URL_VARIABLE).or_else(|_| local().as_ref().map(RabbitMq::url).map_err(Clone::clone))
}

/// Returns the URL of the shared broker's management API.
///
/// # Errors
/// Fails if [`URL_VARIABLE`] is set without [`MANAGEMENT_URL_VARIABLE`], or a node cannot be started.
pub fn shared_management() -> Result<String> {
    if let Ok(url) = std::env::var(MANAGEMENT_URL_VARIABLE) {
        return Ok(url);
    }
    if std::env::var_os(URL_VARIABLE).is_some() {
        return Err(ServiceError::new(format!("{URL_VARIABLE} is set, so also set {MANAGEMENT_URL_VARIABLE}")));
    }
    local().as_ref().map(RabbitMq::management_url).map_err(Clone::clone)
}

/// Like [`shared`], but skips the test if RabbitMQ is unavailable. See [`require_or_skip`].
pub fn shared_or_skip() -> Option<String> {
    require_or_skip("amqp", shared())
}

/// Starts the node on first use. Statics are never dropped, so a watchdog process kills the node when this process
/// exits.
fn local() -> &'static Result<RabbitMq> {
    static SERVER: OnceLock<Result<RabbitMq>> = OnceLock::new();
    SERVER.get_or_init(RabbitMq::start)
}
