//! Runs the publisher conformance suite against standard and FIFO topics, each read through a subscribed queue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{CallMode, Capabilities, Envelope, Publisher, RequestLimits};
use outbox_fixtures::publishing::collect_until;
use outbox_fixtures::sns::{KEY, Kind, RAW, SECRET};
use outbox_sns::{SnsConfig, SnsPublisher};
use outbox_sqs::aws_sdk_sqs::types::Message;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use tokio::sync::{Mutex, OnceCell};

use crate::fixture::{Stub, Topic, is_publish, refusal, success};

mod standard {
    outbox_testkit::publisher_suite!(super::standard_topic);
}

mod fifo {
    outbox_testkit::publisher_suite!(super::fifo_topic);
}

const MAX_MESSAGE_BYTES: usize = 256 * 1024;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);

async fn standard_topic() -> Option<Harness> {
    harness(Kind::Standard).await
}

async fn fifo_topic() -> Option<Harness> {
    harness(Kind::Fifo).await
}

async fn harness(kind: Kind) -> Option<Harness> {
    let topic = Topic::create(kind).await;
    let queue_url = topic.subscribe(&[RAW]).await;
    let (_, authority) = topic.endpoint.split_once("://").unwrap();
    let proxy = FaultProxy::start(authority).await.unwrap();
    let config = topic.config().with_endpoint_url(proxy.url_for(&topic.endpoint));
    Some(Harness { kind, topic, queue_url, proxy, config, arrived: Mutex::default(), stub: OnceCell::new() })
}

struct Harness {
    kind: Kind,
    topic: Topic,
    queue_url: String,
    proxy: FaultProxy,
    config: SnsConfig,
    arrived: Mutex<Vec<Arrived>>,
    stub: OnceCell<Stub>,
}

impl Harness {
    fn short_timeouts(&self) -> SnsConfig {
        self.config.clone().with_request_timeout(SHORT).with_connect_timeout(SHORT)
    }

    async fn take(&self) -> Vec<Arrived> {
        self.topic.take(&self.queue_url).await.iter().map(read).collect()
    }
}

/// Decodes a raw delivery, keeping the format's headers, which `receive` removes.
fn read(message: &Message) -> Arrived {
    let mut attributes = BTreeMap::new();
    for (name, value) in message.message_attributes().unwrap() {
        attributes.insert(name.as_str(), value.string_value().unwrap());
    }
    let (headers, body) = outbox_aws::decode::unpack(&attributes, message.body().unwrap()).unwrap();
    Arrived { event_id: headers["event-id"].clone(), headers, body: body.into() }
}

fn connect(config: SnsConfig) -> Arc<dyn Publisher> {
    Arc::new(SnsPublisher::connect(config).unwrap())
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        let calls = CallMode::Requests(RequestLimits::new(64).with_aggregates_per_request(10));
        let claims = Capabilities::CAUTIOUS.with_calls(calls).with_max_event_bytes(MAX_MESSAGE_BYTES);
        if self.kind == Kind::Fifo { claims.deduplicating() } else { claims }
    }

    fn reports_duplicates(&self) -> bool {
        false
    }

    fn overhead(&self, event: &Envelope) -> usize {
        let names = ["event-id", "event-type", "aggregate-type", "aggregate-id", "created-at", "content-type"];
        let names: usize = names.iter().map(|name| name.len() + "String".len()).sum();
        let values = event.event_type.len() + event.aggregate_type.len() + event.aggregate_id.len();
        let id_and_time = "00000000-0000-0000-0000-000000000000".len() + "2024-02-29T23:59:59.999999Z".len();
        names + values + id_and_time + event.payload.content_type().len()
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        connect(self.config.clone())
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        connect(self.short_timeouts())
    }

    /// Uses a stub server, because the emulator never throttles. Only FIFO topics have a quota of their own.
    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        let start =
            || Stub::start(|body| if body.contains("%3Afull") { refusal(429, "Throttled") } else { success(body) });
        let name = if self.kind == Kind::Fifo { "{event_type}.fifo" } else { "full" };
        Some(Arc::new(self.stub.get_or_init(start).await.publisher(name)))
    }

    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        let start =
            || Stub::start(|body| if is_publish(body) { refusal(400, "UnknownToTheClient") } else { success(body) });
        Some(Arc::new(self.stub.get_or_init(start).await.publisher("orders")))
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        let mut config = self.config.clone();
        config.topic_arn = config.topic_arn.replace(":q-", ":missing-");
        Some(connect(config))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        let mut arrived = self.arrived.lock().await;
        collect_until(&mut arrived, count, || self.take()).await;
        arrived.clone()
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        fault.inject(&self.proxy, Mode::Closed).await;
        true
    }

    fn secrets(&self) -> Vec<String> {
        vec![KEY.to_owned(), SECRET.to_owned()]
    }
}
