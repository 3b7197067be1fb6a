//! Runs the conformance suite against an in-memory buffer. Fault injection is disabled because a closed pipe is
//! detected only by the next write; the other `stdout` tests cover write failures.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use outbox_core::{Capabilities, Publisher};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};

use super::{Scripted, StdoutPublisher};

#[derive(serde::Deserialize)]
struct Line<'a> {
    event_id: String,
    event_type: String,
    aggregate_type: String,
    aggregate_id: String,
    created_at: String,
    content_type: String,
    headers: BTreeMap<String, String>,
    #[serde(borrow)]
    payload: Option<&'a serde_json::value::RawValue>,
    payload_base64: Option<String>,
}

impl Line<'_> {
    fn arrived(self) -> Arrived {
        let body = match (self.payload, self.payload_base64) {
            (Some(json), None) => Bytes::from(json.get().to_owned()),
            (None, Some(text)) => STANDARD.decode(text).unwrap().into(),
            _ => panic!("either payload or payload_base64"),
        };
        let system = [
            ("event-id", self.event_id),
            ("event-type", self.event_type),
            ("aggregate-type", self.aggregate_type),
            ("aggregate-id", self.aggregate_id),
            ("created-at", self.created_at),
            ("content-type", self.content_type),
        ];
        Arrived::from_fields(system, self.headers, body)
    }
}

struct Buffer(Scripted);

#[async_trait]
impl PublisherHarness for Buffer {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS.keeping_order_in_batch()
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        Arc::new(StdoutPublisher::from_writer(self.0.clone()))
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        self.publisher().await
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        None
    }

    async fn arrived(&self, _count: usize) -> Vec<Arrived> {
        let text = self.0.text();
        text.lines().map(|line| serde_json::from_str::<Line<'_>>(line).unwrap().arrived()).collect()
    }

    async fn set_fault(&self, _fault: Fault) -> bool {
        false
    }

    fn secrets(&self) -> Vec<String> {
        Vec::new()
    }
}

fn setup() -> std::future::Ready<Option<Buffer>> {
    std::future::ready(Some(Buffer(Scripted::default())))
}

mod stdout {
    outbox_testkit::publisher_suite!(super::setup);
}
