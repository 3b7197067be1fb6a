//! The deadline of a store call, which does not run while the call waits for one of the process's shared connections.
//!
//! Under overload, that wait can be long. With a fixed deadline, calls would get a connection just before their time
//! ran out, and then close it unused. `OutboxLimits::acquire` therefore waits inside [`restart_after`]. It runs deep
//! inside the call, so it reaches the deadline through a task-local variable.

use std::cell::Cell;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

tokio::task_local! {
    /// When the current call's time began to run, or `None` while the deadline is suspended.
    static STARTED: Cell<Option<Instant>>;
}

/// Runs a call, and fails once `limit` has passed since its start or since its last [`restart_after`].
pub(super) async fn run<T>(limit: Duration, mut call: Pin<&mut impl Future<Output = T>>) -> Result<T, TimedOut> {
    let until_deadline = async {
        loop {
            let deadline = current_deadline(limit);
            if let Ok(value) = timeout_at(deadline, call.as_mut()).await {
                return Ok(value);
            }

            // The timer was set before the call could suspend or restart the deadline, so it may be out of date.
            let was_extended = current_deadline(limit) != deadline;
            if !was_extended {
                return Err(TimedOut);
            }
        }
    };

    STARTED.scope(Cell::new(Some(Instant::now())), until_deadline).await
}

/// The error of a call that has reached its deadline.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TimedOut;

/// Suspends the current call's deadline during `wait`, and then gives the call its whole time limit again. Outside
/// [`run`], this only waits.
///
/// If this is cancelled, the deadline stays suspended, so it must be cancelled only together with the call.
pub(super) async fn restart_after<T>(wait: impl Future<Output = T>) -> T {
    let _ = STARTED.try_with(|started| started.set(None));
    let output = wait.await;
    let _ = STARTED.try_with(|started| started.set(Some(Instant::now())));
    output
}

/// Returns the deadline of the current call. While it is suspended, that is always `limit` from now.
fn current_deadline(limit: Duration) -> Instant {
    STARTED.with(Cell::get).unwrap_or_else(Instant::now) + limit
}
