//! The server shared by the tests of a run.

use std::sync::OnceLock;

use super::{Redis, URL_VARIABLE};
use crate::{Result, require_or_skip};

/// Returns the URL of the shared server: [`URL_VARIABLE`] if it is set, or else a server that the first call starts for
/// this process. Tests must not stop, pause or reconfigure it.
///
/// # Errors
/// Fails if the variable is not set and a server cannot be started.
pub fn shared() -> Result<String> {
    std::env::var(URL_VARIABLE).or_else(|_| local().as_ref().map(Redis::url).map_err(Clone::clone))
}

/// Like [`shared`], but skips the test if Redis is unavailable. See [`require_or_skip`].
pub fn shared_or_skip() -> Option<String> {
    require_or_skip("redis", shared())
}

/// Starts the server on first use. Statics are never dropped, so the watchdog kills it when this process exits.
fn local() -> &'static Result<Redis> {
    static SERVER: OnceLock<Result<Redis>> = OnceLock::new();
    SERVER.get_or_init(Redis::start)
}
