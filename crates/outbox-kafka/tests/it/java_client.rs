//! A topic whose contents are verified with Kafka's Java client.

use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_testkit::services::kafka::{console_consumer, create_topic};
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::broker::publish;

/// A single-partition topic and the events that it is expected to contain.
pub(crate) struct VerifiedTopic {
    pub(crate) name: String,
    pub(crate) expected: Vec<Envelope>,
    broker: String,
}

impl VerifiedTopic {
    pub(crate) fn create(broker: &str, configs: &[(&str, &str)]) -> Self {
        let name = format!("t-{}", Uuid::now_v7().simple());
        block_in_place(|| create_topic(broker, &name, 1, configs)).unwrap();
        Self { name, expected: Vec::new(), broker: broker.to_owned() }
    }

    /// Publishes events that must all be acknowledged.
    pub(crate) async fn deliver(&mut self, case: &str, publisher: &dyn Publisher, batch: Vec<Envelope>) {
        for outcome in publish(publisher, &batch).await {
            assert!(outcome.is_ok(), "{case}: {outcome:?}");
        }
        self.expected.extend(batch);
    }

    /// Asserts that the topic contains each expected event once, with its key, headers and payload, and nothing else.
    pub(crate) fn verify(&self) {
        let lines = block_in_place(|| console_consumer(&self.broker, &self.name)).unwrap();
        assert_eq!(lines.len(), self.expected.len());
        for event in &self.expected {
            let id = format!("event-id:{}", event.event_id);
            let line = lines.iter().find(|line| line.contains(&id)).unwrap_or_else(|| panic!("{id} is missing"));
            let (headers, rest) = line.split_once('\t').unwrap();
            let (key, value) = rest.split_once('\t').unwrap();
            assert_eq!(key, event.aggregate_id);
            assert!(value.as_bytes() == &Format::Plain.render(event, "").body[..], "{id}: the payload differs");
            for (name, value) in &event.headers {
                let expected = format!("{name}:{value}");
                assert!(headers.split(',').any(|header| header == expected), "{expected} is not in {headers}");
            }
        }
    }
}
