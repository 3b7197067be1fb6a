//! The public publisher, which encodes events, sends them singly or in ordered batches and reports their outcomes.
//!
//! `publish` normally sends each event as a message of its own. An ordered batch may have several events of one
//! aggregate, which it sends as a JetStream batch where that is safe. Both record their results in `BatchState`, which
//! decides from them whether an aggregate's next events may be batched.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use async_trait::async_trait;
use outbox_core::unstable::{broker_address, unsafe_settings};
use outbox_core::{
    BatchOrder, BrokerObject, CallMode, Capabilities, Concern, ConfigError, Envelope, ErrorKind, Errors, OnUnroutable,
    Outcome, Provision, ProvisionError, PublishError, PublishReport, Publisher,
};
use tokio::time::Instant;

use crate::config::NatsConfig;
use crate::connection::{ConnectionManager, Session};
use crate::encode::Encoder;
use crate::error::closed_error;
use crate::interest::{Interest, Snapshot};
use crate::ordered::{BatchState, OrderedCall, safety};
use crate::probe::{self, SubjectCapture};
use crate::publisher_streams::PublisherStreams;
use crate::transmit::{QUESTION_TIMEOUT, Transmitter};

/// How long to stop listing streams after a failure, because the server logs each request that it refuses.
const LISTING_BACKOFF: Duration = Duration::from_secs(300);

/// Publishes to NATS JetStream. See the [crate's documentation](crate) for its guarantees.
pub struct NatsPublisher {
    config: Arc<NatsConfig>,
    /// `None` for a client of the user's, whose servers are unknown.
    address: Option<String>,
    encoder: Encoder,
    connection: ConnectionManager,
    transmitter: Transmitter,
    batch_state: BatchState,
    interest: Interest,
    /// When `shortage`, the check for nearly full streams, last failed to list them. `None` after a
    /// success. The lock is held during the request, so concurrent checks see each other's failure.
    listing_failed_at: tokio::sync::Mutex<Option<Instant>>,
}

