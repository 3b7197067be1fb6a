//! The public publisher, which encodes events, splits them into batches and sends those with bounded concurrency.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use aws_sdk_sns::Client;
use aws_sdk_sns::config::{ProvideCredentials, SharedCredentialsProvider};
use outbox_aws::sender::{Encoded, Sender};
use outbox_core::unstable::broker_address;
use outbox_core::{
    BrokerObject, CallMode, Capabilities, ConfigError, Envelope, ErrorKind, Errors, ObjectState, Provision,
    ProvisionError, PublishError, PublishReport, Publisher,
};

use crate::config::SnsConfig;
use crate::connection;
use crate::encode::encode;
use crate::error::SNS;
use crate::probe::Probe;
use crate::topic::Topics;
use crate::transmit::Transmitter;

/// Publishes to SNS topics. See the [crate's documentation](crate) for its guarantees.
pub struct SnsPublisher {
    config: SnsConfig,
    topics: Topics,
    transmitter: Transmitter,
    probe: Arc<Probe>,
    sender: Sender,
}

impl SnsPublisher {
    /// Validates the configuration and creates a client with its access key. The only I/O is reading `ca_file`. The
    /// first publish or check connects, so a relay can start while SNS is unavailable.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field. A missing access key is an error.
    pub fn connect(config: SnsConfig) -> Result<Self, Errors<ConfigError>> {
        let credentials = config.connection_settings().credentials();
        Self::with_credentials(config, credentials)
    }

    /// Like [`connect`](Self::connect), with a credentials provider such as a role, a profile or instance credentials.
    /// The configuration must not contain an access key.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect_with(
        config: SnsConfig,
        credentials: impl ProvideCredentials + 'static,
    ) -> Result<Self, Errors<ConfigError>> {
        let credentials = config.connection_settings().provider(credentials)?;
        Self::with_credentials(config, Some(credentials))
    }

    /// Uses an existing client with its own TLS, credentials, proxy or endpoint.
    ///
    /// Ignores the region, endpoint, access key and `ca_file`. Overrides the client's retry policy and connect timeout
    /// for each request.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(client: Client, options: SnsConfig) -> Result<Self, Errors<ConfigError>> {
        let topics = options.parse_publish_settings()?;
        Ok(Self::new(&client, options, topics))
    }

    fn with_credentials(
        config: SnsConfig,
        credentials: Option<SharedCredentialsProvider>,
    ) -> Result<Self, Errors<ConfigError>> {
        // Validate the connection settings even if the others are invalid, so that all errors are reported together.
        // `checked_client` adds its own errors to `errors`, and fails if there are any.
        let topics = config.parse_publish_settings();
        let errors = match &topics {
            Ok(_) => Vec::new(),
            Err(errors) => errors.clone(),
        };
        let client = connection::checked_client(&config, credentials, errors)?;

        Ok(Self::new(&client, config, topics?))
    }

    fn new(client: &Client, config: SnsConfig, topics: Topics) -> Self {
        let client = connection::with_overrides(client, &config);
        let probe = Arc::new(Probe::new(client.clone(), &config));
        let transmitter = Transmitter::new(client, Arc::clone(&probe));
        let sender = Sender::new(SNS, config.limits());
        Self { config, topics, transmitter, probe, sender }
    }

    fn encode(&self, event: &Envelope) -> Encoded {
        let topic_arn = self.topics.render(event)?;
        let message = encode(event, &self.config)?;
        Ok((topic_arn, message))
    }

    /// Names the event's topic in an error that may concern only that topic. The relay then pauses that topic alone,
    /// and keeps publishing to the template's others.
    ///
    /// Throttling concerns one topic only if it is a FIFO topic. Those each have a throughput quota, whereas all
    /// standard topics of an account share one.
    fn scope_to_topic(&self, error: PublishError, event: &Envelope) -> PublishError {
        let is_about_topic = match error.kind() {
            ErrorKind::Misconfigured => true,
            ErrorKind::Throttled => self.config.is_fifo(),
            _ => false,
        };

        if is_about_topic && !self.topics.is_static() { error.with_topic(self.topic(event)) } else { error }
    }
}

#[async_trait]
impl Publisher for SnsPublisher {
    fn describe(&self) -> String {
        format!("SNS topic `{}`", self.topics.name())
    }

    fn address(&self) -> Option<String> {
        Some(broker_address("sns", self.config.endpoint_url.as_deref(), &self.config.topic_arn))
    }

    fn capabilities(&self) -> Capabilities {
        // A request has one topic. If there are several, only a large call has enough events of each to fill requests.
        let calls = if self.topics.is_static() { self.config.limits().call_mode() } else { CallMode::Batches };

        // A request waits for a free slot, and then for the response.
        let capabilities = Capabilities::CAUTIOUS
            .with_calls(calls)
            .with_max_event_bytes(self.config.max_message_bytes)
            .with_publish_duration(2 * self.config.request_timeout, "request_timeout", "2 × request_timeout");
        if self.config.is_fifo() { capabilities.deduplicating() } else { capabilities }
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        if self.topics.is_static() {
            return Cow::Borrowed(&self.config.topic_arn);
        }

        match self.topics.render(event) {
            Ok(topic_arn) => Cow::Owned(topic_arn),
            Err(_) => Cow::Borrowed(&self.config.topic_arn),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let encoded = events.iter().map(|event| self.encode(event)).collect();
        let report = self.sender.publish(&self.transmitter, encoded).await;

        report
            .into_outcomes(events.len())
            .into_iter()
            .zip(events)
            .map(|(outcome, event)| outcome.map_err(|error| self.scope_to_topic(error, event)))
            .collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.sender.check_open()?;
        self.probe.check(&self.config, &self.topics).await
    }

    async fn provision(&self, _: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        let advice = "create it and its subscriptions in AWS; order needs a FIFO topic and FIFO queues";
        Ok(vec![BrokerObject::new("topic", self.topics.name(), ObjectState::Manual).with_detail(advice)])
    }

    async fn close(&self) {
        self.sender.close().await;
    }
}

impl fmt::Debug for SnsPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnsPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}
