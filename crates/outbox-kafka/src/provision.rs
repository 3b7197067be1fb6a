//! Looks up and creates topics.

use std::collections::HashMap;
use std::time::Duration;

use krafka::KrafkaError;
use krafka::admin::{
    AdminClient, ConfigResource, CreateTopicsOptions, DescribeClusterOptions, DescribeConfigsOptions,
    DescribeTopicsOptions, NewTopic, TopicDescription,
};
use krafka::error::ErrorCode;
use outbox_core::{BrokerObject, ObjectState, Provision, ProvisionError, units};
use tokio::time::{Instant, sleep};

use crate::config::KafkaConfig;

/// Adding partitions later moves aggregates, so the default leaves room for more consumers.
const DEFAULT_PARTITIONS: u16 = 12;
const CLUSTER_REPLICAS: u8 = 3;
/// An ordinary outage of a consumer can outlast a shorter retention.
const SHORT_RETENTION: Duration = Duration::from_secs(86_400);

/// How often a new topic is looked for. The controller responds before the brokers know of it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Provisions each of `topics`.
pub(crate) async fn provision(
    admin: &AdminClient,
    topics: &[String],
    config: &KafkaConfig,
    mode: Provision,
) -> Result<Vec<BrokerObject>, ProvisionError> {
    let cluster = Box::pin(admin.describe_cluster(DescribeClusterOptions::default().timeout(config.connect_timeout)));
    // Two brokers may be three with one down, so only a lone broker lowers the default.
    let is_alone = cluster.await.is_ok_and(|cluster| cluster.brokers.len() == 1);
    let replicas = config.replicas.unwrap_or(if is_alone { 1 } else { CLUSTER_REPLICAS });
    let provisioner =
        Provisioner { admin, config, partitions: config.partitions.unwrap_or(DEFAULT_PARTITIONS), replicas };
    let mut objects = Vec::new();
    for topic in topics {
        objects.push(Box::pin(provisioner.topic(topic, mode)).await?);
    }
    Ok(objects)
}

struct Provisioner<'a> {
    admin: &'a AdminClient,
    config: &'a KafkaConfig,
    partitions: u16,
    replicas: u8,
}

