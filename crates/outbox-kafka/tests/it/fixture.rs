//! Shared test fixtures: uniquely named topics, and a publisher constructor.

pub(crate) mod java_client;
pub(crate) mod managed;

use std::collections::BTreeMap;
use std::time::Duration;

use krafka::admin::DescribeTopicsOptions;
use krafka::consumer::Consumer;
use krafka::{ConsumerRecord, Kafka};
use outbox_fixtures::kafka;
use outbox_fixtures::publishing::POLL_INTERVAL;
use outbox_kafka::{KafkaConfig, KafkaPublisher};
use outbox_testkit::publisher_suite::{Arrived, PATIENCE};
use outbox_testkit::services::kafka::{create_topic, record_count};
use tokio::sync::Mutex;
use uuid::Uuid;

pub(crate) use outbox_fixtures::kafka::shared_address;
pub(crate) use outbox_fixtures::publishing::{arrived_ids, error, events, ids, publish, until};

pub(crate) const PARTITIONS: i32 = 3;

/// A uniquely named topic, read directly from the broker so that proxy faults do not affect the reader.
pub(crate) struct Topic {
    pub(crate) name: String,
    broker: String,
    client: Kafka,
    reader: Mutex<Reader>,
}

#[derive(Default)]
struct Reader {
    consumer: Option<Consumer>,
    records: Vec<ConsumerRecord>,
}

impl Topic {
    /// Picks a unique topic name without creating the topic.
    pub(crate) async fn bare(broker: &str) -> Self {
        let client = kafka::client(broker).await;
        let name = format!("t-{}", Uuid::now_v7().simple());
        Self { name, broker: broker.to_owned(), client, reader: Mutex::default() }
    }

    /// Creates a topic with a unique name.
    pub(crate) async fn created(broker: &str) -> Self {
        let topic = Self::bare(broker).await;
        topic.create(&topic.name).await;
        topic
    }

    pub(crate) async fn create(&self, name: &str) {
        let (broker, name) = (self.broker.clone(), name.to_owned());
        let create = move || create_topic(&broker, &name, PARTITIONS.cast_unsigned(), &[]);
        tokio::task::spawn_blocking(create).await.unwrap().unwrap();
    }

    /// Deletes the topic and waits until the broker has applied the deletion.
    pub(crate) async fn delete(&self) {
        let name = [self.name.as_str()];
        kafka::delete_topic(&self.client.admin(), &self.name).await;
        until(|| async {
            let found = self.client.admin().describe_topics(name, DescribeTopicsOptions::default()).await.unwrap();
            found[&self.name].is_err()
        })
        .await;
    }

    /// Returns all records of the topic as soon as there are at least `count`, or when [`PATIENCE`] has elapsed.
    pub(crate) async fn records(&self, count: usize) -> Vec<ConsumerRecord> {
        let mut reader = self.reader.lock().await;
        let deadline = tokio::time::Instant::now() + PATIENCE;
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        loop {
            self.read_to_the_end(&mut reader).await;
            if reader.records.len() >= count || tokio::time::Instant::now() >= deadline {
                return reader.records.clone();
            }
            ticks.tick().await;
        }
    }

    async fn read_to_the_end(&self, reader: &mut Reader) {
        let count = || record_count(&self.broker, &self.name, PARTITIONS.cast_unsigned());

        if reader.consumer.is_none() {
            reader.consumer = Some(kafka::consumer(&self.client, &self.name, PARTITIONS).await);
        }
        let consumer = reader.consumer.as_ref().unwrap();
        let deadline = tokio::time::Instant::now() + PATIENCE;
        // Fetch the topic's record count again after each poll. With a stale count, newly written records could make up
        // the total while another partition still has unread records.
        while reader.records.len() < tokio::task::block_in_place(count).unwrap() {
            assert!(tokio::time::Instant::now() < deadline, "read only {} records", reader.records.len());
            reader.records.extend(consumer.poll(Duration::from_secs(1)).await.unwrap());
        }
    }

    pub(crate) async fn arrived(&self, count: usize) -> Vec<Arrived> {
        self.records(count).await.iter().map(arrived).collect()
    }
}

fn arrived(record: &ConsumerRecord) -> Arrived {
    let text = |value: &Option<bytes::Bytes>| String::from_utf8(value.as_ref().unwrap().to_vec()).unwrap();
    let headers: BTreeMap<_, _> = record.headers.iter().map(|(name, value)| (name.clone(), text(value))).collect();
    assert_eq!(record.headers.len(), headers.len(), "duplicate header name");
    assert_eq!(text(&record.key), headers["aggregate-id"], "the key must be the aggregate ID");
    Arrived { event_id: headers["event-id"].clone(), headers, body: record.value.clone().unwrap() }
}

pub(crate) fn connect(config: KafkaConfig) -> KafkaPublisher {
    KafkaPublisher::connect(config).unwrap()
}
