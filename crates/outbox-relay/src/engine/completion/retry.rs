//! The retry policy.

use std::time::Duration;

use outbox_core::Backoff;

use crate::RouteConfig;

/// Returns the delay after `attempts` failed attempts, or `None` if no attempt is left.
pub(super) fn delay(config: &RouteConfig, attempts: u32, random: f64) -> Option<Duration> {
    let (initial, max) = (config.retry_initial, config.retry_max);
    // Jitter picks a delay between the backoff's first step and its current one. Start at half of `initial`, one step
    // early, so that the first retry is jittered too. If `initial` equals `max`, the delay is fixed.
    let backoff = Backoff::new(if initial == max { max } else { initial / 2 }, max);
    (attempts < config.max_attempts).then(|| backoff.jittered(attempts + 1, random))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_per_attempt_and_jitter_shortens_it_by_up_to_half() {
        for (attempts, random, millis) in [(1, 0.0, 500), (1, 0.5, 750), (1, 1.0, 1_000), (3, 1.0, 4_000)] {
            assert_eq!(delay(&RouteConfig::new("r"), attempts, random), Some(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn no_retry_follows_the_last_attempt() {
        let second = Duration::from_secs(1);
        let config = RouteConfig { max_attempts: 3, retry_max: second, ..RouteConfig::new("r") };
        let delays = [1, 2, 3, u32::MAX].map(|attempts| delay(&config, attempts, 0.0));
        assert_eq!(delays, [Some(second), Some(second), None, None]);
    }
}
