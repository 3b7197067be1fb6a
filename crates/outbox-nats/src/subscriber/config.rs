//! Subscriber configuration and its validation.

use std::ops::RangeInclusive;
use std::time::Duration;

use outbox_core::wire::Format;
use outbox_core::{ConfigError, units};

use crate::config::{ConnectParams, NatsConfig, VALID_TIMEOUTS, is_name};
use crate::topic::covers;

const MAX_NAME_BYTES: usize = 255;
const ACK_WAITS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);

/// NATS subscriber settings.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NatsSubscriberConfig {
    /// The URL, login, TLS and inbox settings. `connect_timeout` also limits each wait for the server. `provision` uses
    /// `stream_subjects`, `replicas` and the stream's limits.
    /// The publishing settings, including `format`, are ignored.
    pub connection: NatsConfig,
    /// The name of an existing stream.
    pub stream: String,
    /// The name of the durable pull consumer, which is created if it is missing.
    pub consumer: String,
    /// The consumer's subject filters, separated by commas. They may contain wildcards, and several need nats-server
    /// 2.10. An existing consumer must have the same filters. Default none: the filters of a consumer that was created
    /// by other means, or else the whole stream.
    pub filter_subject: Option<String>,
    /// The time after which the server redelivers an unacknowledged message, 1 s to 1 h. Applies only when the consumer
    /// is created. Default 30 s.
    pub ack_wait: Duration,
    /// The message format. Default [`Format::Plain`].
    pub format: Format,
    /// Whether a new consumer skips the messages that the stream already holds. Default `false`.
    pub start_from_now: bool,
}

impl NatsSubscriberConfig {
    /// Creates a default configuration for a server (or cluster), stream and durable consumer.
    pub fn new(url: impl Into<String>, stream: impl Into<String>, consumer: impl Into<String>) -> Self {
        Self {
            connection: NatsConfig { url: url.into(), ..NatsConfig::default() },
            stream: stream.into(),
            consumer: consumer.into(),
            filter_subject: None,
            ack_wait: Duration::from_secs(30),
            format: Format::default(),
            start_from_now: false,
        }
    }

    /// Replaces the connection settings, including the URL, with those of a publisher configuration.
    #[must_use]
    pub fn with_connection(mut self, connection: NatsConfig) -> Self {
        self.connection = connection;
        self
    }

    /// Sets the subject filter.
    #[must_use]
    pub fn with_filter_subject(mut self, filter: impl Into<String>) -> Self {
        self.filter_subject = Some(filter.into());
        self
    }

    /// Sets the redelivery timeout of a consumer that the subscriber creates.
    #[must_use]
    pub const fn with_ack_wait(mut self, ack_wait: Duration) -> Self {
        self.ack_wait = ack_wait;
        self
    }

    /// Starts a new consumer after the messages that exist at the first receive. An existing one keeps its position.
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

    /// Returns the sorted subject filters. Omits one that another covers, because the server refuses such a list.
    pub(super) fn filters(&self) -> Vec<String> {
        let mut filters = units::split(self.filter_subject.as_deref().unwrap_or_default());
        filters.sort();
        filters.dedup();

        filters.iter().filter(|filter| !is_covered_by_another(filter, &filters)).cloned().collect()
    }

    /// Validates the settings and returns the first error.
    pub(super) fn check(&self) -> Result<ConnectParams, ConfigError> {
        for (field, name) in [("stream", &self.stream), ("consumer", &self.consumer)] {
            if name.len() > MAX_NAME_BYTES || !is_name(name) {
                let problem = "must be 1 to 255 printable ASCII characters without spaces, `.`, `*`, `>`, `/` and `\\`";
                return Err(ConfigError::new(field, problem));
            }
        }

        if let Some(list) = &self.filter_subject
            && !list.split(',').all(is_filter)
        {
            return Err(ConfigError::new("filter_subject", "must not contain whitespace or an empty token"));
        }

        if let Some(error) = self.connection.check_provisioning().into_iter().next() {
            return Err(error);
        }

        if !ACK_WAITS.contains(&self.ack_wait) {
            return Err(ConfigError::new("ack_wait", "must be 1s to 1h"));
        }
        if !VALID_TIMEOUTS.contains(&self.connection.connect_timeout) {
            return Err(ConfigError::new("connect_timeout", "must be 100ms to 1h"));
        }

        self.connection
            .parse_connection_settings()
            .map_err(|errors| errors.into_iter().next().unwrap_or_else(|| ConfigError::new("connection", "is invalid")))
    }
}

fn is_covered_by_another(filter: &str, filters: &[String]) -> bool {
    filters.iter().any(|other| other != filter && covers(other, filter))
}

fn is_filter(filter: &str) -> bool {
    filter.trim().split('.').all(|token| !token.is_empty() && !token.contains(char::is_whitespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_subject_can_be_set() {
        let config = NatsSubscriberConfig::new("nats://localhost", "EVENTS", "billing").with_filter_subject("order.>");
        assert_eq!(config.filter_subject.as_deref(), Some("order.>"));
    }

    #[test]
    fn list_of_filters_is_sorted_without_covered_ones() {
        let config = |list: &str| NatsSubscriberConfig::new("nats://localhost", "S", "c").with_filter_subject(list);
        assert_eq!(config("b.*, a,b.c,a").filters(), ["a", "b.*"]);
        for list in ["", "a,", "a,b c"] {
            assert!(config(list).check().is_err_and(|error| error.field == "filter_subject"), "{list}");
        }
    }
}
