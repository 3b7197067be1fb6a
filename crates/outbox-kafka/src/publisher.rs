//! The public publisher, which encodes events, sends them on the worker thread and reports their outcomes.
//!
//! All records are sent from one thread, the worker, which also runs the Kafka client's send loop. A call adds the
//! records of a batch without yielding, so that loop cannot send half of a batch, which could reorder events.
//!
//! A publish call encodes its events into one `Item` each: a record and, if order matters, a link to the previous item
//! of its aggregate. The module `transmit` then sends the items.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use foldhash::HashMap;
use krafka::Kafka;
use krafka::admin::ListTopicsOptions;
use krafka::auth::{AuthConfig, AwsMskIamCredentials};
use outbox_core::unstable::broker_address;
use outbox_core::{
    BatchOrder, BrokerObject, Capabilities, ConfigError, Envelope, ErrorKind, Errors, ObjectState, Outcome, Provision,
    ProvisionError, PublishError, PublishReport, Publisher, TopicTemplate,
};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::config::{KafkaConfig, SaslMechanism};
use crate::connection::ConnectionManager;
use crate::encode::encode;
use crate::error::{closed, unavailable};
use crate::ordered::limits;
use crate::probe::{check_cluster, probe_topic};
use crate::provision::provision;
use crate::topic;
use crate::transmit::{Item, transmit};
use crate::worker::{self, Worker};

/// The limit on topics that [`KafkaPublisher::unbatched_topics`] examines.
const MAX_EXAMINED_TOPICS: usize = 20;

/// Publishes to topics of one Kafka cluster. See the [crate's documentation](crate) for its guarantees.
pub struct KafkaPublisher {
    shared: Arc<Shared>,
    /// `None` for a client of the user's, whose servers are unknown.
    address: Option<String>,
    template: TopicTemplate,
    /// The calls in progress. Each runs as a separate task, so dropping the caller's future does not interrupt it.
    calls: TaskTracker,
    worker: WorkerChoice,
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
    /// Returns all validation errors, each naming its field.
    pub fn connect_with<F, Fut>(config: KafkaConfig, aws_credentials: F) -> Result<Self, Errors<ConfigError>>
    where
        F: Fn(String) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = krafka::Result<AwsMskIamCredentials>> + Send + 'static,
    {
        let region = config.aws_region.clone().unwrap_or_default();
        let msk_iam = AuthConfig::aws_msk_iam_provider(move || aws_credentials(region.clone()));
        Self::validated(config, Some(msk_iam))
    }

    fn validated(config: KafkaConfig, msk_iam: Option<AuthConfig>) -> Result<Self, Errors<ConfigError>> {
        match (config.parse_publish_settings(), config.validate_connection_settings()) {
            (Ok(template), Ok(())) => {
                let connection = ConnectionManager::new(msk_iam);
                let address = Some(broker_address("kafka", &config.brokers, &config.topic));
                Ok(Self { address, ..Self::new(config, template, connection, WorkerChoice::Own(Worker::default())) })
            }
            (publishing, connecting) => {
                let mut errors = publishing.err().unwrap_or_default();
                errors.extend(connecting.err().unwrap_or_default());
                Err(errors.into())
            }
        }
    }

