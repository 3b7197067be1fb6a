//! The retry policy.

use std::time::Duration;

use outbox_core::{Backoff, PublishError};

use crate::RouteConfig;

/// Returns the delay after `attempts` failed attempts, or `None` if no attempt is left. What the error asks for
/// takes precedence over the route's settings.
pub(super) fn delay(config: &RouteConfig, error: &PublishError, attempts: u32, jitter: f64) -> Option<Duration> {
    if attempts >= error.max_attempts().unwrap_or(config.max_attempts) {
        return None;
    }

    if let Some(chosen) = error.retry_delay() {
        return Some(chosen.min(RouteConfig::MAX_DURATION));
    }

    // Jitter picks a delay between the backoff's first step and its current one. Start at half of `retry_initial`, one
    // step early, so that the first retry is jittered too. If `retry_initial` equals `retry_max`, the delay is fixed.
    let is_fixed = config.retry_initial == config.retry_max;
    let first_step = if is_fixed { config.retry_max } else { config.retry_initial / 2 };
    let backoff = Backoff::new(first_step, config.retry_max);
    Some(backoff.jittered(attempts + 1, jitter))
}

/// Returns the delay until the next try of an event that is blocked because it has no attempt left. The error may ask
/// for a longer delay than `retry_max`, but not for a shorter one.
pub(super) fn delay_while_blocked(config: &RouteConfig, error: &PublishError) -> Duration {
    let chosen = error.retry_delay().unwrap_or_default().min(RouteConfig::MAX_DURATION);
    chosen.max(config.retry_max)
}

#[cfg(test)]
mod tests {
    use outbox_core::ErrorKind;

    use super::*;

    fn failed() -> PublishError {
        PublishError::new(ErrorKind::Failed, "no")
    }

    #[test]
    fn chosen_delay_is_capped_at_what_the_database_can_store() {
        let error = failed().with_retry_delay(Duration::MAX);
        assert_eq!(delay(&RouteConfig::new("r"), &error, 1, 0.0), Some(RouteConfig::MAX_DURATION));
    }

    #[test]
    fn retry_delay_doubles_per_attempt_and_jitter_shortens_it_by_up_to_half() {
        for (attempts, jitter, millis) in [(1, 0.0, 500), (1, 0.5, 750), (1, 1.0, 1_000), (3, 1.0, 4_000)] {
            assert_eq!(delay(&RouteConfig::new("r"), &failed(), attempts, jitter), Some(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn chosen_delay_only_lengthens_the_wait_of_a_blocked_event() {
        let config = RouteConfig::new("r");
        for (chosen, seconds) in [(None, 300), (Some(1), 300), (Some(3_600), 3_600)] {
            let error = chosen.map_or_else(failed, |chosen| failed().with_retry_delay(Duration::from_secs(chosen)));
            assert_eq!(delay_while_blocked(&config, &error), Duration::from_secs(seconds));
        }
    }

    #[test]
    fn no_retry_follows_the_last_attempt() {
        let second = Duration::from_secs(1);
        let config = RouteConfig { max_attempts: 3, retry_max: second, ..RouteConfig::new("r") };
        let delays = [1, 2, 3, u32::MAX].map(|attempts| delay(&config, &failed(), attempts, 0.0));
        assert_eq!(delays, [Some(second), Some(second), None, None]);
    }
}
