//! Polls for a condition.

use std::time::{Duration, Instant};

/// The polling interval, well below the fastest server start-up (0.2 s) and well above the cost of one check.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// Polls until `condition` returns `true`. Returns `false` if `limit` elapses first.
#[must_use]
pub fn wait_until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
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
