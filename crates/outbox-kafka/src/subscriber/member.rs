//! One membership in a Kafka consumer group. The subscriber holds one from its first receive until it leaves the group.
//!
//! A member polls the client into a buffer, and returns those records in batches. The caller stores each batch and then
//! has the member commit its offsets.
//!
//! The caller also stores which offsets a batch covers, which `Positions` tracks for each partition.
//!
//! Subscribing starts a rebalance, which stops the whole group until the session of any dead member expires. While
//! another member may be dead, a new one therefore delays its join, and subscribes later.
//!
//! After any error, the subscriber must leave the group and start a new member. The client may have read past records
//! that were never committed, and only a new member starts again at the committed offsets.
//!
//! The client's futures are large. `Box::pin` keeps them out of the callers' futures.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use krafka::admin::{AdminClient, OffsetSpec};
use krafka::consumer::{
    AutoOffsetReset, Consumer, ConsumerBuilder, IsolationLevel, PartitionAssignmentStrategy, TopicPartition,
};
use krafka::{ConsumerRecord, Kafka, KrafkaError};
use outbox_core::{Coverage, MAX_RECEIVE_BYTES, Position, Progress, Start, SubscribeError};
use tokio::time::{Instant, timeout};

use super::cluster::{self, with_timeout};
use super::config::{KafkaSubscriberConfig, MAX_POLL_INTERVAL};
use super::entrance::{JoinAdvice, JoinDelay};
use super::offsets::{self, Topics};
use super::positions::{self, Assignments, Positions};
use crate::connection::{Connector, known_addresses};

/// How long an empty poll waits for a record.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check that no topic was recreated or has gained partitions, while records arrive. The topics are also
/// checked after each empty poll, and whenever a partition restarts at its earliest offset.
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Keeps rebalances short, because a member learns of one only from its next heartbeat.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Several heartbeats fit into one session timeout, so that a late one does not end the session.
const HEARTBEATS_PER_SESSION: u32 = 6;
/// The timeout for reading the group's members or offsets. It is short, because a partition without a leader delays the
/// answer, and must not hold up the reading of the others.
const GROUP_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for one check during a join delay. A check first pauses, as an empty poll does, and then queries the
/// group.
const JOIN_CHECK_TIMEOUT: Duration = POLL_TIMEOUT.saturating_add(GROUP_QUERY_TIMEOUT);
/// The compressed size of a fetch from one broker. The broker still returns a first record batch that is larger.
const FETCH_BYTES: i32 = 1024 * 1024;

/// A consumer that has joined, or is about to join, its group.
pub(super) struct Member {
    consumer: Consumer,
    /// Has its own connections, so that its requests never queue behind a consumer request that waits for a rebalance.
    admin: AdminClient,
    connector: Arc<Connector>,
    /// Each topic's ID and partition count when this member joined.
    topics: Topics,
    next_topic_check: Instant,
    /// Records that were polled but not yet returned. Their partitions cannot move to another member in a normal
    /// rebalance: the client gives up partitions only during a poll, and a poll starts only when this is empty. If the
    /// broker evicts the member in between, the next commit fails.
    buffered: VecDeque<ConsumerRecord>,
    /// The client's rebalance listener, which collects the partitions that are assigned during a poll.
    assignments: Arc<Assignments>,
    positions: Positions,
    /// `None` once this member has subscribed.
    join_delay: Option<JoinDelay>,
}

impl Member {
    /// Connects and subscribes to the topics. If another member may be dead, subscribing is left to a later
    /// [`next_batch`](Self::next_batch).
    ///
    /// `start` decides where a group without offsets begins.
    pub(super) async fn join(
        config: &KafkaSubscriberConfig,
        connector: &Arc<Connector>,
        start: &Start,
    ) -> Result<Self, SubscribeError> {
        let admin = cluster::connect(config, connector).await?.admin();
        let topics = cluster::fetch_topics(&admin, config).await?;
        if config.start_from_now || *start == Start::Deferred || start.is_past_beginning() {
            cluster::start_new_group(&admin, config, &topics, start).await?;
        }

        // The consumer gets a second client, so that it does not share the connections of `admin`.
        let client = cluster::connect(config, connector).await?;
        let assignments = Arc::<Assignments>::default();
        let builder = consumer_builder(&client, config, Arc::clone(&assignments));
        let consumer = with_join_timeout(Box::pin(builder.build()), config).await?;

        let inspect_group = Box::pin(JoinDelay::start_if_needed(&admin, &config.group));
        let join_delay = match timeout(GROUP_QUERY_TIMEOUT, inspect_group).await {
            Ok(Ok(join_delay)) => join_delay,
            // Waiting only spares the other members a pause, so join at once if the group cannot be inspected.
            _ => None,
        };

        let member = Self {
            consumer,
            admin,
            connector: Arc::clone(connector),
            topics,
            next_topic_check: Instant::now(),
            buffered: VecDeque::new(),
            assignments,
            positions: Positions::default(),
            join_delay,
        };

        if member.join_delay.is_none() {
            member.subscribe(config).await?;
        }
        Ok(member)
    }

