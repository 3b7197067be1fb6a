//! The publisher: encode, hand over, report.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use krafka::auth::{AuthConfig, AwsMskIamCredentials};
use krafka::{Kafka, Record};
use outbox_core::{
    Capabilities, ConfigError, Envelope, ErrorKind, Errors, Outcome, PublishError, PublishReport, Publisher,
    TopicTemplate,
};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::config::{KafkaConfig, SaslMechanism};
use crate::encode::encode;
use crate::link::{Link, closed};
use crate::topic;
use crate::transmit::transmit;

/// Publishes to topics of one Kafka cluster. See the [crate's documentation](crate) for its guarantees.
pub struct KafkaPublisher {
    shared: Arc<Shared>,
    template: TopicTemplate,
    /// The calls under way. Each is a task of its own, so that a dropped call leaves nothing half done.
    calls: TaskTracker,
}

struct Shared {
    config: KafkaConfig,
    link: Link,
}

impl KafkaPublisher {
    /// Validates the configuration without I/O. The first publish or check connects, so a relay can start while the
    /// broker is down.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: KafkaConfig) -> Result<Self, Errors<ConfigError>> {
        if config.sasl == SaslMechanism::AwsMskIam {
            let problem = "`aws-msk-iam` requires AWS credentials; use `KafkaPublisher::connect_with`";
            return Err(vec![ConfigError::new("sasl", problem.to_owned())].into());
        }
        Self::validated(config, None)
    }

    /// Like [`connect`](Self::connect), with a source of credentials for [`SaslMechanism::AwsMskIam`].
    ///
    /// `aws_credentials` is called with `aws_region` for each new broker connection. Other mechanisms never call it.
    ///
    /// # Errors
    /// Every invalid field of the config.
    pub fn connect_with<F, Fut>(config: KafkaConfig, aws_credentials: F) -> Result<Self, Errors<ConfigError>>
    where
        F: Fn(String) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = krafka::Result<AwsMskIamCredentials>> + Send + 'static,
    {
        let region = config.aws_region.clone().unwrap_or_default();
        Self::validated(config, Some(AuthConfig::aws_msk_iam_provider(move || aws_credentials(region.clone()))))
    }

    fn validated(config: KafkaConfig, msk_iam: Option<AuthConfig>) -> Result<Self, Errors<ConfigError>> {
        match (config.check_publishing(), config.check_connecting()) {
            (Ok(template), Ok(())) => Ok(Self::new(config, template, Link::new(None, msk_iam))),
            (publishing, connecting) => {
                let mut errors = publishing.err().unwrap_or_default();
                errors.extend(connecting.err().unwrap_or_default());
                Err(errors.into())
            }
        }
    }

    /// Uses an existing client with its own TLS, credentials or proxy.
    ///
    /// Ignores `brokers`, `client_id`, `tls` and its files, and `sasl` and its credentials. The client's `request_timeout` must be
    /// at most `confirm_timeout`; otherwise every event is `Misconfigured`. [`Publisher::close`] closes this
    /// publisher's producers and leaves the client open.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(client: Kafka, options: KafkaConfig) -> Result<Self, Errors<ConfigError>> {
        let template = options.check_publishing()?;
        Ok(Self::new(options, template, Link::new(Some(client), None)))
    }

    fn new(config: KafkaConfig, template: TopicTemplate, link: Link) -> Self {
        Self { shared: Arc::new(Shared { config, link }), template, calls: TaskTracker::new() }
    }

    /// The longest that a publish takes: connecting and finding topics, then waiting for the answers.
    fn patience(&self) -> Duration {
        let config = &self.shared.config;
        config.confirm_timeout.saturating_add(config.connect_timeout.saturating_mul(3))
    }
}

#[async_trait]
impl Publisher for KafkaPublisher {
    /// No order within a batch: a partition holds many aggregates, and when a batch of it fails the client goes on with
    /// the next one, in which a later event of the same aggregate may stand.
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_max_event_bytes(self.shared.config.max_payload_bytes())
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        if self.template.is_static() {
            return Cow::Borrowed(self.template.as_str());
        }
        let rendered = topic::render(&self.template, event, &self.shared.config.format);
        rendered.map_or_else(|_| Cow::Borrowed(self.template.as_str()), Cow::Owned)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        if self.calls.is_closed() {
            return PublishReport::all_failed(events.len(), &closed());
        }
        let (mut indices, mut records) = (Vec::new(), Vec::new());
        for (index, event) in events.iter().enumerate() {
            match encode(event, &self.template, &self.shared.config) {
                Ok(record) => {
                    indices.push(index);
                    records.push(record);
                }
                Err(error) => report.set(index, Err(error)),
            }
        }
        if records.is_empty() {
            return report;
        }
        let deadline = Instant::now() + self.patience();
        let shared = Arc::clone(&self.shared);
        let sending = self.calls.spawn(async move { shared.send(records, deadline).await });
        // The task ends by the deadline itself; this is a backstop for a runtime that is overloaded.
        let outcomes = match timeout_at(deadline + self.shared.config.connect_timeout, sending).await {
            Ok(Ok(outcomes)) => outcomes,
            Ok(Err(_)) | Err(_) => {
                let detail = "the send task ended without a result";
                vec![Err(PublishError::new(ErrorKind::Unconfirmed, detail)); indices.len()]
            }
        };
        for (index, outcome) in indices.into_iter().zip(outcomes) {
            report.set(index, outcome);
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.calls.is_closed() {
            return Err(closed());
        }
        let session = self.shared.link.session(&self.shared.config).await?;
        if self.template.is_static() {
            session.probe(Some(self.template.as_str()), &self.shared.config).await
        } else {
            session.check_cluster(&self.shared.config).await
        }
    }

    async fn close(&self) {
        self.calls.close();
        if timeout(self.patience(), self.calls.wait()).await.is_err() {
            tracing::warn!("closing the connection to kafka while events are outstanding");
        }
        self.shared.link.close(&self.shared.config).await;
    }
}

impl fmt::Debug for KafkaPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaPublisher").field("config", &self.shared.config).finish_non_exhaustive()
    }
}

impl Shared {
    async fn send(&self, records: Vec<Record>, deadline: Instant) -> Vec<Outcome> {
        match self.link.session(&self.config).await {
            Ok(session) => transmit(&session, records, deadline, &self.config).await,
            Err(error) => vec![Err(error); records.len()],
        }
    }
}
