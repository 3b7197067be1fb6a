//! The public publisher, which encodes events and sends each aggregate's request with bounded concurrency.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use google_cloud_auth::credentials::Credentials;
use outbox_core::unstable::{Receivers, broker_address, unroutable};
use outbox_core::{
    BatchOrder, BrokerObject, Capabilities, ConfigError, Envelope, ErrorKind, Errors, Outcome, Provision,
    ProvisionError, PublishError, PublishReport, Publisher, Receipt,
};
use serde::de::IgnoredAny;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use crate::batch::{self, Batch, Encoded};
use crate::client::{Api, Client};
use crate::config::PubSubConfig;
use crate::credentials::Authentication;
use crate::encode::{MAX_MESSAGE_BYTES, Message, encode};
use crate::error::Failure;
use crate::provision;
use crate::retention::find_receiver;
use crate::topic::Topics;

/// The name that the health check asks for in place of a template. The topic need not exist.
const PROBE_TOPIC: &str = "outbox-relay-check";

/// Publishes to Pub/Sub topics. See the [crate's documentation](crate) for its guarantees.
pub struct PubSubPublisher {
    config: PubSubConfig,
    topics: Topics,
    client: Client,
    receivers: Receivers,
    /// Limits concurrency: each request in flight holds one permit.
    slots: Semaphore,
    is_closed: AtomicBool,
}