impl Provisioner<'_> {
    async fn topic(&self, name: &str, mode: Provision) -> Result<BrokerObject, ProvisionError> {
        if let Some(found) = self.find(name).await? {
            return Ok(self.describe(&found).await);
        }
        let in_sync = if self.replicas >= CLUSTER_REPLICAS { 2 } else { 1 };
        let detail =
            format!("partitions {}, replicas {}, min.insync.replicas {in_sync}", self.partitions, self.replicas);
        if mode != Provision::Create {
            return Ok(BrokerObject::new("topic", name, ObjectState::Missing).with_detail(detail));
        }
        let is_own = self.create(name, in_sync).await?;
        let found = self.wait_for(name).await?;
        Ok(match is_own {
            true => BrokerObject::new("topic", name, ObjectState::Created).with_detail(detail),
            false => self.describe(&found).await,
        })
    }

    /// Returns `false` if another client has created the topic.
    async fn create(&self, name: &str, in_sync: u8) -> Result<bool, ProvisionError> {
        let create = async {
            let topic = NewTopic::new(name, self.partitions.into(), self.replicas.into())?
                .with_config("min.insync.replicas", in_sync.to_string())
                .with_config("cleanup.policy", "delete");
            let options = CreateTopicsOptions::default().timeout(self.config.confirm_timeout);
            self.admin.create_topics([topic], options).await?.into_values().collect::<krafka::Result<()>>()
        };
        let Err(error) = Box::pin(create).await else { return Ok(true) };
        let advice = match code(&error) {
            Some(ErrorCode::TopicAlreadyExists) => return Ok(false),
            Some(ErrorCode::TopicAuthorizationFailed | ErrorCode::ClusterAuthorizationFailed) => {
                "; grant CREATE on the topic (MSK IAM: CreateTopic)"
            }
            Some(ErrorCode::InvalidReplicationFactor) => "; start the other brokers, or lower `replicas`",
            _ => "",
        };
        Err(ProvisionError::new(format!("cannot create topic `{name}`: {error}{advice}")))
    }

    /// Waits until every partition of a new topic has a leader.
    async fn wait_for(&self, name: &str) -> Result<TopicDescription, ProvisionError> {
        let limit = self.config.confirm_timeout;
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            match self.find(name).await? {
                Some(found) if found.partitions.iter().all(|partition| partition.leader.is_some()) => return Ok(found),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        Err(ProvisionError::new(format!(
            "topic `{name}` was created, but not ready within confirm_timeout ({limit:?})"
        )))
    }

    async fn find(&self, name: &str) -> Result<Option<TopicDescription>, ProvisionError> {
        let options = DescribeTopicsOptions::default().timeout(self.config.connect_timeout);
        let described = Box::pin(self.admin.describe_topics([name], options)).await;
        let error = match described.and_then(|mut topics| topics.remove(name).transpose()) {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        let advice = match code(&error) {
            Some(ErrorCode::UnknownTopicOrPartition) => return Ok(None),
            Some(ErrorCode::TopicAuthorizationFailed) => "; grant DESCRIBE on the topic, and CREATE to create it",
            _ => "",
        };
        Err(ProvisionError::new(format!("cannot look up topic `{name}`: {error}{advice}")))
    }

    /// Compares an existing topic with what the guarantees need.
    async fn describe(&self, topic: &TopicDescription) -> BrokerObject {
        let partitions = topic.partitions.len();
        let replicas = topic.partitions.iter().map(|partition| partition.replicas.len()).min().unwrap_or(0);
        let mut object = BrokerObject::new("topic", &topic.name, ObjectState::Exists);
        if self.config.partitions.is_some() && partitions != usize::from(self.partitions) {
            object.add_difference(format!("it has {partitions} partitions instead of {}", self.partitions));
        }
        if replicas == 1 && self.replicas > 1 {
            object.add_risk("it has one replica in a cluster, so the loss of that broker loses its events");
        } else if replicas != usize::from(self.replicas) {
            object.add_difference(format!("it has {replicas} replicas instead of {}", self.replicas));
        }
        let size = format!("partitions {partitions}, replicas {replicas}");
        let Some(settings) = self.settings(&topic.name).await else {
            return object.with_detail(format!("{size}; reading its other settings needs DESCRIBE_CONFIGS"));
        };
        let setting = |name: &str| settings.get(name).map_or("", String::as_str);
        if replicas > 1 && setting("min.insync.replicas") == "1" {
            object.add_risk("min.insync.replicas is 1, so the loss of a leader can lose acknowledged events");
        }
        if replicas > 1 && setting("unclean.leader.election.enable") == "true" {
            object.add_risk("unclean.leader.election.enable can lose acknowledged events");
        }
        let retention = setting("retention.ms").parse().map(Duration::from_millis);
        if let Some(retention) = retention.ok().filter(|retention| *retention < SHORT_RETENTION) {
            let retention = units::format_duration(retention);
            object.add_risk(format!("retention.ms deletes unread events after only {retention}"));
        }
        // Tombstones are only of use in a compacted topic.
        if setting("cleanup.policy").contains("compact") && self.config.tombstone_header.is_none() {
            object.add_risk("it is compacted, which deletes all but an aggregate's latest event");
        }
        object.with_detail(format!("{size}, min.insync.replicas {}", setting("min.insync.replicas")))
    }

    async fn settings(&self, topic: &str) -> Option<HashMap<String, String>> {
        let options = DescribeConfigsOptions::default().timeout(self.config.connect_timeout);
        let described = Box::pin(self.admin.describe_configs([ConfigResource::topic(topic)], options)).await.ok()?;
        let entries = described.into_values().next()?.ok()?;
        Some(entries.into_iter().filter_map(|entry| Some((entry.name, entry.value?))).collect())
    }
}

const fn code(error: &KrafkaError) -> Option<ErrorCode> {
    match error {
        KrafkaError::Broker { code, .. } => Some(*code),
        _ => None,
    }
}
