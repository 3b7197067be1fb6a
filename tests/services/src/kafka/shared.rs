//! The broker shared by the tests of a run.

use std::sync::OnceLock;

use super::{Kafka, Options, URL_VARIABLE};
use crate::{Result, require_or_skip};

/// Returns the URL of the shared broker: [`URL_VARIABLE`] if it is set, or else a broker that the first call starts for
/// this process. Tests must not stop or pause it.
///
/// # Errors
/// Fails if the variable is not set and a broker cannot be started.
pub fn shared() -> Result<String> {
    std::env::var(URL_VARIABLE).or_else(|_| local().as_ref().map(Kafka::url).map_err(Clone::clone))
}

/// Like [`shared`], but skips the test if Kafka is unavailable. See [`require_or_skip`].
pub fn shared_or_skip() -> Option<String> {
    require_or_skip("kafka", shared())
}

/// Starts the broker on first use. Statics are never dropped, so the watchdog kills it when this process exits.
fn local() -> &'static Result<Kafka> {
    static SERVER: OnceLock<Result<Kafka>> = OnceLock::new();
    SERVER.get_or_init(|| Kafka::start(Options::default()))
}
