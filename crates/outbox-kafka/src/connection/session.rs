//! A connected Kafka client with its producers and its health. All publish calls share one session.
//!
//! After a request gets no response, the next publish must first run a probe, to check that the cluster responds. After
//! an error that the client itself may have caused, the session is broken, and the connection manager replaces it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use krafka::Kafka;
use krafka::admin::AdminClient;
use krafka::producer::Producer;
use outbox_core::{ErrorKind, PublishError};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::timeout;

use super::connector::advertised_addresses;
use super::producers::{ProducerKind, Producers};
use super::topics::VerifiedTopics;
use crate::config::KafkaConfig;
use crate::error::{Stage, classify, unavailable, with_remedy};
use crate::pacer::Pacer;

pub(crate) const QUOTA_EXCEEDED: &str =
    "kafka is throttling this client because it exceeds a quota (producer_byte_rate or request_percentage)";

pub(super) const NO_CONNECTION: &str = "no connection to kafka";

/// A Kafka client and its idempotent producers.
pub(crate) struct Session {
    pub(super) kafka: Kafka,
    pub(crate) admin: AdminClient,
    pub(super) producers: Producers,
    /// Limits the unacknowledged bytes, so that records do not time out while a broker enforces a quota.
    pub(crate) pacer: Pacer,
    /// The topics whose partition count the client is known to have right.
    verified_topics: Mutex<VerifiedTopics>,
    /// Set after a request got no response. A probe must then run before more records are queued. Otherwise they would
    /// wait in the client for an unavailable broker, and it would be unknown whether they were sent.
    probe_required: AtomicBool,
    /// Set if the session must be replaced.
    broken: AtomicBool,
}

impl Session {
    pub(super) async fn open(kafka: Kafka, config: &KafkaConfig, time_limit: Duration) -> Result<Self, PublishError> {
        let producers = Producers::new(kafka.clone());

        // Creating the producer requests a producer ID. That is the first request to an address that the cluster
        // advertises, rather than to the bootstrap server, so a failure here lists the advertised addresses.
        let creating = producers.get_or_create(ProducerKind::Batched, config);
        if let Err(error) = with_timeout(creating, time_limit, NO_CONNECTION).await {
            return Err(with_advertised_addresses(error, &kafka).await);
        }

        Ok(Self {
            admin: kafka.admin(),
            kafka,
            producers,
            pacer: Pacer::new(),
            verified_topics: Mutex::default(),
            probe_required: AtomicBool::new(false),
            broken: AtomicBool::new(false),
        })
    }

    /// Returns the producer of this kind, creating it on first use.
    pub(crate) async fn producer(
        &self,
        kind: ProducerKind,
        config: &KafkaConfig,
    ) -> Result<Arc<Producer>, PublishError> {
        if let Some(producer) = self.producers.get(kind) {
            return Ok(producer);
        }
        with_timeout(self.producers.get_or_create(kind, config), config.connect_timeout, "cannot create a producer")
            .await
    }

    /// Returns the `Batched` producer for a publish call to hold. If the call has to share it, another is created in
    /// the background for later calls, so that a slow broker cannot delay this one.
    pub(crate) fn batched_producer(self: &Arc<Self>, config: &KafkaConfig) -> Arc<Producer> {
        // `open` fails unless it has created the first one, and `renew` only replaces it.
        let (producer, is_busy) = self.producers.least_busy_batched().expect("a session has a batched producer");

        if is_busy && self.producers.can_add_batched() {
            let session = Arc::clone(self);
            let config = config.clone();
            tokio::spawn(async move { session.producers.add_batched(&config).await });
        }
        producer
    }

    /// Passes the client's current throttle delay to the pacer.
    pub(crate) fn record_throttle_delay(&self) {
        self.pacer.record_total_delay(self.kafka.metrics().connections.throttle_delay_ms);
    }

    /// Records the throttle delay, and then returns whether a broker has recently delayed this client for a quota.
    pub(crate) fn measure_throttling(&self) -> bool {
        self.record_throttle_delay();
        self.pacer.is_throttled()
    }

    pub(crate) fn is_probe_required(&self) -> bool {
        self.probe_required.load(Ordering::Relaxed)
    }

    pub(crate) fn require_probe(&self) {
        self.probe_required.store(true, Ordering::Relaxed);
    }

    pub(crate) fn clear_probe_requirement(&self) {
        self.probe_required.store(false, Ordering::Relaxed);
    }

    /// Whether a broker may have [acknowledged records without writing them](super::offsets). No acknowledgement of
    /// this session counts from then on, and the session is replaced.
    pub(crate) fn has_stale_offset(&self) -> bool {
        self.producers.has_stale_offset()
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed) || self.has_stale_offset()
    }

    /// Has the session replaced. The next one gets new connections and producer IDs, and reads the TLS certificate and
    /// key files again. Like any [change of producer](super::producers), that cannot reorder events.
    ///
    /// A quota also causes failures. A new session would not know of it, and send too much, so this one then stays.
    pub(crate) fn mark_broken(&self) {
        if !self.measure_throttling() {
            self.broken.store(true, Ordering::Relaxed);
        }
    }

    /// Makes the next publish to the topic ask the cluster for its partition count.
    pub(crate) fn invalidate_topic(&self, topic: &str) {
        self.verified_topics().remove(topic);
    }

    pub(super) fn verified_topics(&self) -> MutexGuard<'_, VerifiedTopics> {
        self.verified_topics.lock()
    }

    pub(super) async fn close(&self, time_limit: Duration) {
        self.producers.close(time_limit).await;
    }
}

/// Adds the cluster's advertised addresses to a connection error. The bootstrap server has already responded, so the
/// likely cause is that these addresses are unreachable.
async fn with_advertised_addresses(error: PublishError, kafka: &Kafka) -> PublishError {
    if error.kind() != ErrorKind::Unavailable {
        return error;
    }

    let addresses = advertised_addresses(kafka).await;
    unavailable(format!(
        "{}; the bootstrap server responded and advertises {}; check that the relay can reach `advertised.listeners`",
        error.report(),
        addresses.join(", ")
    ))
}

/// Applies a timeout to a request that carries no records, and classifies its error.
pub(crate) async fn with_timeout<T>(
    request: impl Future<Output = krafka::Result<T>>,
    time_limit: Duration,
    context: &str,
) -> Result<T, PublishError> {
    match timeout(time_limit, request).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => {
            let kind = classify(&error, Stage::Preparing).kind;
            Err(PublishError::new(kind, context).with_source(with_remedy(error)))
        }
        Err(_) => Err(unavailable(format!("{context} within {time_limit:?}"))),
    }
}
