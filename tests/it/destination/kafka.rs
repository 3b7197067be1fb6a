//! A topic of three partitions.

use std::time::Duration;

use async_trait::async_trait;
use krafka::Kafka as Client;
use krafka::admin::{AdminClient, ClientQuotaAlteration};
use krafka::consumer::{AutoOffsetReset, ConsumerRecord};
use outbox_core::EventId;
use outbox_core::wire::{Format, Received};
use outbox_testkit::services::kafka::{Kafka, Options, create_topic, record_count, shared_or_skip};
use outbox_testkit::services::require_or_skip;
use tokio::task::block_in_place;
use uuid::Uuid;

use super::{ByUrl, Destination, Mortal, event_id, own};
use crate::relay::RelayConfig;

const PARTITIONS: u32 = 3;

pub(crate) struct KafkaTopic {
    broker: Option<Kafka>,
    address: String,
    name: String,
    partitions: u32,
}

impl KafkaTopic {
    /// On the shared broker.
    pub(crate) fn shared() -> Option<Self> {
        Self::shared_as(&format!("it-{}", Uuid::now_v7().simple()))
    }

    /// The same with a name that nobody else takes.
    pub(crate) fn shared_as(name: &str) -> Option<Self> {
        let url = block_in_place(shared_or_skip)?;
        Some(Self {
            broker: None,
            address: url.trim_start_matches("kafka://").to_owned(),
            name: name.to_owned(),
            partitions: PARTITIONS,
        })
    }

    /// On a broker of its own that keeps its data over a kill.
    pub(crate) fn own() -> Option<Self> {
        let broker = block_in_place(|| require_or_skip("kafka", Kafka::start(Options::default())))?;
        let name = format!("it-{}", Uuid::now_v7().simple());
        Some(Self { address: broker.address(), broker: Some(broker), name, partitions: PARTITIONS })
    }

    /// On brokers that the caller owns, given as comma-separated `host:port` pairs.
    pub(crate) fn on_cluster(brokers: String, name: &str) -> Self {
        Self { broker: None, address: brokers, name: name.to_owned(), partitions: PARTITIONS }
    }

    async fn admin(&self) -> AdminClient {
        Client::builder(&self.address).connect().await.unwrap().admin()
    }

    /// Adds partitions and waits until they accept writes.
    pub(crate) async fn grow(&mut self, partitions: u32) {
        let totals = [(&self.name, partitions.cast_signed())];
        let grown = self.admin().await.create_partitions(totals, Default::default()).await.unwrap();
        grown[&self.name].as_ref().unwrap();
        self.partitions = partitions;
        block_in_place(|| record_count(&self.address, &self.name, partitions)).unwrap();
    }

    /// Sets `producer_byte_rate` for a client ID.
    pub(crate) async fn set_quota(&self, client_id: &str, bytes_per_second: f64) {
        let entity = [("client-id", Some(client_id))].into_iter().collect();
        let quota = ClientQuotaAlteration::new(entity, vec![("producer_byte_rate".to_owned(), Some(bytes_per_second))]);
        let altered = self.admin().await.alter_client_quotas(vec![quota], Default::default()).await.unwrap();
        assert!(altered.values().all(Result::is_ok), "{altered:?}");
    }

    /// Reads every partition up to its high watermark.
    pub(crate) async fn records(&self) -> Vec<ConsumerRecord> {
        let count = block_in_place(|| record_count(&self.address, &self.name, self.partitions)).unwrap();
        // A client of its own for each look: the broker may have been restarted since the last.
        let client = Client::builder(&self.address).connect().await.unwrap();
        let consumer = client.consumer_without_group().auto_offset_reset(AutoOffsetReset::Earliest);
        let consumer = consumer.build().await.unwrap();
        consumer.assign(&self.name, (0..self.partitions.cast_signed()).collect()).await.unwrap();
        let mut records = Vec::new();
        while records.len() < count {
            records.extend(consumer.poll(Duration::from_secs(1)).await.unwrap());
        }
        records
    }
}

/// The text of a record's header.
pub(crate) fn header(record: &ConsumerRecord, name: &str) -> Option<String> {
    let (_, value) = record.headers.iter().find(|(other, _)| other == name)?;
    Some(String::from_utf8(value.as_deref().unwrap_or_default().to_vec()).unwrap())
}

#[async_trait]
impl Destination for KafkaTopic {
    fn kind(&self) -> &'static str {
        "kafka"
    }

    fn lead(&self, config: RelayConfig) -> RelayConfig {
        config.with("route.0.kafka.brokers", &self.address).with("route.0.kafka.topic", &self.name)
    }

    fn name_when_missing(&self) -> &str {
        &self.name
    }

    async fn make(&mut self) {
        block_in_place(|| create_topic(&self.address, &self.name, PARTITIONS, &[])).unwrap();
    }

    async fn arrived(&mut self) -> Vec<EventId> {
        let records = self.records().await;
        records.iter().map(|record| event_id(&header(record, "event-id").expect("each record has an id"))).collect()
    }

    async fn received(&mut self, format: &Format) -> Vec<Received> {
        self.records().await.iter().map(|record| outbox_kafka::receive(format, record).unwrap()).collect()
    }
}

#[async_trait]
impl Mortal for KafkaTopic {
    async fn go_down(&mut self) {
        block_in_place(|| own(&mut self.broker).kill9()).unwrap();
    }

    async fn come_back(&mut self) {
        block_in_place(|| own(&mut self.broker).start_again()).unwrap();
    }
}

impl ByUrl for KafkaTopic {
    fn url(&self) -> String {
        format!("kafka://{}", self.address)
    }
}
