//! Fails a test whose service is unavailable, and records which services a test uses for `cargo xtask test`.

use crate::ledger::append;
use crate::{Result, ServiceError};

/// The environment variable that lists the services (`pg,amqp`) whose absence fails a test instead of skipping it.
pub const REQUIRE_VARIABLE: &str = "OUTBOX_TEST_REQUIRE";

/// The environment variable that lists the services (`pg,amqp`) whose tests are skipped, for example because a
/// downloaded server needs a runtime that is not installed.
pub const SKIP_VARIABLE: &str = "OUTBOX_TEST_SKIP";

/// Returns a server or tool that the test needs. `service` is its key in `xtask/src/test/needs.rs`.
///
/// ```no_run
/// # use outbox_services::{redis, require};
/// let url = require("redis", redis::shared());
/// ```
///
/// # Panics
/// Panics with the command to run if the service is unavailable.
#[track_caller]
pub fn require<T>(service: &str, outcome: Result<T>) -> T {
    match outcome {
        Ok(value) => {
            record(service, "used");
            value
        }
        Err(error) => panic!(
            "this test needs `{service}`: {error}\n\
             Run `cargo xtask test`, which installs what it can and lists the tests that cannot run."
        ),
    }
}

fn record(service: &str, outcome: &str) {
    // nextest names the test in the environment, and libtest names the thread after it.
    let thread = |_| std::thread::current().name().unwrap_or("unnamed").to_owned();
    let test = std::env::var("NEXTEST_TEST_NAME").unwrap_or_else(thread);
    append(&[service, outcome, &test, &std::env::var("NEXTEST_BINARY_ID").unwrap_or_default()]);
}

/// Returns the service. If it is unavailable, prints a skip message and returns `None`.
///
/// Prefer [`require()`]: a test that returns early is counted as passed.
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
    record(service, if outcome.is_ok() { "used" } else { "skipped" });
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
    use super::{decide, require};
    use crate::ServiceError;

    #[test]
    #[should_panic(expected = "this test needs `example`: set X\nRun `cargo xtask test`")]
    fn missing_service_fails_the_test_and_names_the_command() {
        require::<()>("example", Err(ServiceError::new("set X")));
    }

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