    /// Uses an existing client with its own TLS, credentials or proxy.
    ///
    /// Ignores `brokers`, `client_id`, `tls` and its files, and `sasl` and its credentials. The client's
    /// `request_timeout` must be at most `confirm_timeout`; otherwise every event is `Misconfigured`.
    /// [`Publisher::close`] closes this publisher's producers and leaves the client open.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(client: Kafka, config: KafkaConfig) -> Result<Self, Errors<ConfigError>> {
        let template = config.parse_publish_settings()?;
        let connection = ConnectionManager::from_client(client);
        Ok(Self::new(config, template, connection, WorkerChoice::ProcessWide))
    }

    fn new(config: KafkaConfig, template: TopicTemplate, connection: ConnectionManager, worker: WorkerChoice) -> Self {
        let shared = Arc::new(Shared { config, connection });
        Self { shared, address: None, template, calls: TaskTracker::new(), worker }
    }

    /// Returns a message with the cause and fix for each topic that cannot use ordered batches, which send several
    /// events of one aggregate in one round trip. If the topic template has placeholders, examines up to 20 topics
    /// whose names contain its literal parts.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn unbatched_topics(&self) -> Result<Vec<String>, PublishError> {
        let template = self.template.clone();
        self.on_worker(|shared| async move { shared.batching_advice(&template).await }).await?
    }

    /// Runs `work` on the worker thread. It continues if the returned future is dropped. Fails if the publisher is
    /// closed, the thread cannot start, or the task ends without a result.
    async fn on_worker<T, F>(&self, work: impl FnOnce(Arc<Shared>) -> F) -> Result<T, PublishError>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        if self.calls.is_closed() {
            return Err(closed());
        }

        let handle = match &self.worker {
            WorkerChoice::Own(own) => own.handle()?,
            WorkerChoice::ProcessWide => worker::PROCESS_WIDE.handle()?,
        };
        let task = self.calls.spawn_on(work(Arc::clone(&self.shared)), handle);
        task.await.map_err(|_| PublishError::new(ErrorKind::Unconfirmed, "the send task ended without a result"))
    }

    /// Encodes the events that can be sent, and writes the errors of the others to `report`.
    ///
    /// With [`BatchOrder::PerAggregate`], an event must not overtake an earlier one that could not be encoded. It is
    /// deferred instead.
    fn encode_all(&self, events: &[Envelope], order: BatchOrder, report: &mut PublishReport) -> Encoded {
        let mut items = Vec::with_capacity(events.len());
        let mut event_indices = Vec::with_capacity(events.len());
        // With `BatchOrder::Any` this stays empty, so no item has a predecessor and no event is deferred.
        let mut latest_by_aggregate = HashMap::default();

        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let previous = match latest_by_aggregate.get(&aggregate) {
                None => None,
                Some(LatestEvent::Item(at)) => Some(*at),
                Some(LatestEvent::Failed) => {
                    report.set(index, Err(PublishError::deferred()));
                    continue;
                }
            };

            let latest = match encode(event, &self.template, &self.shared.config) {
                Ok(record) => {
                    items.push(Item { record, previous });
                    event_indices.push(index);
                    LatestEvent::Item(items.len() - 1)
                }
                Err(error) => {
                    report.set(index, Err(error));
                    LatestEvent::Failed
                }
            };

            if order == BatchOrder::PerAggregate {
                latest_by_aggregate.insert(aggregate, latest);
            }
        }

        Encoded { items, event_indices }
    }

    /// The maximum duration of a publish: connecting, fetching topic metadata and waiting for acknowledgements.
    fn max_publish_time(&self) -> Duration {
        let config = &self.shared.config;
        let connecting = config.connect_timeout.saturating_mul(2);
        let fetching_metadata = config.connect_timeout;
        connecting.saturating_add(fetching_metadata).saturating_add(config.confirm_timeout)
    }
}

#[async_trait]
impl Publisher for KafkaPublisher {
    fn describe(&self) -> String {
        format!("Kafka topic `{}`", self.template.as_str())
    }

    fn address(&self) -> Option<String> {
        self.address.clone()
    }

