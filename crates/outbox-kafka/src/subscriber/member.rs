//! One membership in a consumer group. After any error it must be closed, because its positions may be ahead of the
//! acknowledged offsets.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use krafka::ConsumerRecord;
use krafka::admin::{AdminClient, DescribeTopicsOptions, ListOffsetsOptions, OffsetSpec};
use krafka::auth::AuthConfig;
use krafka::consumer::{
    AutoOffsetReset, Consumer, IsolationLevel, OffsetAndMetadata, PartitionAssignmentStrategy, TopicPartition,
};
use krafka::error::{ErrorCode, KrafkaError};
use outbox_core::{MAX_RECEIVE_BYTES, SubscribeError};
use tokio::time::{Instant, timeout};

use super::config::{KafkaSubscriberConfig, MAX_POLL_INTERVAL};
use crate::connection::connect_client;

/// How long an empty poll waits for a record.
const POLL: Duration = Duration::from_secs(1);
/// How often the topics are checked while records arrive. They are also checked after each empty poll.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// The compressed size of a fetch from one broker. The broker still returns a first record batch that is larger.
const FETCH_BYTES: i32 = 1024 * 1024;
/// The bits of the ACL operations `Read` and `Describe` in a topic's authorized operations.
const READ: i32 = 1 << 3;
const DESCRIBE: i32 = 1 << 8;

pub(super) struct Member {
    consumer: Consumer,
    /// Has its own connections, so that a check never queues behind a request that waits for a rebalance.
    admin: AdminClient,
    partition_counts: BTreeMap<String, usize>,
    checked_at: Instant,
    /// Records that were polled but not yet returned. The client gives up partitions only during a poll, and a poll
    /// starts only when this is empty. If the broker evicts the member in between, the next commit fails.
    buffered: VecDeque<ConsumerRecord>,
    /// For each partition in the last batch, the offset after its last returned record.
    unacknowledged: HashMap<TopicPartition, OffsetAndMetadata>,
}

impl Member {
    pub(super) async fn join(
        config: &KafkaSubscriberConfig,
        msk_iam: Option<&AuthConfig>,
    ) -> Result<Self, SubscribeError> {
        let (connection, limit) = (&config.connection, config.connection.connect_timeout * 2);
        let connect = || bounded(Box::pin(connect_client(connection, msk_iam)), limit, "no connection to kafka");
        let admin = connect().await?.admin();
        let partition_counts = partition_counts(&admin, config).await?;
        if config.start_from_now {
            let context = format!("cannot set the starting offsets of consumer group `{}`", config.group);
            let start = Box::pin(start_new_group_at_end(&admin, &config.group, &partition_counts));
            bounded(start, connection.confirm_timeout, &context).await?;
        }
        let client = connect().await?;
        let builder = client
            .consumer(config.group.clone())
            // This also disables the client's commits on close and on revocation.
            .enable_auto_commit(false)
            .auto_offset_reset(AutoOffsetReset::Earliest)
            .isolation_level(IsolationLevel::ReadCommitted)
            // With an eager strategy, each rebalance discards the client's positions and prefetched records, and
            // the member never rejoins in the background while a batch is unacknowledged.
            .partition_assignment_strategy(PartitionAssignmentStrategy::Range)
            .session_timeout(config.session_timeout)
            .heartbeat_interval((config.session_timeout / 6).min(MAX_HEARTBEAT_INTERVAL))
            .max_poll_interval(MAX_POLL_INTERVAL)
            .fetch_max_bytes(FETCH_BYTES)
            .metrics_push(false);
        let context = format!("cannot join consumer group `{}`", config.group);
        let consumer = bounded(Box::pin(builder.build()), limit, &context).await?;
        bounded(Box::pin(consumer.subscribe(config.topics.clone())), limit, &context).await?;
        Ok(Self {
            consumer,
            admin,
            partition_counts,
            checked_at: Instant::now(),
            buffered: VecDeque::new(),
            unacknowledged: HashMap::new(),
        })
    }

    pub(super) fn has_unacknowledged(&self) -> bool {
        !self.unacknowledged.is_empty()
    }

    pub(super) async fn next_batch(
        &mut self,
        max: usize,
        config: &KafkaSubscriberConfig,
    ) -> Result<Vec<ConsumerRecord>, SubscribeError> {
        if self.buffered.is_empty() {
            let context = format!("cannot receive in consumer group `{}`", config.group);
            let limit = POLL + config.connection.confirm_timeout;
            self.buffered = bounded(Box::pin(self.consumer.poll(POLL)), limit, &context).await?.into();
            // The client retries failed fetches and joins internally, so an outage looks like an empty poll.
            if self.buffered.is_empty() || self.checked_at.elapsed() >= CHECK_INTERVAL {
                if partition_counts(&self.admin, config).await? != self.partition_counts {
                    return Err(SubscribeError::new("the partition count changed; rejoining the consumer group"));
                }
                self.checked_at = Instant::now();
            }
        }
        let (mut count, mut bytes) = (0, 0);
        while count < max.min(self.buffered.len()) && bytes < MAX_RECEIVE_BYTES {
            bytes += self.buffered[count].value.as_deref().unwrap_or_default().len();
            count += 1;
        }
        let batch: Vec<ConsumerRecord> = self.buffered.drain(..count).collect();
        for record in &batch {
            let mut next = OffsetAndMetadata::new(record.offset + 1);
            next.leader_epoch = record.leader_epoch;
            self.unacknowledged.insert(TopicPartition::new(&*record.topic, record.partition), next);
        }
        Ok(batch)
    }

