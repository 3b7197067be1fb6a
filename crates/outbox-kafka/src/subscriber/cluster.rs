//! The subscriber's requests that need no membership in its consumer group: reading topics and offsets, and giving a
//! new group its starting offsets. Each request has a timeout, and its errors say what was attempted.

use std::collections::HashMap;
use std::time::Duration;

use krafka::admin::{AdminClient, DescribeTopicsOptions, OffsetSpec};
use krafka::consumer::TopicPartition;
use krafka::error::{ErrorCode, KrafkaError};
use outbox_core::{Progress, Start, SubscribeError};
use tokio::time::timeout;

use super::config::KafkaSubscriberConfig;
use super::offsets::{self, Offsets, Topic, Topics};
use super::positions::{self, NewGroupStart};
use crate::connection::Connector;

/// The bits of the ACL operations `Read` and `Describe` in a topic's authorized operations.
const READ: i32 = 1 << 3;
const DESCRIBE: i32 = 1 << 8;

/// How long a client trusts what it knows about the leaders of partitions, once it is asked to refresh that.
const METADATA_MAX_AGE: Duration = Duration::from_secs(5);

/// Connects a new client.
pub(super) async fn connect(
    config: &KafkaSubscriberConfig,
    connector: &Connector,
) -> Result<krafka::Kafka, SubscribeError> {
    let connect = Box::pin(connector.connect(&config.connection, Some(METADATA_MAX_AGE)));
    with_timeout(connect, config.connection.connect_timeout * 2, "no connection to kafka").await
}

/// Checks that the topics exist and may be read.
pub(super) async fn check_topics(config: &KafkaSubscriberConfig, connector: &Connector) -> Result<(), SubscribeError> {
    let client = connect(config, connector).await?;
    fetch_topics(&client.admin(), config).await?;
    Ok(())
}

/// Describes the group's progress for a subscriber that is not a member.
pub(super) async fn progress(
    config: &KafkaSubscriberConfig,
    connector: &Connector,
) -> Result<Progress, SubscribeError> {
    let admin = connect(config, connector).await?.admin();
    let topics = fetch_topics(&admin, config).await?;
    let offsets = read_offsets(&admin, config, &topics, config.connection.connect_timeout).await?;

    let new_group_start = if config.start_from_now { NewGroupStart::End } else { NewGroupStart::Beginning };
    Ok(positions::group_progress(&topics, &offsets, new_group_start, &[]))
}

/// Commits the first offsets of a group that has none: the end of each partition, as `start_from_now` requires.
///
/// A group can also have been renamed, or have lost its offsets, because Kafka expires those of an empty group. The
/// consumer then passes the positions that it has stored in `start`, and the group resumes there. If `start` is
/// `Deferred`, this fails, because the consumer must first check its stored positions.
pub(super) async fn start_new_group(
    admin: &AdminClient,
    config: &KafkaSubscriberConfig,
    topics: &Topics,
    start: &Start,
) -> Result<(), SubscribeError> {
    let context = format!("cannot set the starting offsets of consumer group `{}`", config.group);
    let limit = config.connection.confirm_timeout;

    let committed = with_timeout(Box::pin(offsets::committed(admin, &config.group)), limit, &context).await?;
    if !committed.is_empty() {
        return Ok(());
    }

    let partitions = offsets::partitions(topics);
    let list_ends = Box::pin(offsets::list(admin, &partitions, OffsetSpec::Latest));
    let mut starts = with_timeout(list_ends, limit, &context).await?;

    for (partition, offset) in &mut starts {
        let identity = positions::topic_id(topics, partition);
        let stored =
            start.position(&positions::partition_name(partition), identity.as_deref()).map_err(SubscribeError::new)?;
        if let Some(stored) = stored {
            // `offset` is still the partition's end, which the group must not start beyond.
            *offset = positions::to_offset(stored).min(*offset);
        }
    }

    with_timeout(Box::pin(offsets::start_new_group(admin, &config.group, starts)), limit, &context).await
}

pub(super) async fn read_offsets(
    admin: &AdminClient,
    config: &KafkaSubscriberConfig,
    topics: &Topics,
    limit: Duration,
) -> Result<HashMap<TopicPartition, Offsets>, SubscribeError> {
    let context = format!("cannot read the offsets of consumer group `{}`", config.group);
    let partitions = offsets::partitions(topics);
    with_timeout(Box::pin(offsets::read(admin, &config.group, &partitions)), limit, &context).await
}

/// Fetches each topic's ID and partition count from the cluster. Fails if a topic is missing or may not be read.
pub(super) async fn fetch_topics(
    admin: &AdminClient,
    config: &KafkaSubscriberConfig,
) -> Result<Topics, SubscribeError> {
    let limit = config.connection.connect_timeout;
    let request = admin.describe_topics(config.topics.clone(), DescribeTopicsOptions::default().timeout(limit));
    let described = with_timeout(Box::pin(request), limit, "cannot fetch topic metadata from kafka").await?;

    let mut topics = Topics::new();
    for (topic, found) in described {
        let found = found.map_err(|error| lookup_error(&topic, &error))?;

        // Check the permission here, because the client retries a refused fetch without reporting it. Older brokers do
        // not list the allowed operations.
        let may_only_describe =
            found.authorized_operations.is_some_and(|allowed| allowed & (READ | DESCRIBE) == DESCRIBE);
        if may_only_describe {
            return Err(SubscribeError::new(format!("this client may not read topic `{topic}`; grant READ on it")));
        }

        topics.insert(topic, Topic { id: u128::from_be_bytes(found.topic_id), partitions: found.partitions.len() });
    }
    Ok(topics)
}

fn lookup_error(topic: &str, error: &KrafkaError) -> SubscribeError {
    if is_refusal(error) {
        SubscribeError::new(format!("topic `{topic}` must exist and be readable by this client: {error}"))
    } else {
        SubscribeError::new(format!("kafka is unavailable: cannot fetch the metadata of topic `{topic}`: {error}"))
    }
}

/// Whether a broker has answered that the topic is missing or forbidden.
const fn is_refusal(error: &KrafkaError) -> bool {
    match error {
        KrafkaError::UnknownTopic { .. } => true,
        KrafkaError::Broker { code, .. } => {
            matches!(code, ErrorCode::UnknownTopicOrPartition | ErrorCode::TopicAuthorizationFailed)
        }
        _ => false,
    }
}

/// Applies a timeout to a request, and starts the message of any error with `context`.
pub(super) async fn with_timeout<T>(
    request: impl Future<Output = krafka::Result<T>>,
    limit: Duration,
    context: &str,
) -> Result<T, SubscribeError> {
    match timeout(limit, request).await {
        Ok(result) => result.map_err(|error| SubscribeError::new(format!("{context}: {error}"))),
        Err(_) => Err(SubscribeError::new(format!("{context}: no response within {limit:?}"))),
    }
}
