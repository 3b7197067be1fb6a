//! Runs the publisher conformance suite with and without compression.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control, FakeBroker};
use outbox_core::{Capabilities, Publisher};
use outbox_kafka::{Compression, KafkaConfig};
use outbox_testkit::kafka_gateway::Gateway;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use tokio::sync::OnceCell;

use crate::fixture::{Topic, connect, new_config, shared_address};

mod uncompressed {
    outbox_testkit::publisher_suite!(super::none);
}

mod lz4 {
    outbox_testkit::publisher_suite!(super::lz4_compression);
}

/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_millis(1500);

async fn none() -> Option<Harness> {
    Some(proxied(Compression::None).await)
}

async fn lz4_compression() -> Option<Harness> {
    Some(proxied(Compression::Lz4).await)
}

/// Creates a topic on the shared broker, which publishers reach only through the fault proxy.
pub(crate) async fn proxied(compression: Compression) -> Harness {
    let broker = shared_address();
    let proxy = FaultProxy::start(&broker).await.unwrap();
    let gateway = Gateway::start(&broker, &proxy.addr().to_string()).await.unwrap();
    proxy.set_upstream(&gateway.address);
    let topic = Topic::created(&broker).await;
    let config = new_config(proxy.addr().to_string()).with_topic(&topic.name).with_compression(compression);
    Harness { topic, proxy, config, gateway, fake: OnceCell::new() }
}

pub(crate) struct Harness {
    pub(crate) topic: Topic,
    pub(crate) proxy: FaultProxy,
    pub(crate) config: KafkaConfig,
    pub(crate) gateway: Gateway,
    pub(crate) fake: OnceCell<FakeBroker>,
}

impl Harness {
    fn short_timeouts(&self) -> KafkaConfig {
        self.config.clone().with_confirm_timeout(SHORT).with_connect_timeout(SHORT)
    }
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_max_event_bytes((1 << 20) - 1024)
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        Arc::new(connect(self.config.clone()))
    }

    /// Uses the client library's fake broker, because no real one returns an unexplained error on demand.
    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        let broker = self.fake.get_or_init(|| async { FakeBroker::start().await.unwrap() }).await;
        assert!(broker.create_topic("failing", 1));
        broker.on(ApiKey::Produce, |_| Control::Error(ErrorCode::InvalidRequest));
        Some(Arc::new(connect(new_config(broker.bootstrap_servers()).with_topic("failing"))))
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        Arc::new(connect(self.short_timeouts()))
    }

    /// Returns a publisher for which one topic has too few in-sync replicas. Uses the client library's fake cluster,
    /// because a single real broker never reports that error.
    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        let cluster = self.fake.get_or_try_init(|| FakeBroker::start_cluster(2)).await.unwrap();
        for (topic, leader) in [("changed", 0), ("full", 1)] {
            assert!(cluster.create_topic(topic, 1) && cluster.set_leader(topic, 0, leader));
        }
        cluster.on(ApiKey::Produce, |request| {
            if request.node_id == 1 { Control::Error(ErrorCode::NotEnoughReplicas) } else { Control::Pass }
        });
        // The client retries this error until `confirm_timeout`, so keep the default.
        Some(Arc::new(connect(KafkaConfig::new(cluster.bootstrap_servers()).with_topic("{event_type}"))))
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        Some(Arc::new(connect(self.config.clone().with_topic(format!("{}-missing", self.topic.name)))))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        self.topic.arrived(count).await
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        fault.inject(&self.proxy, Mode::Refuse).await;
        true
    }

    /// There are no secrets, because the shared broker has no authentication. The `responses` module tests that
    /// passwords are redacted.
    fn secrets(&self) -> Vec<String> {
        Vec::new()
    }
}
