//! A Kafka topic with three partitions, three replicas and `min.insync.replicas=2`.

use outbox_core::{EventId, Publisher};
use outbox_fixtures::kafka::{client, has_topic_config, set_topic_config};
use outbox_kafka::{KafkaConfig, KafkaPublisher};
use outbox_testkit::services::kafka::{Kafka, describe_topic};
use outbox_testkit::services::require;
use tokio::task::block_in_place;

use super::batches::{self, Batching, Obstacle};
use super::{Action, CONFIRM_TIMEOUT, Cluster, NODES, provision};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, KafkaTopic};
use crate::fixtures::relay::RelayConfig;

const TOPIC: &str = "orders";

pub(super) struct KafkaCluster {
    nodes: Vec<Kafka>,
    topic: KafkaTopic,
}

impl Cluster for KafkaCluster {
    async fn start() -> Self {
        let nodes = block_in_place(|| require("kafka", Kafka::start_cluster()));
        let brokers: Vec<String> = nodes.iter().map(Kafka::address).collect();
        let cluster = Self { nodes, topic: KafkaTopic::on_cluster(brokers.join(","), TOPIC) };
        cluster.create(TOPIC).await;
        cluster
    }

    fn configure(&self, config: RelayConfig) -> RelayConfig {
        self.topic.configure(config).with("route.0.kafka.confirm_timeout", CONFIRM_TIMEOUT)
    }

    fn apply(&mut self, action: Action, node: usize) {
        let node = &mut self.nodes[node];
        let result = block_in_place(|| match action {
            Action::Kill => node.kill9(),
            Action::Stop => node.stop(),
            Action::Start => node.start_again(),
        });
        result.unwrap();
    }

    /// Returns the leader of one of the partitions.
    async fn leader(&self) -> Option<usize> {
        let mut partitions = Vec::new();
        for node in &self.nodes {
            partitions.extend(block_in_place(|| describe_topic(&node.address(), TOPIC)).ok()?);
        }
        let in_sync = partitions.iter().all(|partition| partition.in_sync == NODES);
        partitions.first()?.leader.filter(|_| in_sync)
    }

    async fn stored(&mut self) -> Vec<EventId> {
        self.topic.arrived().await
    }
}

impl KafkaCluster {
    fn brokers(&self) -> String {
        self.nodes.iter().map(Kafka::address).collect::<Vec<_>>().join(",")
    }
}

impl Batching for KafkaCluster {
    async fn create(&self, name: &str) -> Box<dyn Publisher> {
        let config = KafkaConfig::new(self.brokers()).with_topic(batches::TOPIC);
        let publisher = KafkaPublisher::connect(config.with_provision_topics([name]).with_partitions(3)).unwrap();
        let detail = provision(&publisher).await.remove(0).detail;
        assert!(detail.ends_with("replicas 3, min.insync.replicas 2"), "{detail}");
        Box::new(publisher)
    }

    async fn obstruct(&self, name: &str, _: Obstacle) {
        let limit = batches::SIZE_LIMIT.to_string();
        for node in &self.nodes {
            let admin = client(&node.address()).await.admin();
            set_topic_config(&admin, name, "max.message.bytes", &limit).await;
            let is_applied = async || has_topic_config(&admin, name, "max.message.bytes", &limit).await;
            until("the broker reports the new limit", is_applied).await;
        }
    }

    async fn read(&self, name: &str) -> Vec<EventId> {
        KafkaTopic::on_cluster(self.brokers(), name).arrived().await
    }
}