impl PubSubPublisher {
    /// Validates the configuration and creates a publisher that uses Application Default Credentials. The only I/O is
    /// reading CA certificates. The first publish or check connects, so a relay can start while Pub/Sub is unavailable.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: PubSubConfig) -> Result<Self, Errors<ConfigError>> {
        Self::new(config, Authentication::Default(Arc::default()))
    }

    /// Like [`connect`](Self::connect), with the application's own credentials.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect_with(config: PubSubConfig, credentials: Credentials) -> Result<Self, Errors<ConfigError>> {
        Self::new(config, Authentication::Given(credentials))
    }

    fn new(config: PubSubConfig, authentication: Authentication) -> Result<Self, Errors<ConfigError>> {
        let topics = config.validate()?;

        // The emulator uses plain HTTP, and a token must not travel unencrypted.
        let authentication = if config.is_emulator() { Authentication::Anonymous } else { authentication };
        let client = Client::new(&config, authentication).map_err(|error| vec![error])?;

        let slots = Semaphore::new(config.max_in_flight);
        Ok(Self { config, topics, client, receivers: Receivers::default(), slots, is_closed: AtomicBool::new(false) })
    }

    /// Asks Pub/Sub whether the account may publish to the topic, unless that is a template. [`Publisher::check`] does
    /// not ask, because the answer is only advisory, and a wrong one must not stop delivery.
    ///
    /// # Errors
    /// Returns `Misconfigured` if it may not or the topic is missing, and `Unavailable` without credentials.
    #[doc(hidden)]
    pub async fn check_permission(&self) -> Result<(), PublishError> {
        if !self.topics.is_static() {
            return Ok(());
        }

        let api = self.authenticate().await?;
        match provision::publish_denial(&api, &self.client.topic_path(&self.config.topic)).await {
            Some(denial) => Err(PublishError::new(ErrorKind::Misconfigured, denial)),
            None => Ok(()),
        }
    }

    fn encode(&self, event: &Envelope) -> Result<Encoded, PublishError> {
        Ok(Encoded { topic: self.topics.render(event)?, message: encode(event, &self.config.format)? })
    }

    /// Sends the batches concurrently, and records their outcomes. Takes at most twice `request_timeout`.
    async fn send_all(&self, batches: Vec<Batch>, order: BatchOrder, report: &mut PublishReport) {
        if batches.is_empty() {
            return;
        }

        let start_by = Instant::now() + self.config.request_timeout;
        let api = match self.authenticate().await {
            Ok(api) => api,
            Err(error) => {
                for index in batches.into_iter().flat_map(|batch| batch.indices) {
                    report.set(index, Err(error.clone()));
                }
                return;
            }
        };

        // The semaphore limits concurrency, and grants permits in this order.
        let mut sending = FuturesUnordered::new();
        for batch in batches {
            let api = &api;
            sending.push(async move {
                let outcomes = self.send_batch(api, &batch, order, start_by).await;
                batch.indices.into_iter().zip(outcomes)
            });
        }

        while let Some(outcomes) = sending.next().await {
            for (index, outcome) in outcomes {
                report.set(index, outcome);
            }
        }
    }

    /// Sends one batch if it can start in time, and returns an outcome for each of its messages.
    async fn send_batch(&self, api: &Api<'_>, batch: &Batch, order: BatchOrder, start_by: Instant) -> Vec<Outcome> {
        let count = batch.messages.len();
        let _slot = match self.acquire_slot(start_by).await {
            Ok(slot) => slot,
            Err(error) => return vec![Err(error); count],
        };

        let receipt = match self.admit(api, &batch.topic, start_by).await {
            Ok(receipt) => receipt,
            Err(error) => return vec![Err(error); count],
        };

        let mut outcomes = Vec::with_capacity(count);
        while outcomes.len() < count {
            let remaining = &batch.messages[outcomes.len()..];
            let (prefix_len, outcome) = self.send_valid_prefix(api, &batch.topic, remaining, start_by).await;

            let outcome_of_rest = match order {
                BatchOrder::PerAggregate => Some(Err(PublishError::deferred())),
                BatchOrder::Any if outcome.is_err() && !has_invalid_message(&outcome) => Some(outcome.clone()),
                BatchOrder::Any if Instant::now() >= start_by => Some(Err(self.too_late_error())),
                BatchOrder::Any => None,
            };

            outcomes.resize(outcomes.len() + prefix_len, outcome.map(|_| receipt.clone()));
            if let Some(outcome) = outcome_of_rest {
                outcomes.resize(count, outcome);
            }
        }
        outcomes
    }

    /// Sends the messages, or a prefix of them that has no invalid one. Returns the prefix's length and its outcome.
    ///
    /// Pub/Sub refuses a whole request for one invalid message, stores nothing, and does not say which it is. The
    /// request is then halved repeatedly, until it has another outcome or only one message is left to blame.
    async fn send_valid_prefix(
        &self,
        api: &Api<'_>,
        topic: &str,
        messages: &[Message],
        start_by: Instant,
    ) -> (usize, Outcome) {
        let mut prefix_len = messages.len();
        loop {
            let outcome = self.send_request(api, topic, &messages[..prefix_len]).await;
            let should_halve = prefix_len > 1 && has_invalid_message(&outcome);
            if !should_halve {
                return (prefix_len, outcome);
            }

            prefix_len /= 2;
            if Instant::now() >= start_by {
                return (prefix_len, Err(self.too_late_error()));
            }
        }
    }

    /// Returns the receipt for the events that Pub/Sub accepts for this topic, or the reason not to send them. Most
    /// calls do no I/O.
    async fn admit(&self, api: &Api<'_>, topic: &str, start_by: Instant) -> Outcome {
        let lookup = async {
            // After a long wait for a slot, a timeout would not show that the lookup is at fault.
            let is_late = Instant::now() + self.config.request_timeout / 4 > start_by;

            match timeout_at(start_by, find_receiver(api, &self.client.topic_path(topic))).await {
                Ok(Ok(presence)) => Ok(Some(presence)),
                Ok(Err(failure)) if failure.status() == Some("NOT_FOUND") => Err(self.to_publish_error(failure, topic)),
                Err(_) if is_late => Err(self.too_late_error()),
                Ok(Err(_)) | Err(_) => Ok(None),
            }
        };
        let proof = self.receivers.proof_of_absence(topic, || Instant::now().into_std(), |found| *found, lookup);
        if proof.await?.is_none() {
            return Ok(Receipt::confirmed());
        }

        let problem = format!("topic `{topic}` has no subscription and no retention, so Pub/Sub would drop its events");
        unroutable(self.config.on_unroutable, topic, &problem, "add either")
    }

    async fn acquire_slot(&self, start_by: Instant) -> Result<SemaphorePermit<'_>, PublishError> {
        let Ok(Ok(slot)) = timeout_at(start_by, self.slots.acquire()).await else { return Err(self.too_late_error()) };

        self.check_open()?;
        Ok(slot)
    }

    async fn send_request(&self, api: &Api<'_>, topic: &str, messages: &[Message]) -> Outcome {
        match api.publish(topic, messages).await {
            Ok(()) => Ok(Receipt::confirmed()),
            Err(failure) => {
                let error = self.to_publish_error(failure, topic);
                self.receivers.forget_after(topic, &error);
                Err(error)
            }
        }
    }

    fn too_late_error(&self) -> PublishError {
        let waited = self.config.request_timeout;
        PublishError::new(ErrorKind::Throttled, format!("earlier requests took {waited:?}, so the event was not sent"))
    }

    /// Converts a failure. If it may concern only one of a template's topics, the error names that topic, so that the
    /// relay pauses only that one. A quota applies to the whole project, so its error names none and slows the route.
    fn to_publish_error(&self, failure: Failure, topic: &str) -> PublishError {
        let is_from_api = failure.status().is_some();
        let error = failure.into_publish_error();

        // `Misconfigured` covers a missing topic or permission, and `Unconfirmed` a server error or timeout. Either may
        // affect just this topic.
        let is_about_topic = is_from_api && matches!(error.kind(), ErrorKind::Misconfigured | ErrorKind::Unconfirmed);
        if is_about_topic && !self.topics.is_static() { error.with_topic(topic) } else { error }
    }

    async fn authenticate(&self) -> Result<Api<'_>, PublishError> {
        self.check_open()?;
        self.client.authenticate().await
    }

    fn check_open(&self) -> Result<(), PublishError> {
        if self.is_closed.load(Ordering::Acquire) {
            return Err(PublishError::new(ErrorKind::Unavailable, "the publisher is closed"));
        }
        Ok(())
    }
}

