//! Polls for a condition.

use std::io;
use std::process::Child;
use std::time::{Duration, Instant};

/// The limit for any wait that should succeed. It only guards against hangs, so a slow machine must not reach it.
pub const HANG_GUARD: Duration = Duration::from_secs(5 * 60);

/// The polling interval, well below the fastest server start-up (0.2 s) and well above the cost of one check.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// The longest pause after an expensive check, such as one that starts a process.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Checking a child costs one system call, and every test waits for several.
const REAP_INTERVAL: Duration = Duration::from_millis(2);

/// Polls until `condition` returns `true`. Returns `false` if `limit` elapses first.
#[must_use]
pub fn wait_until(limit: Duration, condition: impl FnMut() -> bool) -> bool {
    poll(POLL_INTERVAL, limit, condition)
}

/// Waits for a child that is about to exit.
pub(super) fn reap(child: &mut Child) -> io::Result<()> {
    poll(REAP_INTERVAL, HANG_GUARD, || !matches!(child.try_wait(), Ok(None)));
    child.try_wait()?.map(drop).ok_or_else(|| io::ErrorKind::TimedOut.into())
}

/// Kills a child unless it has exited, and reaps it.
pub(crate) fn kill_and_reap(child: &mut Child) -> io::Result<()> {
    if child.try_wait()?.is_none() {
        child.kill()?;
    }
    reap(child)
}

fn poll(interval: Duration, limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    loop {
        let started = Instant::now();
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        // Polling an expensive condition back to back would starve the server that it waits for.
        std::thread::sleep((started.elapsed() * 4).clamp(interval, MAX_POLL_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_until_returns_false_on_timeout() {
        assert!(!wait_until(Duration::from_millis(1), || false));
        assert!(wait_until(Duration::ZERO, || true));
    }
}
