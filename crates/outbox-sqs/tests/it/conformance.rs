//! Runs the publisher conformance suite against standard and FIFO queues.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{CallMode, Capabilities, Envelope, Publisher, RequestLimits};
use outbox_sqs::{SqsConfig, SqsPublisher};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use tokio::sync::{Mutex, OnceCell};

use crate::fixture::stub::{Response, Stub};
use crate::fixture::{KEY, Kind, Queue, SECRET, shared_url};

mod slow {
    mod standard {
        outbox_testkit::publisher_suite!(crate::conformance::standard_queue);
    }
}

mod fifo {
    outbox_testkit::publisher_suite!(super::fifo_queue);
}

const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The timeout of calls that a fault holds. The suite repeats a call with this timeout if it must succeed.
const SHORT: Duration = Duration::from_secs(1);

async fn standard_queue() -> Option<Harness> {
    harness(Kind::Standard).await
}

async fn fifo_queue() -> Option<Harness> {
    harness(Kind::Fifo).await
}

async fn harness(kind: Kind) -> Option<Harness> {
    let url = shared_url();
    let (_, authority) = url.split_once("://").unwrap();
    let proxy = FaultProxy::start(authority.trim_end_matches('/')).await.unwrap();
    let queue = Queue::create(&url, kind).await;
    let config = queue.config().with_endpoint_url(proxy.url_for(&url));
    Some(Harness { kind, queue, proxy, config, arrived: Mutex::default(), stub: OnceCell::new() })
}

struct Harness {
    kind: Kind,
    queue: Queue,
    proxy: FaultProxy,
    config: SqsConfig,
    arrived: Mutex<Vec<Arrived>>,
    stub: OnceCell<Stub>,
}

impl Harness {
    fn short_timeouts(&self) -> SqsConfig {
        self.config.clone().with_request_timeout(SHORT).with_connect_timeout(SHORT)
    }
}

fn connect(config: SqsConfig) -> Arc<dyn Publisher> {
    Arc::new(SqsPublisher::connect(config).unwrap())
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

    /// Uses a stub server, because the emulators never throttle.
    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        Some(connect(
            self.stub.get_or_init(|| Stub::start(|_| Response::error(400, "RequestThrottled"))).await.config(),
        ))
    }

    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        let response = |request: &serde_json::Value| match request.get("Entries") {
            Some(_) => Response::error(400, "UnknownToTheClient"),
            None => Response::json(&serde_json::json!({ "Attributes": {} })),
        };
        Some(connect(self.stub.get_or_init(|| Stub::start(response)).await.config()))
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        let mut config = self.config.clone();
        config.queue_url = config.queue_url.replace("/q-", "/missing-");
        Some(connect(config))
    }

    async fn arrived(&self, count: usize) -> Vec<Arrived> {
        let mut arrived = self.arrived.lock().await;
        self.queue.take_until(&mut arrived, count).await;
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
