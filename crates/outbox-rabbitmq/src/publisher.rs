//! The public publisher, which encodes events, distributes them over channels and reports their outcomes.
//!
//! A publish call does not use a channel itself. It splits its messages into jobs, so that several channels can send
//! them in parallel, and adds those to a queue that all calls share. Workers take jobs from that queue, send them and
//! reply with the outcomes. At most `channels` workers run at a time, each on one channel.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use lapin::types::ShortString;
use outbox_core::unstable::broker_address;
use outbox_core::{
    BrokerObject, Capabilities, Concern, ConfigError, Envelope, ErrorKind, Errors, ObjectState, Outcome, Provision,
    ProvisionError, PublishError, PublishReport, Publisher, TopicTemplate,
};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use crate::binding::Binding;
use crate::binding_watch::BindingWatch;
use crate::config::RabbitMqConfig;
use crate::connection::{CallerUnsentMessages, ConnectionManager, blocked, unavailable};
use crate::encode::{self, Message, properties};
use crate::job_queue::{Closed, JobQueue};
use crate::provision::Provisioner;
use crate::worker::{Shared, Worker};

/// The minimum size of the jobs that a batch is split into. Smaller jobs only add round trips.
const MIN_EVENTS_PER_CHANNEL: usize = 64;

/// Publishes to one RabbitMQ exchange. See the [crate's documentation](crate) for its guarantees.
pub struct RabbitMqPublisher {
    shared: Arc<Shared>,
    /// `None` for a client of the user's, whose servers are unknown.
    address: Option<String>,
    topic: TopicTemplate,
}

impl RabbitMqPublisher {
    /// Validates the configuration without I/O. The first publish or check connects, so a relay can start while the
    /// broker is down.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: RabbitMqConfig) -> Result<Self, Errors<ConfigError>> {
        match (config.parse_publish_settings(), config.parse_connection_settings()) {
            (Ok(topic), Ok(uris)) => {
                let nodes = uris.iter().map(|uri| format!("{}:{}", uri.authority.host, uri.authority.port));
                let vhost = uris.first().map_or("/", |uri| uri.vhost.as_str());
                let target = format!("{vhost} {} {}", config.exchange, config.topic);
                let address = Some(broker_address("rabbitmq", nodes, &target));
                Ok(Self { address, ..Self::new(config, topic, ConnectionManager::new(uris))? })
            }
            (publishing, connecting) => {
                let mut errors = publishing.err().unwrap_or_default();
                errors.extend(connecting.err().unwrap_or_default());
                Err(errors.into())
            }
        }
    }

    /// Uses an existing connection with its own TLS, credentials or proxy.
    ///
    /// Ignores `url`, `heartbeat` and TLS files. Once the connection is lost, every event is `Unavailable` unless the
    /// client library's `enable_auto_recover` restores it. [`Publisher::close`] closes the connection.
    ///
    /// A channel that the broker closes, for example because the exchange is missing, cannot be reused. The connection
    /// becomes unusable after `channel_max` such closures. That is 2047 by default, which a missing exchange uses up in
    /// about an hour.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(connection: lapin::Connection, config: RabbitMqConfig) -> Result<Self, Errors<ConfigError>> {
        let topic = config.parse_publish_settings()?;
        Self::new(config, topic, ConnectionManager::from_connection(connection))
    }

    fn new(
        config: RabbitMqConfig,
        topic: TopicTemplate,
        connections: ConnectionManager,
    ) -> Result<Self, Errors<ConfigError>> {
        let exchange = ShortString::try_new(config.exchange.as_str())
            .map_err(|error| vec![ConfigError::new("exchange", error.to_string())])?;

        Ok(Self {
            shared: Arc::new(Shared {
                config,
                exchange,
                connections,
                bindings: BindingWatch::default(),
                queue: JobQueue::default(),
            }),
            address: None,
            topic,
        })
    }

    /// The maximum duration of a publish. Three steps before the confirms can each take `connect_timeout`: waiting for
    /// another caller's connection attempt, connecting, and opening a channel.
    fn max_publish_time(&self) -> Duration {
        let config = &self.shared.config;
        config.confirm_timeout.saturating_add(config.connect_timeout.saturating_mul(3))
    }

    fn message_for(&self, event: &Envelope) -> Result<Message, PublishError> {
        let config = &self.shared.config;
        let message =
            encode::encode(event, &self.topic, &config.format, &config.cloudevents_prefix, config.max_message_bytes)?;
        properties::copy_from_headers(message, event, &config.properties_from_headers)
    }

    /// Splits the messages into at most one job per channel, and queues each job. Each message comes with the index of
    /// its event. If the publisher is closed, the job's events fail in `report` instead.
    fn queue_jobs(&self, messages: Vec<(usize, Message)>, report: &mut PublishReport) -> Vec<PendingJob> {
        let channels = usize::from(self.shared.config.channels);
        let per_job = messages.len().div_ceil(channels).max(MIN_EVENTS_PER_CHANNEL);
        let job_count = messages.len().div_ceil(per_job);

        let mut remaining = messages.into_iter();
        let mut jobs = Vec::new();
        for _ in 0..job_count {
            let (indices, job_messages): (Vec<usize>, Vec<Message>) = remaining.by_ref().take(per_job).unzip();
            let (reply, receiver) = oneshot::channel();

            match self.shared.queue.push(job_messages, reply, channels) {
                Ok(queued) => {
                    if queued.needs_worker {
                        Worker::spawn(Arc::clone(&self.shared));
                    }
                    jobs.push(PendingJob { indices, ticket: queued.ticket, receiver });
                }
                Err(Closed) => {
                    for index in indices {
                        report.set(index, Err(closed()));
                    }
                }
            }
        }
        jobs
    }

    /// Waits for the outcomes of a job, and enters them in `report`.
    async fn report_outcomes(&self, mut job: PendingJob, deadline: Instant, report: &mut PublishReport) {
        let outcomes = match self.wait_for_outcomes(&mut job, deadline).await {
            Ok(outcomes) => outcomes,
            Err(error) => vec![Err(error); job.indices.len()],
        };

        for (index, outcome) in job.indices.into_iter().zip(outcomes) {
            report.set(index, outcome);
        }
    }

    /// Waits until `deadline` for a worker's reply. An error applies to every event of the job.
    async fn wait_for_outcomes(&self, job: &mut PendingJob, deadline: Instant) -> Result<Vec<Outcome>, PublishError> {
        if let Ok(reply) = timeout_at(deadline, &mut job.receiver).await {
            return reply
                .map_err(|_| PublishError::new(ErrorKind::Unconfirmed, "the send task ended without a result"));
        }

        // The deadline has passed. If no worker has taken the job yet, withdrawing it ensures that nothing is sent.
        let waited = self.max_publish_time();
        let was_still_queued = self.shared.queue.withdraw(job.ticket);
        if was_still_queued {
            let detail = format!("no channel was free within {waited:?}; nothing was sent");
            Err(PublishError::new(ErrorKind::Throttled, detail))
        } else {
            Err(PublishError::new(ErrorKind::Unconfirmed, format!("no response within {waited:?}")))
        }
    }

    /// Provisions the queue when publishing to the default exchange, which delivers each message to the queue that its
    /// routing key names. If the key has placeholders, the queues' names are not known in advance.
    async fn provision_named_queue(&self, provisioner: &Provisioner<'_>) -> Result<BrokerObject, ProvisionError> {
        let name = self.topic.as_str();
        if self.topic.is_static() {
            provisioner.provision_queue(name).await
        } else {
            Ok(manual_queue(name, "provision each queue from its consumer"))
        }
    }
}

