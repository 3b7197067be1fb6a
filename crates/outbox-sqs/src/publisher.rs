//! The public publisher, which encodes events, splits them into batches and sends those with bounded concurrency.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{ProvideCredentials, SharedCredentialsProvider};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use outbox_core::{
    Capabilities, ConfigError, Envelope, ErrorKind, Errors, Outcome, PublishError, PublishReport, Publisher,
};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use crate::batch::split_into_batches;
use crate::config::SqsConfig;
use crate::connection;
use crate::encode::{Message, encode};
use crate::probe::Probe;
use crate::transmit::Transmitter;

/// Publishes to one SQS queue. See the [crate's documentation](crate) for its guarantees.
pub struct SqsPublisher {
    config: SqsConfig,
    transmitter: Transmitter,
    probe: Probe,
    /// Limits concurrency: each request in flight holds one permit.
    slots: Semaphore,
    closed: AtomicBool,
}

impl SqsPublisher {
    /// Validates the configuration and creates a client with its access key. The only I/O is reading `ca_file`. The
    /// first publish or check connects, so a relay can start while SQS is unavailable.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field. A missing access key is an error.
    pub fn connect(config: SqsConfig) -> Result<Self, Errors<ConfigError>> {
        let credentials = connection::credentials(&config);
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
        let credentials = connection::provider(&config, credentials)?;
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
        let errors = options.check_publishing();
        if errors.is_empty() { Ok(Self::new(client, options)) } else { Err(errors.into()) }
    }

    fn with_credentials(
        config: SqsConfig,
        credentials: Option<SharedCredentialsProvider>,
    ) -> Result<Self, Errors<ConfigError>> {
        let client = connection::checked_client(&config, credentials, config.check_publishing())?;
        Ok(Self::new(client, config))
    }

    fn new(client: Client, config: SqsConfig) -> Self {
        let probe = Probe::new(client.clone(), &config);
        let transmitter = Transmitter::new(client, &config);
        Self { transmitter, probe, slots: Semaphore::new(config.max_in_flight), closed: AtomicBool::new(false), config }
    }

    /// The maximum duration of a publish: waiting for a request slot, then for the response.
    fn max_publish_time(&self) -> Duration {
        self.config.request_timeout.saturating_mul(2)
    }

    /// Waits until `start_by` for a free request slot, then sends one batch.
    async fn send(&self, messages: &[Message], start_by: Instant) -> Vec<Outcome> {
        let all = |error: PublishError| vec![Err(error); messages.len()];
        let slot = match timeout_at(start_by, self.slots.acquire()).await {
            Ok(Ok(slot)) if !self.is_closed() => slot,
            Ok(_) => return all(closed()),
            Err(_) => {
                let waited = self.config.request_timeout;
                let detail = format!("max_in_flight was reached for {waited:?}; nothing was sent");
                return all(PublishError::new(ErrorKind::Throttled, detail));
            }
        };
        let outcomes = self.transmitter.send(messages, &self.config).await;
        drop(slot);
        // `Failed` means that the error code is unrecognized. Mark it as ambiguous (not proof that the event is at
        // fault), because SQS might return that code for every event.
        let mark = |error: PublishError| if error.kind() == ErrorKind::Failed { error.ambiguous() } else { error };
        outcomes.into_iter().map(|outcome| outcome.map_err(mark)).collect()
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}

#[async_trait]
impl Publisher for SqsPublisher {
    fn describe(&self) -> String {
        let path = self.config.queue_url.split('?').next().unwrap_or_default();
        format!("SQS queue `{}`", path.trim_end_matches('/').rsplit('/').next().unwrap_or_default())
    }

    fn capabilities(&self) -> Capabilities {
        let capabilities = Capabilities::CAUTIOUS.with_max_event_bytes(self.config.max_message_bytes);
        if self.config.is_fifo() { capabilities.deduplicating_silently() } else { capabilities }
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(&self.config.queue_url)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let (mut indices, mut messages) = (Vec::new(), Vec::new());
        for (index, event) in events.iter().enumerate() {
            match encode(event, &self.config) {
                Ok(message) => {
                    indices.push(index);
                    messages.push(message);
                }
                Err(error) => report.set(index, Err(error)),
            }
        }
        let sizes: Vec<usize> = messages.iter().map(|message| message.bytes).collect();
        let start_by = Instant::now() + self.config.request_timeout;
        let send = |range: Range<usize>| {
            let messages = &messages[range.clone()];
            async move { (range, self.send(messages, start_by).await) }
        };
        // Start all batches together. The semaphore limits concurrency and grants permits in this order.
        let mut batches: FuturesUnordered<_> =
            split_into_batches(&sizes, self.config.max_message_bytes).into_iter().map(send).collect();
        while let Some((range, outcomes)) = batches.next().await {
            for (index, outcome) in indices[range].iter().zip(outcomes) {
                report.set(*index, outcome);
            }
        }
        drop(batches);
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.is_closed() {
            return Err(closed());
        }
        self.probe.check(&self.config).await
    }

    async fn close(&self) {
        self.closed.store(true, Ordering::Release);
        // Acquiring every permit waits for the requests in flight. Queued batches get their permits first, see that the
        // publisher is closed and release them.
        let all = u32::try_from(self.config.max_in_flight).unwrap_or(u32::MAX);
        // Every request has its own timeout, so this wait times out only if the runtime is overloaded.
        if timeout(self.max_publish_time(), self.slots.acquire_many(all)).await.is_err() {
            tracing::warn!("closing the sqs publisher with requests still in flight");
        }
    }
}

impl fmt::Debug for SqsPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}

fn closed() -> PublishError {
    PublishError::new(ErrorKind::Unavailable, "the publisher is closed")
}
