//! Kafka throughput, using a topic with three partitions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use krafka::Record;
use krafka::producer::{Acks, Producer};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::kafka::delete_topic;
use outbox_kafka::{KafkaConfig, KafkaPublisher};
use outbox_services::kafka::{Kafka, record_count};
use outbox_services::process::Identity;

use super::{ABOUT, Destination, check_count, compare, pipeline};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

const PARTITIONS: u32 = 3;

/// How long the baseline producer waits for more records: long enough to fill batches without an explicit flush.
const LINGER: Duration = Duration::from_millis(5);
const BATCH_BYTES: usize = 256 * 1024;

const BROKER: &str = "The broker is a single Apache Kafka node: the figures include neither replication nor fsync.";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("Kafka", format!("{ABOUT}\n{BROKER}"));
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["client"]),
        Contestant::new("client", "krafka alone, idempotent, batches of 256 KiB"),
    ];
    let destination = async |_: &str| Topic::create(servers.kafka()?).await;
    compare(settings, servers, report, 200_000, contestants, destination).await
}

/// An empty topic.
#[derive(Debug)]
pub(crate) struct Topic {
    address: String,
    name: String,
    producer: Producer,
    broker: Option<Identity>,
}

impl Topic {
    pub(crate) async fn create(broker: &Kafka) -> Outcome<Self> {
        Box::pin(Self::create_at(broker.address(), broker)).await
    }

    /// Like [`Self::create`], with another address for the broker, such as a proxy's.
    pub(crate) async fn create_at(address: String, broker: &Kafka) -> Outcome<Self> {
        // Each topic has a unique name, because clients keep stale metadata when a topic is recreated.
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!("bench-{}", NEXT_ID.fetch_add(1, Relaxed));
        tokio::task::block_in_place(|| broker.create_topic(&name, PARTITIONS))?;
        let client = krafka::Kafka::builder(&address).connect().await?;
        let producer = client
            .producer()
            .acks(Acks::All)
            .idempotent(true)
            .linger(LINGER)
            .batch_size(BATCH_BYTES)
            .metrics_push(false);
        Ok(Self { address, name, producer: producer.build().await?, broker: broker.process() })
    }
}

impl Destination for Topic {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        let config = KafkaConfig::new(&self.address).with_topic(&self.name);
        Ok(Arc::new(KafkaPublisher::connect(config)?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let send = |event: Envelope| async move {
            let _metadata = self.producer.enqueue(record(&self.name, &event)).await?.await?;
            Ok(())
        };
        pipeline(events, outstanding, send).await
    }

    async fn finish(self, events: i64) -> Outcome {
        let arrived = tokio::task::block_in_place(|| record_count(&self.address, &self.name, PARTITIONS))?;
        let admin = Box::pin(krafka::Kafka::builder(&self.address).connect()).await?.admin();
        delete_topic(&admin, &self.name).await;
        check_count(i64::try_from(arrived)?, events)
    }
}

/// Builds the same record as the relay's publisher.
fn record(topic: &str, event: &Envelope) -> Record {
    let message = Format::Plain.render(event, "");
    let content_type = [("content-type", &*message.content_type)];
    let headers = message.system.iter().map(|(name, value)| (&**name, &**value)).chain(content_type);
    let mut record = Record::new(topic, message.body.clone());
    record = record.key(Bytes::copy_from_slice(event.aggregate_id.as_bytes()));
    record.headers =
        headers.map(|(name, value)| (name.to_owned(), Some(Bytes::copy_from_slice(value.as_bytes())))).collect();
    record
}
