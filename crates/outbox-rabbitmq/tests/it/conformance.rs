//! Runs the publisher conformance suite against classic and quorum queues.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use lapin::types::AMQPValue;
use outbox_core::{Capabilities, Publisher};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use tokio::sync::Mutex;

use crate::fixture::{Broker, Kind, new_config, shared_url};

mod slow {
    mod classic {
        outbox_testkit::publisher_suite!(crate::conformance::classic_queue);
    }
}

mod quorum {
    outbox_testkit::publisher_suite!(super::quorum_queue);
}

const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);

async fn classic_queue() -> Option<Harness> {
    harness(Kind::Classic).await
}

async fn quorum_queue() -> Option<Harness> {
    harness(Kind::Quorum).await
}

async fn harness(kind: Kind) -> Option<Harness> {
    let url = shared_url();
    let (_, authority) = url.split_once("://").unwrap();
    let host = authority.split('/').next().unwrap().rsplit('@').next().unwrap();
    let proxy = FaultProxy::start(host).await.unwrap();
    let broker = Broker::bound(&url, kind).await;
    broker.bind("suite.*").await;
    let config = new_config(proxy.url_for(&url), &broker.exchange).with_max_message_bytes(MAX_MESSAGE_BYTES);
    Some(Harness { broker, proxy, config, arrived: Mutex::default() })
}

struct Harness {
    broker: Broker,
    proxy: FaultProxy,
    config: RabbitMqConfig,
    arrived: Mutex<Vec<Arrived>>,
}

impl Harness {
    fn short_timeouts(&self) -> RabbitMqConfig {
        self.config.clone().with_confirm_timeout(SHORT).with_connect_timeout(SHORT)
    }
}

fn connect(config: RabbitMqConfig) -> Arc<dyn Publisher> {
    Arc::new(RabbitMqPublisher::connect(config).unwrap())
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_max_event_bytes(MAX_MESSAGE_BYTES)
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        connect(self.config.clone())
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        connect(self.short_timeouts())
    }

    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        let full = Broker::bare(&self.broker.url).await;
        let limit =
            [("x-max-length", AMQPValue::LongInt(0)), ("x-overflow", AMQPValue::LongString("reject-publish".into()))];
        full.declare_queue(Kind::Classic, &limit).await;
        full.bind_to(&self.broker.exchange, "*.full").await;
        Some(connect(self.config.clone()))
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        let mut config = self.config.clone();
        config.exchange = format!("{}-missing", config.exchange);
        Some(connect(config))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        let mut arrived = self.arrived.lock().await;
        self.broker.take_until(&mut arrived, count).await;
        arrived.clone()
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        fault.inject(&self.proxy, Mode::Refuse).await;
        true
    }

    fn secrets(&self) -> Vec<String> {
        let userinfo = self.config.url.split_once("://").and_then(|(_, rest)| rest.split_once('@'));
        userinfo.map(|(userinfo, _)| userinfo.to_owned()).into_iter().chain([self.config.url.clone()]).collect()
    }
}