    pub(super) async fn commit(&mut self, config: &KafkaSubscriberConfig) -> Result<(), SubscribeError> {
        let offsets = std::mem::take(&mut self.unacknowledged);
        let context = format!("cannot commit the offsets of consumer group `{}`", config.group);
        bounded(Box::pin(self.consumer.commit_offsets(offsets)), config.connection.confirm_timeout, &context).await
    }

    /// Leaves the group without committing. If that fails, the session expires instead.
    pub(super) async fn leave(self, limit: Duration) {
        if let Err(error) = bounded(Box::pin(self.consumer.close()), limit, "cannot leave the consumer group").await {
            tracing::debug!(%error, "failed to close the kafka consumer");
        }
    }
}

/// Checks that the topics exist and may be read, without joining the group.
pub(super) async fn check_topics(
    config: &KafkaSubscriberConfig,
    msk_iam: Option<&AuthConfig>,
) -> Result<(), SubscribeError> {
    partition_counts(&connect(config, msk_iam).await?.admin(), config).await.map(drop)
}

/// Connects without joining the group.
pub(super) async fn connect(
    config: &KafkaSubscriberConfig,
    msk_iam: Option<&AuthConfig>,
) -> Result<krafka::Kafka, SubscribeError> {
    let connect = Box::pin(connect_client(&config.connection, msk_iam));
    bounded(connect, config.connection.connect_timeout * 2, "no connection to kafka").await
}

/// Commits the end offsets for a group that has neither offsets nor members. Resetting to the latest offset instead
/// would skip records after a restart, after a rebalance and in an added partition.
async fn start_new_group_at_end(
    admin: &AdminClient,
    group: &str,
    partition_counts: &BTreeMap<String, usize>,
) -> krafka::Result<()> {
    if has_offsets(admin, group).await? {
        return Ok(());
    }
    let mut partitions = Vec::new();
    for (topic, count) in partition_counts {
        partitions
            .extend((0..).take(*count).map(|index| (TopicPartition::new(topic.as_str(), index), OffsetSpec::Latest)));
    }
    let mut ends = Vec::new();
    for (partition, end) in
        Box::pin(admin.list_offsets(partitions, ListOffsetsOptions::default().read_committed(true))).await?
    {
        ends.push((partition, end?.offset));
    }
    // Check again after reading the ends; otherwise records that follow another subscriber's start could be skipped.
    if has_offsets(admin, group).await? {
        return Ok(());
    }
    let results = Box::pin(admin.alter_consumer_group_offsets(group, ends, Default::default())).await?;
    results.into_values().try_for_each(|result| match result {
        // The group has members, so it is not new.
        Err(KrafkaError::Broker { code: ErrorCode::UnknownMemberId, .. }) => Ok(()),
        other => other,
    })
}

async fn has_offsets(admin: &AdminClient, group: &str) -> krafka::Result<bool> {
    Ok(!Box::pin(admin.list_consumer_group_offsets(group, Default::default())).await?.is_empty())
}

/// Fetches each topic's partition count from the cluster. Fails if a topic is missing or may not be read.
async fn partition_counts(
    admin: &AdminClient,
    config: &KafkaSubscriberConfig,
) -> Result<BTreeMap<String, usize>, SubscribeError> {
    let limit = config.connection.connect_timeout;
    let request = admin.describe_topics(config.topics.clone(), DescribeTopicsOptions::default().timeout(limit));
    let described = bounded(Box::pin(request), limit, "cannot fetch topic metadata from kafka").await?;
    let mut counts = BTreeMap::new();
    for (topic, found) in described {
        let found = found.map_err(|error| {
            SubscribeError::new(format!("topic `{topic}` must exist and be readable by this client: {error}"))
        })?;
        // The client retries a refused fetch without reporting it.
        if found.authorized_operations.is_some_and(|allowed| allowed & (READ | DESCRIBE) == DESCRIBE) {
            return Err(SubscribeError::new(format!("this client may not read topic `{topic}`; grant READ on it")));
        }
        counts.insert(topic, found.partitions.len());
    }
    Ok(counts)
}

async fn bounded<T>(
    request: impl Future<Output = krafka::Result<T>>,
    limit: Duration,
    context: &str,
) -> Result<T, SubscribeError> {
    match timeout(limit, request).await {
        Ok(result) => result.map_err(|error| SubscribeError::new(format!("{context}: {error}"))),
        Err(_) => Err(SubscribeError::new(format!("{context}: no response within {limit:?}"))),
    }
}