    async fn subscribe(&self, config: &KafkaSubscriberConfig) -> Result<(), SubscribeError> {
        with_join_timeout(Box::pin(self.consumer.subscribe(config.topics.clone())), config).await
    }

    pub(super) const fn has_uncommitted_records(&self) -> bool {
        self.positions.has_uncommitted_records()
    }

    /// Describes the ranges of offsets that the last batch covers.
    pub(super) fn coverage(&self) -> Coverage {
        self.positions.coverage(&self.topics)
    }

    /// Returns up to `max` records. The batch is empty if none arrived, or if the subscription is still delayed.
    ///
    /// This forgets the previous batch. The caller must not call it while that has uncommitted records, which a later
    /// commit would skip.
    pub(super) async fn next_batch(
        &mut self,
        max: usize,
        config: &KafkaSubscriberConfig,
    ) -> Result<Vec<ConsumerRecord>, SubscribeError> {
        self.positions.discard_batch();

        let is_subscribed = self.subscribe_unless_delayed(config).await?;
        if !is_subscribed {
            return Ok(Vec::new());
        }

        if self.buffered.is_empty() {
            self.refill_buffer(config).await?;
        }

        Ok(self.take_batch(max))
    }

    /// During a join delay, checks the group once, and subscribes if the delay is over. Returns whether this member is
    /// subscribed afterwards.
    async fn subscribe_unless_delayed(&mut self, config: &KafkaSubscriberConfig) -> Result<bool, SubscribeError> {
        let Some(join_delay) = &mut self.join_delay else { return Ok(true) };

        let partitions = offsets::partitions(&self.topics);
        let check = join_delay.pause_and_check(&self.admin, &config.group, &partitions, config.session_timeout);
        // As in `join`, do not wait for a group that cannot be inspected.
        let must_wait = matches!(timeout(JOIN_CHECK_TIMEOUT, Box::pin(check)).await, Ok(Ok(JoinAdvice::Wait)));
        if must_wait {
            return Ok(false);
        }

        self.join_delay = None;
        self.subscribe(config).await?;
        Ok(true)
    }

    /// Fills the empty buffer. Whenever a topic check is due, also records the offsets of idle partitions.
    async fn refill_buffer(&mut self, config: &KafkaSubscriberConfig) -> Result<(), SubscribeError> {
        let context = format!("cannot receive in consumer group `{}`", config.group);
        let limit = POLL_TIMEOUT + config.connection.confirm_timeout;
        // This also makes the topic check due if it has to restart a partition.
        let records = with_timeout(Box::pin(self.poll_client(&config.group)), limit, &context).await?;
        self.buffered = records.into();

        // The client retries failed fetches and joins internally, so an outage looks like an empty poll. Checking the
        // topics needs a response from the cluster, which turns such an outage into an error.
        let is_topic_check_due = self.buffered.is_empty() || Instant::now() >= self.next_topic_check;
        if !is_topic_check_due {
            return Ok(());
        }
        self.check_topics_unchanged(config).await?;
        self.refresh_leaders(config).await?;

        // The check has just shown that the client's offsets do not belong to a recreated topic.
        self.record_idle_offsets().await;
        Ok(())
    }

    /// Fails if a topic has changed since this member joined. Otherwise schedules the next check.
    async fn check_topics_unchanged(&mut self, config: &KafkaSubscriberConfig) -> Result<(), SubscribeError> {
        if cluster::fetch_topics(&self.admin, config).await? != self.topics {
            return Err(SubscribeError::new(
                "a topic was recreated or its partition count changed; rejoining the consumer group",
            ));
        }

        self.next_topic_check = Instant::now() + TOPIC_CHECK_INTERVAL;
        Ok(())
    }

    /// Lets the client learn of new leaders. By itself, it would keep fetching from one that has died.
    async fn refresh_leaders(&self, config: &KafkaSubscriberConfig) -> Result<(), SubscribeError> {
        for topic in &config.topics {
            let refresh = Box::pin(self.consumer.fetch_metadata(Some(topic)));
            with_timeout(refresh, config.connection.confirm_timeout, "cannot look up the partitions' leaders").await?;
        }

        self.connector.remember(Box::pin(known_addresses(&self.consumer)).await);
        Ok(())
    }