/// A queued job whose outcomes have not arrived yet.
struct PendingJob {
    /// The positions of the job's events in the batch.
    indices: Vec<usize>,
    /// Identifies the job in the queue.
    ticket: u64,
    receiver: oneshot::Receiver<Vec<Outcome>>,
}

#[async_trait]
impl Publisher for RabbitMqPublisher {
    fn describe(&self) -> String {
        format!("RabbitMQ exchange `{}`, routing key `{}`", self.shared.config.exchange, self.topic.as_str())
    }

    fn address(&self) -> Option<String> {
        self.address.clone()
    }

    fn capabilities(&self) -> Capabilities {
        // The cautious default promises neither order within a batch nor deduplication.
        Capabilities::CAUTIOUS.with_max_event_bytes(self.shared.config.max_message_bytes).with_publish_duration(
            self.max_publish_time(),
            "confirm_timeout",
            "confirm_timeout + 3 × connect_timeout",
        )
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        if self.topic.is_static() {
            return Cow::Borrowed(self.topic.as_str());
        }

        match self.topic.render(event) {
            Ok(routing_key) => Cow::Owned(routing_key),
            // `publish` rejects this event, so the template can stand in for its key.
            Err(_) => Cow::Borrowed(self.topic.as_str()),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());

        let mut messages = Vec::new();
        for (index, event) in events.iter().enumerate() {
            match self.message_for(event) {
                Ok(message) => messages.push((index, message)),
                Err(error) => report.set(index, Err(error)),
            }
        }

        let deadline = Instant::now() + self.max_publish_time();
        let jobs = self.queue_jobs(messages, &mut report);

        for job in jobs {
            self.report_outcomes(job, deadline, &mut report).await;
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.shared.queue.is_closed() {
            return Err(closed());
        }

        let session = self.shared.connections.session(&self.shared.config).await?;
        if session.is_blocked() {
            return Err(blocked());
        }

        session.check_exchange(&self.shared.config, CallerUnsentMessages::NONE).await
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        if self.shared.queue.is_closed() {
            return Err(closed().into());
        }

        let config = &self.shared.config;
        let session = self.shared.connections.session(config).await?;
        let provisioner = Provisioner::new(session.connection(), mode, config.connect_timeout, config.exchange_type);

        if config.uses_default_exchange() {
            return Ok(vec![self.provision_named_queue(&provisioner).await?]);
        }

        let exchanges = std::slice::from_ref(&config.exchange);
        let bindings: Vec<_> = config.bindings.iter().map(|binding| Binding::parse(binding)).collect();
        let mut objects = provisioner.provision_all(exchanges, &bindings).await?;

        if bindings.is_empty() {
            let advice = "list the consumers' queues in `bindings`, unless they declare or provision their own";
            objects.push(manual_queue("*", advice));
        }
        Ok(objects)
    }

    /// Settings can be compared only by declaring the object, which would recreate one that has just been deleted.
    async fn warnings(&self, _: Concern) -> Vec<String> {
        Vec::new()
    }

    async fn close(&self) {
        self.shared.queue.close();

        // Wait for the workers to exit. Each of their steps has its own timeout, so this one expires only if the
        // runtime is overloaded.
        if timeout(self.max_publish_time(), self.shared.queue.wait_for_workers()).await.is_err() {
            tracing::warn!("closing the connection to rabbitmq while confirms are outstanding");
        }

        self.shared.connections.close(&self.shared.config).await;
    }
}

impl fmt::Debug for RabbitMqPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqPublisher").field("config", &self.shared.config).finish_non_exhaustive()
    }
}

fn closed() -> PublishError {
    unavailable("the publisher is closed")
}

/// Describes a queue that the publisher cannot provision.
fn manual_queue(name: &str, advice: &str) -> BrokerObject {
    BrokerObject::new("queue", name, ObjectState::Manual).with_detail(advice)
}