    fn capabilities(&self) -> Capabilities {
        // The cautious default promises neither order within a batch nor deduplication.
        Capabilities::CAUTIOUS.with_max_event_bytes(self.shared.config.max_payload_bytes()).with_publish_duration(
            self.max_publish_time(),
            "confirm_timeout",
            "confirm_timeout + 3 × connect_timeout",
        )
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        if self.template.is_static() {
            return Cow::Borrowed(self.template.as_str());
        }

        match topic::render(&self.template, event, &self.shared.config.format) {
            Ok(topic) => Cow::Owned(topic),
            // `publish` rejects this event, so the template can stand in for its topic.
            Err(_) => Cow::Borrowed(self.template.as_str()),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let Encoded { items, event_indices } = self.encode_all(events, BatchOrder::of(events), &mut report);
        if items.is_empty() {
            return report;
        }

        let deadline = Instant::now() + self.max_publish_time();
        let sending = self.on_worker(|shared| async move { shared.send(items, deadline).await });

        // The sending task enforces `deadline` itself. This later timeout expires only if the runtime is overloaded.
        let grace_period = self.shared.config.connect_timeout;
        let outcomes = match timeout_at(deadline + grace_period, sending).await {
            Ok(Ok(outcomes)) => outcomes,
            Ok(Err(error)) => vec![Err(error); event_indices.len()],
            // An event that has no outcome in the report counts as unconfirmed.
            Err(_) => return report,
        };

        for (index, outcome) in event_indices.into_iter().zip(outcomes) {
            report.set(index, outcome);
        }
        report
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.shared.connection.limits.may_batch(&self.topic(event), &self.shared.config)
    }

    async fn check(&self) -> Result<(), PublishError> {
        let static_topic = self.template.is_static().then(|| self.template.as_str().to_owned());

        self.on_worker(|shared| async move {
            let session = shared.connection.session(&shared.config).await?;
            match static_topic {
                Some(topic) => probe_topic(&session, &topic, &shared.config).await,
                None => check_cluster(&session, &shared.config).await,
            }
        })
        .await?
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        let template = self.template.as_str();
        let mut topics = self.shared.config.provision_topics.clone();
        if self.template.is_static() && !topics.iter().any(|topic| topic == template) {
            topics.insert(0, template.to_owned());
        }

        if topics.is_empty() {
            let advice = "the name depends on the event; list the topics in `provision_topics`";
            return Ok(vec![BrokerObject::new("topic", template, ObjectState::Manual).with_detail(advice)]);
        }

        self.on_worker(|shared| async move {
            let session = shared.connection.session(&shared.config).await?;
            provision(&session.admin, &topics, &shared.config, mode).await
        })
        .await?
    }

    async fn close(&self) {
        self.calls.close();
        if timeout(self.max_publish_time(), self.calls.wait()).await.is_err() {
            tracing::warn!("closing the connection to kafka while events are outstanding");
        }

        self.shared.connection.close(&self.shared.config).await;
    }
}

impl fmt::Debug for KafkaPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaPublisher").field("config", &self.shared.config).finish_non_exhaustive()
    }
}

/// The thread on which a publisher runs.
enum WorkerChoice {
    Own(Worker),
    /// The one thread of all publishers whose client the application has supplied.
    ProcessWide,
}

/// The part of the publisher that its tasks on the worker thread use.
struct Shared {
    config: KafkaConfig,
    connection: ConnectionManager,
}

impl Shared {
    async fn send(&self, items: Vec<Item>, deadline: Instant) -> Vec<Outcome> {
        match self.connection.session(&self.config).await {
            Ok(session) => transmit(&session, &self.connection.limits, &items, deadline, &self.config).await,
            Err(error) => vec![Err(error); items.len()],
        }
    }

    /// Returns advice for each topic whose size limit cannot be read. An ordered batch must stay within that limit, so
    /// such a topic cannot use ordered batches.
    async fn batching_advice(&self, template: &TopicTemplate) -> Result<Vec<String>, PublishError> {
        // Connect first, so that an unreachable cluster is an error whatever the settings are.
        let config = &self.config;
        let session = self.connection.session(config).await?;

        let must_read_limits = config.ordered_batches && config.topic_max_bytes.is_none();
        if !must_read_limits {
            return Ok(Vec::new());
        }

        let options = ListTopicsOptions::default().timeout(config.connect_timeout);
        let listed = session
            .admin
            .list_topics(options)
            .await
            .map_err(|error| unavailable("cannot list topics").with_source(error))?;
        let topics: Vec<&str> = listed
            .iter()
            .map(String::as_str)
            .filter(|topic| topic::may_render(template, topic))
            .take(MAX_EXAMINED_TOPICS)
            .collect();

        let mut advice = Vec::new();
        for (topic, limit) in limits::fetch(&session.admin, &topics, config).await {
            if let Err(error) = limit {
                advice.push(error.advice(topic));
            }
        }
        Ok(advice)
    }
}

/// The events of one call that can be sent.
struct Encoded {
    items: Vec<Item>,
    /// For each item, the index of its event in the call.
    event_indices: Vec<usize>,
}

/// What became of an aggregate's latest event while a call was encoded.
enum LatestEvent {
    /// It is the item with this index.
    Item(usize),
    /// It could not be encoded, which defers the aggregate's later events.
    Failed,
}