impl NatsPublisher {
    /// Validates the configuration without I/O. The first publish or check connects, so a relay can start while the
    /// broker is down.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: NatsConfig) -> Result<Self, Errors<ConfigError>> {
        match (config.parse_publish_settings(), config.parse_connection_settings()) {
            (Ok(topic), Ok(params)) => {
                let address = Some(broker_address("nats", params.servers.hosts_and_ports(), &config.topic));
                Ok(Self { address, ..Self::new(Encoder::new(topic, &config), config, ConnectionManager::new(params)) })
            }
            (Err(errors), Ok(_)) | (Ok(_), Err(errors)) => Err(errors.into()),
            (Err(mut errors), Err(connection_errors)) => {
                errors.extend(connection_errors);
                Err(errors.into())
            }
        }
    }

    /// Uses an existing client with its own TLS, credentials and reconnect policy.
    ///
    /// Ignores `url`, credentials and TLS files. While the client is disconnected, every event is `Unavailable`.
    /// Permission errors are not visible through such a client and appear as `Unconfirmed`. [`Publisher::close`] leaves
    /// the client open.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(client: Client, config: NatsConfig) -> Result<Self, Errors<ConfigError>> {
        let topic = config.parse_publish_settings()?;
        Ok(Self::new(Encoder::new(topic, &config), config, ConnectionManager::from_client(client)))
    }

    fn new(encoder: Encoder, config: NatsConfig, connection: ConnectionManager) -> Self {
        let config = Arc::new(config);
        let transmitter = Transmitter::new(Arc::clone(&config));
        Self {
            config,
            address: None,
            encoder,
            connection,
            transmitter,
            batch_state: BatchState::default(),
            interest: Interest::default(),
            listing_failed_at: tokio::sync::Mutex::new(None),
        }
    }

    /// Lists the streams that may receive this publisher's events and would acknowledge them without storing them,
    /// because they have interest retention and no durable consumer. Empty if the user may not list streams.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn discarding_streams(&self) -> Result<Vec<String>, PublishError> {
        let session = self.session().await?;
        let snapshot = Snapshot::take(&session, &self.config, Instant::now() + self.config.connect_timeout).await?;
        Ok(snapshot.map(Snapshot::discarding_streams).unwrap_or_default())
    }

    /// Lists the streams with interest retention whose consumers may not match all of this publisher's subjects. Events
    /// on the other subjects wait. Empty if the user lacks permission to list streams or consumers.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn partly_consumed_streams(&self) -> Result<Vec<String>, PublishError> {
        let session = self.session().await?;
        let snapshot = Snapshot::take(&session, &self.config, Instant::now() + self.config.connect_timeout).await?;
        Ok(snapshot.map(Snapshot::partly_consumed_streams).unwrap_or_default())
    }

    /// Lists the streams that may receive this publisher's events and lack `allow_batched`, which limits each aggregate
    /// to one event per round trip. Empty if `ordered_batches` is off or the user lacks permission to list streams.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn unbatched_streams(&self) -> Result<Vec<String>, PublishError> {
        let session = self.session().await?;
        probe::unbatched_streams(&session, &self.config).await
    }

    /// Returns why `ordered_batches` would have no effect, if that is so.
    ///
    /// A batch can lose events if its stream changes its leader unnoticed. Unless the publisher can confirm that it
    /// would be told of such a change, it sends each aggregate's events one at a time.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn batching_obstacle(&self) -> Result<Option<String>, PublishError> {
        let session = self.session().await?;
        Ok(safety::obstacle(&session, &self.config).await)
    }

    /// Looks for a stream that captures any subject that the topic template can render. Returns an error text if there
    /// is none, or if `expected_stream` is set and is not among them. Placeholders appear as wildcards in the text.
    /// `None` if the user lacks permission to look up streams.
    ///
    /// The lookup does not see streams of other accounts, so treat the result as a warning.
    ///
    /// # Errors
    /// Returns the same errors as [`Publisher::check`].
    pub async fn missing_stream(&self) -> Result<Option<String>, PublishError> {
        let session = self.session().await?;
        match probe::look_up_topic(&session, &self.config).await? {
            SubjectCapture::Misconfigured(error) => Ok(Some(error.report())),
            SubjectCapture::Confirmed | SubjectCapture::Unknown => Ok(None),
        }
    }

    /// Returns the current session, connecting if necessary. Fails after `close`.
    async fn session(&self) -> Result<Arc<Session>, PublishError> {
        if self.transmitter.is_closed() {
            return Err(closed_error());
        }
        self.connection.session(&self.config).await
    }

    fn streams<'a>(&'a self, session: &'a Session, mode: Provision) -> PublisherStreams<'a> {
        PublisherStreams::new(session, &self.config, mode)
    }

    /// Returns a warning if a stream is nearly full. Returns `None` if none is, or if the streams cannot be listed.
    async fn shortage(&self) -> Option<String> {
        let mut failed_at = self.listing_failed_at.lock().await;
        if failed_at.is_some_and(|at| at.elapsed() < LISTING_BACKOFF) {
            return None;
        }

        let session = self.session().await.ok()?;
        match self.streams(&session, Provision::Inspect).fullness_warning().await {
            Ok(warning) => {
                *failed_at = None;
                warning
            }
            Err(_) => {
                *failed_at = Some(Instant::now());
                None
            }
        }
    }

    /// Sends the events, except those that `on_unroutable` keeps from a stream that would drop them.
    async fn send_unless_held(&self, session: &Arc<Session>, events: &[Envelope], order: BatchOrder) -> PublishReport {
        // Set the deadline first, so that any lookup counts toward it.
        let send_by = Instant::now() + self.config.confirm_timeout;
        let mut unroutable = match self.interest.unroutable_events(session, &self.config, self, events).await {
            Ok(unroutable) => unroutable,
            Err(error) => return self.report_unsent(events, &error),
        };
        if unroutable.is_empty() {
            return self.send(session, events, order, send_by).await;
        }

        if self.config.on_unroutable == OnUnroutable::Drop {
            let mut sent = self.send(session, events, order, send_by).await;
            let mut report = PublishReport::unfilled(events.len()).with_splits(sent.take_splits());
            for (index, outcome) in sent.into_outcomes(events.len()).into_iter().enumerate() {
                report.set(index, outcome.and_then(|receipt| unroutable.remove(&index).unwrap_or(Ok(receipt))));
            }
            return report;
        }

        let mut report = PublishReport::unfilled(events.len());
        let indexes = report_held(events, unroutable, order, &mut report);
        let others: Vec<Envelope> = indexes.iter().map(|&index| events[index].clone()).collect();
        report.merge(&indexes, self.send(session, &others, order, send_by).await);
        report
    }

    async fn send(&self, session: &Session, events: &[Envelope], order: BatchOrder, send_by: Instant) -> PublishReport {
        let report = match order {
            BatchOrder::Any => self.send_standalone(session, events, send_by).await,
            BatchOrder::PerAggregate => {
                let call = OrderedCall {
                    config: &self.config,
                    encoder: &self.encoder,
                    transmitter: &self.transmitter,
                    state: &self.batch_state,
                    session,
                    events,
                    send_by,
                    started: Instant::now(),
                };
                call.run().await
            }
        };

        if report.errors().any(|error| error.kind() == ErrorKind::Misconfigured) {
            self.interest.expire(&self.config);
        }
        report
    }

    /// Sends each event as a message of its own.
    async fn send_standalone(&self, session: &Session, events: &[Envelope], send_by: Instant) -> PublishReport {
        let started = Instant::now();
        // Sending consumes a message, so the transmitter encodes an event each time that it sends it.
        let encode = |index: usize| self.encoder.encode(&events[index]);

        // An aggregate's next events may be batched only once `record_results` has seen that these are stored. Without
        // `ordered_batches`, nothing is batched anyway, so the aggregates can stay suspended.
        self.batch_state.suspend_batching(events);
        let results = self.transmitter.publish_each(session, 0..events.len(), &encode, send_by).await;
        if self.config.ordered_batches {
            self.batch_state.record_results(session, events, &results, started);
        }

        let mut report = PublishReport::unfilled(events.len());
        self.transmitter.diagnose_and_report(session, results, &mut report).await;
        report
    }

    /// Returns a report that rejects each event that cannot be encoded. The slots of the other events are unfilled.
    fn reject_invalid(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        for (index, event) in events.iter().enumerate() {
            if let Err(rejection) = self.encoder.encode(event) {
                report.set(index, Err(rejection));
            }
        }
        report
    }

    /// Reports events that were not sent. Those that cannot be encoded are rejected, and the others fail with `error`.
    fn report_unsent(&self, events: &[Envelope], error: &PublishError) -> PublishReport {
        let mut report = self.reject_invalid(events);
        // `set` leaves a filled slot as it is.
        for index in 0..events.len() {
            report.set(index, Err(error.clone()));
        }
        report
    }
}