    /// Takes up to `max` buffered records, stopping once they reach [`MAX_RECEIVE_BYTES`].
    fn take_batch(&mut self, max: usize) -> Vec<ConsumerRecord> {
        let mut count = 0;
        let mut bytes = 0;
        while count < max.min(self.buffered.len()) && bytes < MAX_RECEIVE_BYTES {
            bytes += self.buffered[count].value.as_deref().unwrap_or_default().len();
            count += 1;
        }

        let batch: Vec<ConsumerRecord> = self.buffered.drain(..count).collect();
        for record in &batch {
            self.positions.on_record(record);
        }
        batch
    }

    /// Polls the client for records, and updates the positions after a rebalance.
    ///
    /// The client reports `NoOffset` for a partition in which the group has no offset, or one that is out of range.
    /// Such a partition is restarted at its earliest offset, and the poll is repeated.
    async fn poll_client(&mut self, group: &str) -> krafka::Result<Vec<ConsumerRecord>> {
        loop {
            let polled = self.consumer.poll(POLL_TIMEOUT).await;

            // A rebalance may have run during the poll, even if the poll failed.
            let assigned = self.assignments.take();
            if !assigned.is_empty() {
                let committed = offsets::committed(&self.admin, group).await?;
                self.positions.on_assigned(assigned, &committed);
            }

            let without_offset: Vec<TopicPartition> = match polled {
                Ok(records) => return Ok(records),
                Err(KrafkaError::NoOffset { partitions }) => {
                    partitions.into_iter().map(|(topic, index)| TopicPartition::new(topic, index)).collect()
                }
                Err(error) => return Err(error),
            };

            // The offsets may be invalid because the topic was recreated, so make the topic check due. Keeping that in
            // the field preserves it if this call is cancelled.
            self.next_topic_check = Instant::now();
            self.restart_at_earliest(&without_offset).await?;
        }
    }

    /// Moves each of the partitions to its earliest offset, and records any unread offsets that this skips.
    async fn restart_at_earliest(&mut self, partitions: &[TopicPartition]) -> krafka::Result<()> {
        let earliest_offsets = offsets::list(&self.admin, partitions, OffsetSpec::Earliest).await?;
        let before_seek = self.client_offsets().await;
        self.consumer.seek_many(&earliest_offsets).await?;

        for (partition, earliest) in earliest_offsets {
            let invalid_offset = before_seek.get(&partition).copied();
            self.positions.on_restart(partition, invalid_offset, earliest);
        }
        Ok(())
    }

    /// Records the client's next offset in each partition without buffered records. The client may have passed offsets
    /// there that hold no record, and the batch should cover those too.
    async fn record_idle_offsets(&mut self) {
        let mut client_offsets = self.client_offsets().await;
        for record in &self.buffered {
            client_offsets.remove(&partition_of(record));
        }

        for (idle_partition, offset) in client_offsets {
            self.positions.on_idle(idle_partition, offset);
        }
    }

    /// Commits the offsets of the last batch.
    pub(super) async fn commit(&mut self, config: &KafkaSubscriberConfig) -> Result<(), SubscribeError> {
        // The positions advance before the commit has succeeded. That is safe, because an error ends this member.
        let offsets = self.positions.advance_past_batch();

        let context = format!("cannot commit the offsets of consumer group `{}`", config.group);
        let commit = Box::pin(self.consumer.commit_offsets(offsets));
        with_timeout(commit, config.connection.confirm_timeout, &context).await
    }

    /// Discards the last batch and the buffer, and moves the client back so that it reads them again.
    ///
    /// `resume_at` has positions by partition name, such as `orders/3`. An assigned partition that it names moves to
    /// that position instead.
    pub(super) async fn rewind(&mut self, resume_at: &[(String, Position)]) -> Result<(), SubscribeError> {
        let mut offsets = self.discard_uncommitted();

        for (partition, offset) in resume_offsets_of_assigned(resume_at, self.assigned_partitions().await) {
            self.positions.set_resume_offset(partition.clone(), offset);
            offsets.insert(partition, offset);
        }

        self.consumer.seek_many(&offsets).await.map_err(|error| SubscribeError::new(format!("cannot rewind: {error}")))
    }

    /// Discards the last batch and the buffer. Returns the first discarded offset of each partition.
    fn discard_uncommitted(&mut self) -> HashMap<TopicPartition, i64> {
        let mut first_offsets: HashMap<_, _> = self.positions.batch_starts().collect();
        self.positions.discard_batch();

        // The buffer follows the batch, and has each partition's records in order.
        for record in self.buffered.drain(..) {
            first_offsets.entry(partition_of(&record)).or_insert(record.offset);
        }
        first_offsets
    }