#[async_trait]
impl Publisher for PubSubPublisher {
    fn describe(&self) -> String {
        let server = if self.config.is_emulator() { "Pub/Sub emulator" } else { "Pub/Sub" };
        format!("{server} topic `{}`", self.client.topic_path(&self.config.topic))
    }

    fn address(&self) -> Option<String> {
        let topic = self.client.topic_path(&self.config.topic);
        Some(broker_address("pubsub", self.config.endpoint_url.as_deref(), &topic))
    }

    fn capabilities(&self) -> Capabilities {
        // A request waits for a free slot, and then for the response.
        Capabilities::CAUTIOUS.with_max_event_bytes(MAX_MESSAGE_BYTES).with_publish_duration(
            2 * self.config.request_timeout,
            "request_timeout",
            "2 × request_timeout",
        )
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        if !self.topics.is_static()
            && let Ok(name) = self.topics.render(event)
        {
            return Cow::Owned(name);
        }
        Cow::Borrowed(&self.config.topic)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let order = BatchOrder::of(events);
        let batches = match order {
            BatchOrder::Any => batch::group_in_any_order(events, |event| self.encode(event), &mut report),
            BatchOrder::PerAggregate => batch::group(events, |event| self.encode(event), &mut report),
        };

        self.send_all(batches, order, &mut report).await;
        report
    }

    fn accepts_ordered_batches(&self, _: &Envelope) -> bool {
        true
    }

    /// Checks that Pub/Sub is reachable and accepts the credentials. Also checks that the topic exists, unless its name
    /// is a template or the account may only publish.
    async fn check(&self) -> Result<(), PublishError> {
        let api = self.authenticate().await?;
        let topic = if self.topics.is_static() { &self.config.topic } else { PROBE_TOPIC };
        let Err(failure) = api.get::<IgnoredAny>(&self.client.topic_path(topic)).await else { return Ok(()) };

        if failure.denies_every_request() {
            return Err(failure.into_check_error());
        }

        match failure.status() {
            // Reading a topic has its own permission and its own quota, so publishing may still work.
            Some("PERMISSION_DENIED" | "RESOURCE_EXHAUSTED") => Ok(()),
            Some("NOT_FOUND") if !self.topics.is_static() => Ok(()),
            _ => Err(failure.into_check_error()),
        }
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        if !self.topics.is_static() {
            return Ok(vec![provision::templated_topic(&self.config)]);
        }

        let api = self.authenticate().await?;
        provision::run(&api, &self.client, &self.config, mode).await
    }

    async fn close(&self) {
        self.is_closed.store(true, Ordering::Release);

        // Acquiring every permit waits for the requests in flight, each of which has its own timeout. Queued requests
        // get their permits first, see that the publisher is closed and release them.
        let all = u32::try_from(self.config.max_in_flight).unwrap_or(u32::MAX);
        if timeout(self.config.request_timeout * 2, self.slots.acquire_many(all)).await.is_err() {
            tracing::warn!("closing the Pub/Sub publisher with requests still in flight");
        }
    }
}

/// Whether a request could not be encoded, or Pub/Sub refused it as invalid or too large.
fn has_invalid_message(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Failed)
}

impl fmt::Debug for PubSubPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PubSubPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}
