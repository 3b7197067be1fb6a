//! Skips or fails a test whose service is unavailable, and records the outcome for the summary of `cargo xtask test`.

use crate::ledger::append;
use crate::{Result, ServiceError};

/// The environment variable that lists the services (`pg,amqp`) whose absence fails a test instead of skipping it.
pub const REQUIRE_VARIABLE: &str = "OUTBOX_TEST_REQUIRE";

/// The environment variable that lists the services (`pg,amqp`) whose tests are skipped, for example because a
/// downloaded server needs a runtime that is not installed.
pub const SKIP_VARIABLE: &str = "OUTBOX_TEST_SKIP";

/// Returns the service. If it is unavailable, prints a skip message and returns `None`.
///
/// ```no_run
/// # use outbox_services::{postgres, require_or_skip};
/// let Some(db) = require_or_skip("pg", postgres::test_database("orders")) else { return };
/// ```
///
/// # Panics
/// Panics if the service is unavailable and listed in [`REQUIRE_VARIABLE`].
pub fn require_or_skip<T>(service: &str, outcome: Result<T>) -> Option<T> {
    let is_skipped = std::env::var(SKIP_VARIABLE).is_ok_and(|skipped| skipped.split(',').any(|name| name == service));
    let outcome =
        if is_skipped { Err(ServiceError::new(format!("{SKIP_VARIABLE} names `{service}`"))) } else { outcome };
    // Both libtest and nextest name the thread after the test.
    let test = std::thread::current().name().unwrap_or("unnamed").to_owned();
    append(&[service, if outcome.is_ok() { "used" } else { "skipped" }, &test]);
    decide(service, outcome, &std::env::var(REQUIRE_VARIABLE).unwrap_or_default())
}

fn decide<T>(service: &str, outcome: Result<T>, required: &str) -> Option<T> {
    match outcome {
        Ok(value) => Some(value),
        Err(error) => {
            let is_required = required.split(',').any(|name| name.trim() == service);
            assert!(!is_required, "{REQUIRE_VARIABLE} names `{service}`, but: {error}");
            println!("SKIPPED: {error}");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::decide;
    use crate::ServiceError;

    #[test]
    fn test_is_skipped_if_an_optional_service_is_missing() {
        assert_eq!(decide::<()>("pg", Err(ServiceError::new("set X")), "amqp"), None);
    }

    #[test]
    #[should_panic(expected = "OUTBOX_TEST_REQUIRE names `pg`, but: set X")]
    fn test_panics_if_a_required_service_is_missing() {
        decide::<()>("pg", Err(ServiceError::new("set X")), "amqp, pg");
    }

    #[test]
    fn test_receives_the_service_if_it_is_available() {
        assert_eq!(decide("pg", Ok(7), "pg"), Some(7));
    }
}
