//! Subscriber configuration and its validation.

use outbox_core::ConfigError;
use outbox_core::wire::Format;

use crate::config::{RedisConfig, VALID_TIMEOUTS};
use crate::connection::Endpoint;

/// Redis subscriber settings.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedisSubscriberConfig {
    /// The URL, TLS files and `timeout`, which limits each wait for the server. The publishing settings, including
    /// `stream` and `format`, are ignored.
    pub connection: RedisConfig,
    /// The key of the stream.
    pub stream: String,
    /// The name of the consumer group. A missing group is created.
    pub group: String,
    /// The message format. Default [`Format::Plain`].
    pub format: Format,
    /// Whether a new group skips the messages that the stream already holds. Default `false`.
    pub start_from_now: bool,
}

impl RedisSubscriberConfig {
    /// Creates a default configuration for a server, stream and consumer group.
    pub fn new(url: impl Into<String>, stream: impl Into<String>, group: impl Into<String>) -> Self {
        Self {
            connection: RedisConfig { url: url.into(), ..RedisConfig::default() },
            stream: stream.into(),
            group: group.into(),
            format: Format::default(),
            start_from_now: false,
        }
    }

    /// Replaces the connection settings, including the URL, with those of a publisher configuration.
    #[must_use]
    pub fn with_connection(mut self, connection: RedisConfig) -> Self {
        self.connection = connection;
        self
    }

    /// Starts a new group after the messages that exist at the first receive. An existing group keeps its position.
    #[must_use]
    pub const fn with_start_from_now(mut self) -> Self {
        self.start_from_now = true;
        self
    }

    /// Sets the message format.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    /// Returns the server to connect to, or the first invalid setting.
    pub(super) fn validate(&self) -> Result<Endpoint, ConfigError> {
        if self.stream.is_empty() {
            return Err(ConfigError::new("stream", "must not be empty"));
        }
        if self.group.is_empty() {
            return Err(ConfigError::new("group", "must not be empty"));
        }
        if !VALID_TIMEOUTS.contains(&self.connection.timeout) {
            return Err(ConfigError::new("timeout", "must be 100ms to 1h"));
        }

        self.connection.endpoint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_invalid_field() {
        let field = |config: RedisSubscriberConfig| config.validate().unwrap_err().field;
        let valid = RedisSubscriberConfig::new("redis://:s3cret@localhost", "orders", "billing");
        assert!(valid.validate().is_ok());
        assert!(!format!("{valid:?}").contains("s3cret"));
        assert_eq!(field(RedisSubscriberConfig::new("localhost", "orders", "billing")), "url");
        assert_eq!(field(RedisSubscriberConfig::new("redis://localhost", "", "billing")), "stream");
        assert_eq!(field(RedisSubscriberConfig::new("redis://localhost", "orders", "")), "group");
        assert!(valid.with_format(Format::Debezium).validate().is_ok());
    }
}