#[async_trait]
impl Publisher for NatsPublisher {
    fn describe(&self) -> String {
        format!("NATS JetStream subject `{}`", self.config.topic)
    }

    fn address(&self) -> Option<String> {
        self.address.clone()
    }

    fn capabilities(&self) -> Capabilities {
        // A message can wait for `confirm_timeout` twice: for its turn to be sent, and then for its acknowledgement.
        // If no acknowledgement arrives, the publisher looks up the stream to find out why.
        let longest = 2 * self.config.confirm_timeout + self.config.connect_timeout + QUESTION_TIMEOUT;

        Capabilities::CAUTIOUS
            .deduplicating()
            .with_calls(CallMode::PipelinedBatches)
            .with_max_event_bytes(self.config.max_message_bytes)
            .with_publish_duration(
                longest,
                "confirm_timeout",
                "2 × confirm_timeout + connect_timeout + 2s stream lookup",
            )
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        let template = self.encoder.topic();
        if template.is_static() {
            return Cow::Borrowed(template.as_str());
        }

        match template.render(event) {
            Ok(subject) => Cow::Owned(subject),
            // Any text will do here, because `publish` rejects this event.
            Err(_) => Cow::Borrowed(template.as_str()),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let order = BatchOrder::of(events);

        // An event that cannot be encoded is rejected with or without a connection, so connect only for a valid one. In
        // an ordered batch, `OrderedCall` rejects it once there is a session.
        if order == BatchOrder::Any && events.iter().all(|event| self.encoder.encode(event).is_err()) {
            return self.reject_invalid(events);
        }

        match self.session().await {
            Ok(session) => self.send_unless_held(&session, events, order).await,
            Err(error) if order == BatchOrder::Any => self.report_unsent(events, &error),
            Err(error) => PublishReport::all_failed(events.len(), &error),
        }
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.config.ordered_batches && self.batch_state.can_batch(event, || self.topic(event))
    }

    async fn check(&self) -> Result<(), PublishError> {
        let session = self.session().await?;
        let topic = self.encoder.topic();
        let fixed_subject = topic.is_static().then(|| topic.as_str());
        probe::check_health(&session, fixed_subject, &self.config).await
    }

    async fn warnings(&self, concern: Concern) -> Vec<String> {
        match concern {
            Concern::Space => self.shortage().await.into_iter().collect(),
            Concern::Settings => unsafe_settings(self).await,
            _ => Vec::new(),
        }
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        let session = self.session().await?;
        self.streams(&session, mode).provision().await
    }

    async fn close(&self) {
        self.transmitter.close().await;
        self.connection.close(&self.config).await;
    }
}

/// Reports the `held` events, and defers those that must not overtake them. Returns the indexes of the others.
fn report_held(
    events: &[Envelope],
    mut held: HashMap<usize, Outcome>,
    order: BatchOrder,
    report: &mut PublishReport,
) -> Vec<usize> {
    let mut held_aggregates = HashSet::new();
    let mut others = Vec::new();

    for (index, event) in events.iter().enumerate() {
        let aggregate = (&event.aggregate_type, &event.aggregate_id);
        if matches!(order, BatchOrder::PerAggregate) && held_aggregates.contains(&aggregate) {
            report.set(index, Err(PublishError::deferred()));
        } else if let Some(outcome) = held.remove(&index) {
            report.set(index, outcome);
            held_aggregates.insert(aggregate);
        } else {
            others.push(index);
        }
    }
    others
}

impl fmt::Debug for NatsPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}
