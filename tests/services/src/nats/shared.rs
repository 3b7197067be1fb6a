//! The server shared by the tests of a run.

use std::sync::OnceLock;

use super::{Nats, URL_VARIABLE, Version};
use crate::{Result, require_or_skip};

/// Returns the URL of the shared server of a release series. [`Version::New`] uses [`URL_VARIABLE`] if it is set;
/// otherwise the first call starts a server for this process. Tests must not stop, pause or reload it.
///
/// # Errors
/// Fails if the variable is not set and a server cannot be started.
pub fn shared(series: Version) -> Result<String> {
    if let (Version::New, Ok(url)) = (series, std::env::var(URL_VARIABLE)) {
        return Ok(url);
    }
    local(series).as_ref().map(Nats::url).map_err(Clone::clone)
}

/// Like [`shared`], but skips the test if NATS is unavailable. See [`require_or_skip`].
pub fn shared_or_skip(series: Version) -> Option<String> {
    require_or_skip("nats", shared(series))
}

/// Starts the server on first use. Statics are never dropped, so the watchdog kills it when this process exits.
fn local(series: Version) -> &'static Result<Nats> {
    static NEW: OnceLock<Result<Nats>> = OnceLock::new();
    static OLD: OnceLock<Result<Nats>> = OnceLock::new();
    let server = match series {
        Version::New => &NEW,
        Version::Old => &OLD,
    };
    server.get_or_init(|| Nats::start(series))
}
