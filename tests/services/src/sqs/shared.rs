//! The emulator shared by the tests of a run.

use std::sync::OnceLock;

use super::{Emulator, SNS_URL_VARIABLE, Sqs, URL_VARIABLE};
use crate::{Result, require_or_skip};

/// Returns the endpoint of the shared emulator: [`URL_VARIABLE`] if it is set, or else an [`Emulator::Fauxqs`] that the
/// first call starts for this process. Tests must not stop or pause it.
///
/// # Errors
/// Fails if the variable is not set and an emulator cannot be started.
pub fn shared() -> Result<String> {
    std::env::var(URL_VARIABLE).or_else(|_| local().as_ref().map(Sqs::url).map_err(Clone::clone))
}

/// Like [`shared`], but skips the test if SQS is unavailable. See [`require_or_skip`].
pub fn shared_or_skip() -> Option<String> {
    require_or_skip("sqs", shared())
}

/// Returns the endpoint of the shared SNS emulator: [`SNS_URL_VARIABLE`] if it is set, or else an
/// [`Emulator::Ministack`] that the first call starts for this process. Tests must not stop or pause it.
///
/// # Errors
/// Fails if the variable is not set and an emulator cannot be started.
pub fn shared_ministack() -> Result<String> {
    static SERVER: OnceLock<Result<Sqs>> = OnceLock::new();
    let local = || SERVER.get_or_init(|| Sqs::start(Emulator::Ministack));
    std::env::var(SNS_URL_VARIABLE).or_else(|_| local().as_ref().map(Sqs::url).map_err(Clone::clone))
}

/// Like [`shared_ministack`], but skips the test if the emulator is unavailable. See [`require_or_skip`].
pub fn shared_ministack_or_skip() -> Option<String> {
    require_or_skip("sqs", shared_ministack())
}

/// Starts the emulator on first use. Statics are never dropped, so a watchdog process kills the emulator when this
/// process exits.
fn local() -> &'static Result<Sqs> {
    static SERVER: OnceLock<Result<Sqs>> = OnceLock::new();
    SERVER.get_or_init(|| Sqs::start(Emulator::Fauxqs))
}
