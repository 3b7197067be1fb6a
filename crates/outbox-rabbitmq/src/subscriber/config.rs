//! Subscriber configuration and its validation.

use std::time::Duration;

use lapin::types::ShortString;
use lapin::uri::AMQPUri;
use outbox_core::ConfigError;
use outbox_core::wire::Format;

use crate::binding::Binding;
use crate::config::{RabbitMqConfig, TIMEOUT_RANGE};
use crate::encode::MAX_SHORT_STRING_BYTES;

const NEEDS_KEYS: &str = "is required with several exchanges; `#`, or `%23` in a URL, matches every event";

/// RabbitMQ subscriber settings. `Debug` omits the URL, which contains the password.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RabbitMqSubscriberConfig {
    /// The connection settings: `url`, `connect_timeout`, `heartbeat` and the TLS files. `connect_timeout` also limits
    /// each request to the broker. `provision` binds the queue to each name in `exchange`, a comma-separated list.
    pub connection: RabbitMqConfig,
    /// The name of an existing classic or quorum queue, 1 to 255 bytes.
    pub queue: String,
    /// The keys with which `provision` binds the queue. Default: those that the connection's `bindings` have for this
    /// queue. Without any, the key is `#`, which matches every event, but a queue that is in use keeps its bindings.
    /// Required with several exchanges.
    pub binding_keys: Vec<String>,
    /// The message format. Default [`Format::Plain`].
    pub format: Format,
    /// The maximum number of unacknowledged messages, at least 1. They are held in memory, and RabbitMQ cannot limit
    /// them by size. Default 128, which is 32 MiB of 256 KiB messages.
    ///
    /// Use one value for all subscribers of a quorum queue, and lower it only while the queue has no backlog. The queue
    /// redelivers in the order of requeueing, so a subscriber that takes only some requeued messages and fails reorders
    /// them.
    pub prefetch: u16,
}

impl RabbitMqSubscriberConfig {
    /// Creates a default configuration for a broker and queue. See [`RabbitMqConfig::url`] for the URL syntax.
    pub fn new(url: impl Into<String>, queue: impl Into<String>) -> Self {
        Self::from_connection(RabbitMqConfig::new(url, ""), queue)
    }

    /// Creates a configuration with a publisher's URL, TLS files, heartbeat and connect timeout.
    pub fn from_connection(connection: RabbitMqConfig, queue: impl Into<String>) -> Self {
        Self { connection, queue: queue.into(), binding_keys: Vec::new(), format: Format::default(), prefetch: 128 }
    }

    /// Sets the exchange and the keys with which `provision` binds the queue.
    #[must_use]
    pub fn with_binding(
        mut self,
        exchange: impl Into<String>,
        keys: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.connection.exchange = exchange.into();
        self.binding_keys = keys.into_iter().map(Into::into).collect();
        self
    }

    /// Sets [`prefetch`](Self::prefetch).
    #[must_use]
    pub const fn with_prefetch(mut self, prefetch: u16) -> Self {
        self.prefetch = prefetch;
        self
    }

    /// Sets the message format.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    /// Sets the AMQP heartbeat, which determines the takeover time after a host or network failure. Whole seconds from
    /// 1 to 3600. Default [`DEFAULT_HEARTBEAT`](crate::DEFAULT_HEARTBEAT).
    #[must_use]
    pub const fn with_heartbeat(mut self, heartbeat: Duration) -> Self {
        self.connection.heartbeat = heartbeat;
        self
    }

    /// Sets how long a connection attempt or a request may take, 100 ms to 1 h. Default
    /// [`DEFAULT_CONNECT_TIMEOUT`](crate::DEFAULT_CONNECT_TIMEOUT).
    #[must_use]
    pub const fn with_connect_timeout(mut self, timeout: Duration) -> Self {
        self.connection.connect_timeout = timeout;
        self
    }

    /// Pairs the queue with each of its configured binding keys.
    pub(super) fn bindings(&self) -> Vec<Binding<'_>> {
        let queue = self.queue.as_str();
        if !self.binding_keys.is_empty() {
            return self.binding_keys.iter().map(|key| Binding { queue, key }).collect();
        }

        self.connection
            .bindings
            .iter()
            .map(|text| Binding::parse(text))
            .filter(|binding| binding.queue == queue)
            .collect()
    }

    /// Validates the settings, and returns the parsed URLs and queue name.
    pub(super) fn check(&self) -> Result<(Vec<AMQPUri>, ShortString), ConfigError> {
        let uris = self.connection.parse_connection_settings().map_err(|mut errors| errors.remove(0))?;
        if !TIMEOUT_RANGE.contains(&self.connection.connect_timeout) {
            return Err(ConfigError::new("connect_timeout", "must be 100ms to 1h"));
        }

        if !self.binding_keys.is_empty() && self.connection.exchange.is_empty() {
            return Err(ConfigError::new("binding_keys", "needs an `exchange`"));
        }
        // Without keys, `provision` leaves a queue that is in use as it is, and so would never bind an added exchange.
        if self.connection.exchange.contains(',') && self.bindings().is_empty() {
            return Err(ConfigError::new("binding_keys", NEEDS_KEYS));
        }
        if self.binding_keys.iter().any(|key| !(1..=MAX_SHORT_STRING_BYTES).contains(&key.len())) {
            return Err(ConfigError::new("binding_keys", "must each be 1 to 255 bytes"));
        }

        if self.prefetch == 0 {
            return Err(ConfigError::new("prefetch", "must be at least 1"));
        }

        match ShortString::try_new(self.queue.as_str()) {
            Ok(queue) if !self.queue.is_empty() => Ok((uris, queue)),
            _ => Err(ConfigError::new("queue", "must be 1 to 255 bytes")),
        }
    }
}
