//! Polling for conditions that have no notification.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::Outcome;

/// The polling interval. It is not shorter because each poll takes CPU time from the processes being measured.
const INTERVAL: Duration = Duration::from_millis(25);

/// The timeout for a condition, long enough for Kafka Connect to start on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Polls until `condition` returns true. `awaited` names the condition in the timeout error.
pub(super) async fn until(awaited: &str, mut condition: impl AsyncFnMut() -> Outcome<bool>) -> Outcome {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await? {
        if Instant::now() > deadline {
            return Err(format!("timed out after {TIMEOUT:?} waiting for {awaited}").into());
        }
        // tidy: the polling interval
        sleep(INTERVAL).await;
    }
    Ok(())
}
