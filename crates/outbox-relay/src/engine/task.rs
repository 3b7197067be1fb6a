//! Cancellation and failure of the engine's tasks.

use std::time::Duration;

use outbox_core::unstable::panic_text;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

/// An essential task of a route failed. The process should exit.
#[derive(Debug, thiserror::Error)]
#[error("route `{route}` ended: {reason}")]
pub struct RunError {
    route: String,
    reason: String,
}

impl RunError {
    pub(super) fn new(route: String, task: &str, error: JoinError) -> Self {
        let reason = match error.try_into_panic() {
            Ok(panic) => format!("{task} panicked: {}", panic_text(&*panic)),
            Err(error) => format!("{task} was cancelled externally: {error}"),
        };
        Self { route, reason }
    }

    /// Returns the route name, or `(scheduled)` or `(unrouted)` for the tasks that serve all routes.
    #[must_use]
    pub fn route(&self) -> &str {
        &self.route
    }
}

/// Runs `work` to completion, cancelling its token when `shutdown` completes.
pub(super) async fn run_with_shutdown<Work: Future>(
    shutdown: impl Future<Output = ()>,
    work: impl FnOnce(CancellationToken) -> Work,
) -> Work::Output {
    let stop = CancellationToken::new();
    // The future is large, so it is kept on the heap.
    let mut working = Box::pin(work(stop.clone()));

    tokio::select! {
        // Poll `shutdown` first, so that no work starts if it has already completed.
        biased;
        () = shutdown => {}
        done = &mut working => return done,
    }

    stop.cancel();
    working.await
}

/// Sleeps for `duration` or until shutdown.
pub(super) async fn pause(duration: Duration, shutdown: &CancellationToken) {
    shutdown.run_until_cancelled(tokio::time::sleep(duration)).await;
}
