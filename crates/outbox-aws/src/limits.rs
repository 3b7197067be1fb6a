//! The timeouts and size limits of a publisher, and their validation.

use std::time::Duration;

use outbox_core::{CallMode, ConfigError, RequestLimits, units};

use crate::batch::MAX_ENTRIES;

/// The range that SQS and SNS allow for `MaximumMessageSize`.
const MIN_MESSAGE_BYTES: usize = 1024;
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;
const MAX_IN_FLIGHT: usize = 256;
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// The settings that bound requests. Each field is named after its configuration key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The total timeout of a request, and the longest wait for a free request slot.
    pub request_timeout: Duration,
    /// The timeout for connecting.
    pub connect_timeout: Duration,
    /// The maximum number of concurrent requests.
    pub max_in_flight: usize,
    /// The maximum size of a message and of a batch.
    pub max_message_bytes: usize,
}

impl Limits {
    /// Asks the relay for one batch in each call. A response then frees its aggregates at once, and the relay makes
    /// fewer concurrent calls while the service throttles.
    #[must_use]
    pub const fn call_mode(&self) -> CallMode {
        CallMode::Requests(RequestLimits::new(self.max_in_flight).with_aggregates_per_request(MAX_ENTRIES))
    }

    /// Returns an error for each field that is out of range.
    #[must_use]
    pub fn check(&self) -> Vec<ConfigError> {
        let mut errors = Vec::new();

        for (field, value) in [("request_timeout", self.request_timeout), ("connect_timeout", self.connect_timeout)] {
            if !(MIN_TIMEOUT..=MAX_TIMEOUT).contains(&value) {
                let problem = format!("must be 100ms to 1h, got {}", units::format_duration(value));
                errors.push(ConfigError::new(field, problem));
            }
        }

        if self.connect_timeout > self.request_timeout {
            let problem = format!(
                "must not exceed request_timeout ({}), got {}",
                units::format_duration(self.request_timeout),
                units::format_duration(self.connect_timeout)
            );
            errors.push(ConfigError::new("connect_timeout", problem));
        }

        if !(1..=MAX_IN_FLIGHT).contains(&self.max_in_flight) {
            let problem = format!("must be 1 to {MAX_IN_FLIGHT}, got {}", self.max_in_flight);
            errors.push(ConfigError::new("max_in_flight", problem));
        }

        if !(MIN_MESSAGE_BYTES..=MAX_MESSAGE_BYTES).contains(&self.max_message_bytes) {
            let problem = format!("must be 1KiB to 1MiB, got {} bytes", self.max_message_bytes);
            errors.push(ConfigError::new("max_message_bytes", problem));
        }

        errors
    }
}
