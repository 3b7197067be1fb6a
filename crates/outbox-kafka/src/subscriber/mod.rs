//! Receives events through a consumer group.
//!
//! The subscriber joins the group on its first receive, and holds that membership as a `Member`. It recovers from
//! errors by leaving the group. The next receive joins again, and reading resumes at the committed offsets.
//!
//! Some of the client's futures are large. `Box::pin` keeps those out of the callers' futures.

mod cluster;
mod config;
mod entrance;
mod member;
mod offsets;
mod positions;

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use krafka::ConsumerRecord;
use krafka::auth::{AuthConfig, AwsMskIamCredentials};
use outbox_core::wire::{Format, NULL_BODY_HEADER};
use outbox_core::{
    BrokerObject, ConfigError, Coverage, Decoding, Delivery, KnownUse, Origin, Position, Progress, Provision,
    ProvisionError, Start, SubscribeError, Subscriber, Undecodable,
};

pub use self::config::{DEFAULT_SESSION_TIMEOUT, KafkaSubscriberConfig};
use self::member::{Member, MemberProgress};
use crate::config::SaslMechanism;
use crate::connection::Connector;
use crate::provision::provision;
use crate::receive;

/// Receives committed records from Kafka topics as a member of a consumer group.
///
/// # Order
/// An aggregate's events share a partition, and the group assigns each partition to one subscriber. Only
/// [`Subscriber::acknowledge`] commits offsets, and only those of the returned batch. After a rebalance or an error,
/// reading resumes at the committed offsets. A new group starts at the earliest retained record by default.
///
/// # Broker setup
/// The topics must exist, and the client needs the `Read` permission on them and on the group. Keep an aggregate's
/// events in one topic, do not add partitions while events are unread, and do not enable compaction. Retention must
/// exceed the longest consumer outage: deleted records are skipped, and [`Subscriber::coverage`] reports their range.
///
/// # Takeover
/// Other subscribers take over a few seconds after [`Subscriber::close`], and about `session_timeout` after a crash or
/// drop. A subscriber that does not poll the broker within its maximum poll interval of 5 minutes leaves the group.
///
/// A rebalance pauses the whole group until each subscriber has acknowledged the records of its last poll, which
/// returns at most 500. A crashed subscriber never does, so the pause would last until its session expires. A new
/// subscriber therefore delays joining, which starts a rebalance, until then.
pub struct KafkaSubscriber {
    config: KafkaSubscriberConfig,
    connector: Arc<Connector>,
    /// `None` until the first receive, and after leaving the group.
    member: Option<Member>,
    closed: bool,
    /// Whether every delivery must hold the raw record, even if it could be decoded.
    keeps_originals: bool,
    /// What a group without offsets does: start as configured, start at the positions that the application has stored,
    /// or fail until it has checked those.
    start: Start,
}

impl KafkaSubscriber {
    /// Validates the configuration without I/O. The first receive connects and joins the group.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn connect(config: KafkaSubscriberConfig) -> Result<Self, ConfigError> {
        if config.connection.sasl == SaslMechanism::AwsMskIam {
            let problem = "`aws-msk-iam` requires AWS credentials; use `KafkaSubscriber::connect_with`";
            return Err(ConfigError::new("sasl", problem));
        }

        Self::validated(config, None)
    }

    /// Like [`connect`](Self::connect), with a source of credentials for [`SaslMechanism::AwsMskIam`].
    ///
    /// `aws_credentials` is called with `aws_region` for each new broker connection. Other mechanisms never call it.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn connect_with<F, Fut>(config: KafkaSubscriberConfig, aws_credentials: F) -> Result<Self, ConfigError>
    where
        F: Fn(String) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = krafka::Result<AwsMskIamCredentials>> + Send + 'static,
    {
        let region = config.connection.aws_region.clone().unwrap_or_default();
        let msk_iam = AuthConfig::aws_msk_iam_provider(move || aws_credentials(region.clone()));
        Self::validated(config, Some(msk_iam))
    }

    fn validated(mut config: KafkaSubscriberConfig, msk_iam: Option<AuthConfig>) -> Result<Self, ConfigError> {
        config.check()?;

        config.topics.sort();
        config.topics.dedup();

        let connector = Arc::new(Connector::new(msk_iam));
        Ok(Self { config, connector, member: None, closed: false, keeps_originals: false, start: Start::default() })
    }

    /// Leaves the group, which discards the member's positions and buffered records.
    async fn leave(&mut self) {
        if let Some(member) = self.member.take() {
            Box::pin(member.leave(self.config.connection.connect_timeout)).await;
        }
    }
}

