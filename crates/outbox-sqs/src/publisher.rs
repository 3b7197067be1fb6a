//! The public publisher, which encodes events, splits them into batches and sends those with bounded concurrency.

use std::borrow::Cow;
use std::fmt;

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{ProvideCredentials, SharedCredentialsProvider};
use outbox_aws::sender::{Encoded, Sender};
use outbox_core::unstable::broker_address;
use outbox_core::{
    BrokerObject, Capabilities, ConfigError, Envelope, Errors, Provision, ProvisionError, PublishError, PublishReport,
    Publisher,
};

use crate::config::SqsConfig;
use crate::connection;
use crate::encode::encode;
use crate::error::SQS;
use crate::probe::Probe;
use crate::provision::provision;
use crate::transmit::Transmitter;

/// Publishes to one SQS queue. See the [crate's documentation](crate) for its guarantees.
pub struct SqsPublisher {
    config: SqsConfig,
    client: Client,
    transmitter: Transmitter,
    probe: Probe,
    sender: Sender,
}

impl SqsPublisher {
    /// Validates the configuration and creates a client with its access key. The only I/O is reading `ca_file`. The
    /// first publish or check connects, so a relay can start while SQS is unavailable.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field. A missing access key is an error.
    pub fn connect(config: SqsConfig) -> Result<Self, Errors<ConfigError>> {
        let credentials = config.connection_settings().credentials();
        Self::with_credentials(config, credentials)
    }

    /// Like [`connect`](Self::connect), with a credentials provider such as a role, a profile or instance credentials.
    /// The configuration must not contain an access key.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect_with(
        config: SqsConfig,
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
    pub fn from_client(client: Client, options: SqsConfig) -> Result<Self, Errors<ConfigError>> {
        let errors = options.validate_publish_settings();
        if !errors.is_empty() {
            return Err(errors.into());
        }
        Ok(Self::new(&client, options))
    }

    fn with_credentials(
        config: SqsConfig,
        credentials: Option<SharedCredentialsProvider>,
    ) -> Result<Self, Errors<ConfigError>> {
        let client = connection::checked_client(&config, credentials, config.validate_publish_settings())?;
        Ok(Self::new(&client, config))
    }

    fn new(client: &Client, config: SqsConfig) -> Self {
        let client = connection::with_overrides(client, &config);
        let probe = Probe::new(client.clone());
        let transmitter = Transmitter::new(client.clone());
        let sender = Sender::new(SQS, config.limits());
        Self { config, client, transmitter, probe, sender }
    }

    fn encode(&self, event: &Envelope) -> Encoded {
        let message = encode(event, &self.config)?;
        Ok((self.config.queue_url.clone(), message))
    }
}

#[async_trait]
impl Publisher for SqsPublisher {
    fn describe(&self) -> String {
        format!("SQS queue `{}`", self.config.queue_name())
    }

    fn address(&self) -> Option<String> {
        // The last two parts of the URL are the account and the queue's name.
        let account = self.config.queue_url.rsplit('/').nth(1).filter(|part| part.bytes().all(|b| b.is_ascii_digit()));
        let server = self.config.endpoint_url.as_ref().unwrap_or(&self.config.queue_url);
        Some(broker_address("sqs", [server], &format!("{}/{}", account.unwrap_or_default(), self.config.queue_name())))
    }

    fn capabilities(&self) -> Capabilities {
        // A request waits for a free slot, and then for the response.
        let capabilities = Capabilities::CAUTIOUS
            .with_calls(self.config.limits().call_mode())
            .with_max_event_bytes(self.config.max_message_bytes)
            .with_publish_duration(2 * self.config.request_timeout, "request_timeout", "2 × request_timeout");
        if self.config.is_fifo() { capabilities.deduplicating() } else { capabilities }
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(&self.config.queue_url)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let encoded = events.iter().map(|event| self.encode(event)).collect();
        self.sender.publish(&self.transmitter, encoded).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.sender.check_open()?;
        self.probe.check(&self.config).await
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.sender.check_open()?;
        Ok(vec![provision(&self.client, &self.config, mode).await?])
    }

    async fn close(&self) {
        self.sender.close().await;
    }
}

impl fmt::Debug for SqsPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}
