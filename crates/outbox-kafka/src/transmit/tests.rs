//! Publishing during broker maintenance, on an in-memory cluster with paused time.

use std::sync::Arc;
use std::time::Duration;

use krafka::producer::Producer;
use krafka::testing::{ApiKey, Control, FakeBroker};
use tokio::time::interval;

use super::*;
use crate::connection::ConnectionManager;

const SECOND: Duration = Duration::from_secs(1);

/// Three brokers and a topic with one partition, led by broker 0.
struct Cluster {
    brokers: FakeBroker,
    connection: ConnectionManager,
    config: KafkaConfig,
}

impl Cluster {
    async fn start() -> Self {
        let (brokers, config) = (FakeBroker::start_in_memory(3), KafkaConfig::default().with_topic_max_bytes(1 << 20));
        assert!(brokers.create_topic("t", 1));
        let client = brokers.kafka().request_timeout(config.confirm_timeout).connect().await.unwrap();
        let cluster = Self { brokers, connection: ConnectionManager::from_client(client), config };
        cluster.publish().await;
        cluster
    }

    /// Publishes an ordered batch and returns the simulated time that it took.
    async fn publish(&self) -> Duration {
        let (started, session) = (Instant::now(), self.connection.session(&self.config).await.unwrap());
        let record = || PackedRecord::new("t", "key", std::iter::empty(), Some("value".into()));
        let items = [None, Some(0)].map(|previous| Item { record: record(), previous });
        let outcomes = transmit(&session, &self.connection.limits, &items, started + 27 * SECOND, &self.config).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        started.elapsed()
    }

    /// Publishes once a second and returns the longest wait.
    async fn publish_for(&self, seconds: usize) -> Duration {
        let (mut ticks, mut longest) = (interval(SECOND), Duration::ZERO);
        for _ in 0..seconds {
            ticks.tick().await;
            longest = longest.max(self.publish().await);
        }
        longest
    }

    async fn producer(&self) -> Arc<Producer> {
        let session = self.connection.session(&self.config).await.unwrap();
        session.producer(ProducerKind::Batched, &self.config).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_brokers_without_partitions_do_not_delay_publishing() {
    let cluster = Cluster::start().await;
    cluster.brokers.clear_requests();
    cluster.brokers.on(ApiKey::Metadata, |request| if request.node_id == 0 { Control::Pass } else { Control::Silence });
    assert!(cluster.publish_for(120).await < SECOND / 10);
    assert!(cluster.brokers.request_nodes(ApiKey::Metadata).iter().any(|node| *node != 0));
}

#[tokio::test(start_paused = true)]
async fn leader_change_does_not_wait_for_a_timeout() {
    let cluster = Cluster::start().await;
    assert!(cluster.brokers.set_leader("t", 0, 1));
    assert!(cluster.publish().await < 2 * SECOND);
    cluster.brokers.crash(1);
    assert!(cluster.brokers.set_leader("t", 0, 2));
    assert!(cluster.publish().await < 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn topic_in_continuous_use_gets_added_partitions() {
    let cluster = Cluster::start().await;
    cluster.brokers.add_partitions("t", 4);
    cluster.publish_for(5).await;
    assert_eq!(cluster.producer().await.partitions_for("t").await.unwrap().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn producer_is_replaced_once_after_retries() {
    let cluster = Cluster::start().await;
    let first = Arc::downgrade(&cluster.producer().await);
    cluster.brokers.on_once(ApiKey::Produce, |_| Control::Disconnect);
    cluster.publish_for(100).await;
    assert!(first.upgrade().is_none());
    assert_eq!(cluster.brokers.request_count(ApiKey::InitProducerId), 2);
    assert_eq!(cluster.brokers.all_records("t").unwrap().len(), 202);
}