#[async_trait]
impl Subscriber for KafkaSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        if self.closed {
            return Err(SubscribeError::new("the subscriber is closed"));
        }

        // If the last batch was not acknowledged, rejoin so that it is read again. Reading on would skip it.
        if self.member.as_ref().is_some_and(Member::has_uncommitted_records) {
            self.leave().await;
        }

        let member = match &mut self.member {
            Some(member) => member,
            None => {
                let member = Box::pin(Member::join(&self.config, &self.connector, &self.start)).await?;
                self.member.insert(member)
            }
        };

        let records = match member.next_batch(max, &self.config).await {
            Ok(records) => records,
            Err(error) => {
                self.leave().await;
                return Err(error);
            }
        };

        Ok(records.into_iter().map(|record| to_delivery(&self.config.format, record, self.keeps_originals)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        let Some(member) = self.member.as_mut() else { return Ok(()) };

        let committed = member.commit(&self.config).await;
        if committed.is_err() {
            self.leave().await;
        }
        committed
    }

    async fn close(&mut self) {
        self.closed = true;
        self.leave().await;
    }

    /// Leaves the group until the next receive. Returns whether this subscriber was a member.
    async fn withdraw(&mut self) -> bool {
        let was_member = self.member.is_some();
        self.leave().await;
        was_member
    }

    fn coverage(&self) -> Coverage {
        self.member.as_ref().map(Member::coverage).unwrap_or_default()
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        let Some(member) = &mut self.member else { return Ok(()) };

        let rewound = member.rewind(positions).await;
        if rewound.is_err() {
            self.leave().await;
        }
        rewound
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        if let Some(member) = &self.member {
            let progress = Box::pin(member.progress(&self.config)).await?;
            match progress {
                MemberProgress::Known(progress) => return Ok(progress),
                // The member's offsets belong to the deleted topic. Drop it, and answer as a non-member below.
                MemberProgress::TopicRecreated => self.leave().await,
            }
        }

        // Without a member, describe the group from outside.
        Box::pin(cluster::progress(&self.config, &self.connector)).await
    }

    fn set_start(&mut self, start: Start) {
        self.start = start;
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.config.format.clone()))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        Box::pin(cluster::check_topics(&self.config, &self.connector)).await
    }

    async fn provision(&mut self, mode: Provision, _: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        let admin = Box::pin(cluster::connect(&self.config, &self.connector))
            .await
            .map_err(|error| ProvisionError::new(error.to_string()))?
            .admin();

        provision(&admin, &self.config.topics, &self.config.connection, mode).await
    }

    fn subscription(&self) -> Option<String> {
        let KafkaSubscriberConfig { connection, topics, group, .. } = &self.config;
        // Take the first in sort order, so that the text does not depend on the order of the list.
        let server = connection.brokers.iter().min()?;
        Some(format!("Kafka group `{group}` of topic `{}` at {server}", topics.join(",")))
    }
}

impl fmt::Debug for KafkaSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSubscriber").field("config", &self.config).finish_non_exhaustive()
    }
}

/// Decodes a record. With `keeps_original`, or if decoding fails, the delivery also holds the record's raw contents.
fn to_delivery(format: &Format, mut record: ConsumerRecord, keeps_original: bool) -> Delivery {
    // An event's body cannot be null, so a header keeps a tombstone distinct from an empty value.
    if record.value.is_none() {
        let null_marker = (NULL_BODY_HEADER.to_owned(), Some(Bytes::from("true")));

        // A tombstone that a relay has forwarded has the header already.
        record.headers.retain(|header| *header != null_marker);
        record.headers.push(null_marker);
    }

    let decoded = receive::receive(format, &record);
    let original = || Undecodable::from_raw(receive::headers(&record), record.value.clone().unwrap_or_default());
    Delivery::keeping(keeps_original, decoded, original).with_origin(|| origin(&record))
}

fn origin(record: &ConsumerRecord) -> Origin {
    Origin::new(&*record.topic, format!("{}:{}", record.partition, record.offset)).with_key(record.key.clone())
}