    /// Describes how far the group and this member have read.
    pub(super) async fn progress(&self, config: &KafkaSubscriberConfig) -> Result<MemberProgress, SubscribeError> {
        // A recreated topic has a new ID, and the positions do not apply to it. An added partition leaves them valid.
        let current_topics = cluster::fetch_topics(&self.admin, config).await?;
        if !have_same_ids(&current_topics, &self.topics) {
            return Ok(MemberProgress::TopicRecreated);
        }

        let offsets = cluster::read_offsets(&self.admin, config, &current_topics, GROUP_QUERY_TIMEOUT).await?;
        let assigned = self.assigned_partitions().await;
        Ok(MemberProgress::Known(self.positions.progress(&current_topics, &offsets, &assigned)))
    }

    /// Returns the partitions that are assigned to this member. The client's lag report lists exactly those.
    async fn assigned_partitions(&self) -> Vec<TopicPartition> {
        self.consumer.lag().await.into_keys().collect()
    }

    /// Returns the offset that the client reads next in each assigned partition, where it has one. Its lag report
    /// includes these.
    async fn client_offsets(&self) -> HashMap<TopicPartition, i64> {
        let mut offsets = HashMap::new();
        for (partition, lag) in self.consumer.lag().await {
            if let Some(offset) = lag.position {
                offsets.insert(partition, offset);
            }
        }
        offsets
    }

    /// Leaves the group without committing. If that fails, the session expires instead.
    pub(super) async fn leave(self, limit: Duration) {
        let close = Box::pin(self.consumer.close());
        if let Err(error) = with_timeout(close, limit, "cannot leave the consumer group").await {
            tracing::debug!(%error, "failed to close the kafka consumer");
        }
    }
}

/// The result of [`Member::progress`].
pub(super) enum MemberProgress {
    Known(Progress),
    /// A topic was recreated after the member joined, so its positions are invalid and it must leave the group.
    TopicRecreated,
}

fn partition_of(record: &ConsumerRecord) -> TopicPartition {
    TopicPartition::new(&*record.topic, record.partition)
}

/// Returns an offset for each `assigned` partition whose name has a position in `resume_at`.
fn resume_offsets_of_assigned(
    resume_at: &[(String, Position)],
    assigned: Vec<TopicPartition>,
) -> Vec<(TopicPartition, i64)> {
    let by_name: HashMap<&str, Position> =
        resume_at.iter().map(|(name, position)| (name.as_str(), *position)).collect();

    let mut offsets = Vec::new();
    for partition in assigned {
        if let Some(position) = by_name.get(positions::partition_name(&partition).as_str()) {
            offsets.push((partition, positions::to_offset(*position)));
        }
    }
    offsets
}

/// Compares the topics' IDs in order, which works because both maps are sorted by name.
fn have_same_ids(current: &Topics, at_join: &Topics) -> bool {
    let current_ids = current.values().map(|topic| topic.id);
    let ids_at_join = at_join.values().map(|topic| topic.id);
    current_ids.eq(ids_at_join)
}

/// Applies a timeout to a step of joining the group. Like connecting, such a step gets twice `connect_timeout`.
async fn with_join_timeout<T>(
    step: impl Future<Output = krafka::Result<T>>,
    config: &KafkaSubscriberConfig,
) -> Result<T, SubscribeError> {
    let context = format!("cannot join consumer group `{}`", config.group);
    with_timeout(step, config.connection.connect_timeout * 2, &context).await
}

fn consumer_builder(client: &Kafka, config: &KafkaSubscriberConfig, assignments: Arc<Assignments>) -> ConsumerBuilder {
    client
        .consumer(config.group.clone())
        // This also disables the client's commits on close and on revocation.
        .enable_auto_commit(false)
        // Report an invalid offset instead of resetting it, which would skip deleted records unnoticed.
        .auto_offset_reset(AutoOffsetReset::None)
        .rebalance_listener(assignments)
        .isolation_level(IsolationLevel::ReadCommitted)
        // `Range` is an eager strategy: every member gives up all its partitions in a rebalance. Each rebalance then
        // discards the client's offsets and prefetched records, and the member never rejoins in the background while
        // a batch is unacknowledged.
        .partition_assignment_strategy(PartitionAssignmentStrategy::Range)
        .session_timeout(config.session_timeout)
        .heartbeat_interval((config.session_timeout / HEARTBEATS_PER_SESSION).min(MAX_HEARTBEAT_INTERVAL))
        .max_poll_interval(MAX_POLL_INTERVAL)
        .fetch_max_bytes(FETCH_BYTES)
        .metrics_push(false)
}
