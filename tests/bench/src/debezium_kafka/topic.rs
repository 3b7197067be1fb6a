//! The topic of one measurement. Its clients connect to the broker directly, never through the delay proxy.

use krafka::admin::{AdminClient, ListOffsetsOptions, OffsetSpec};
use krafka::consumer::{AutoOffsetReset, Consumer, TopicPartition};
use outbox_fixtures::kafka::delete_topic;
use outbox_services::kafka::Kafka;
use tokio::task::block_in_place;

use crate::Outcome;

pub(super) const PARTITIONS: i32 = 6;

pub(super) struct Topic {
    address: String,
    name: String,
    admin: AdminClient,
}

impl Topic {
    pub(super) async fn create(broker: &Kafka, name: String) -> Outcome<Self> {
        block_in_place(|| broker.create_topic(&name, PARTITIONS.cast_unsigned()))?;
        let address = broker.address();
        let admin = krafka::Kafka::builder(&address).connect().await?.admin();
        Ok(Self { address, name, admin })
    }

    /// Returns the sum of the partitions' high watermarks.
    ///
    /// This is polled during measurements, so it sends one request on an open connection. In contrast,
    /// `outbox_services::kafka::record_count` opens a connection per partition.
    pub(super) async fn record_count(&self) -> Outcome<i64> {
        let partitions =
            (0..PARTITIONS).map(|partition| (TopicPartition::new(&self.name, partition), OffsetSpec::Latest));
        let offsets = Box::pin(self.admin.list_offsets(partitions, ListOffsetsOptions::default())).await?;
        let mut count = 0;
        for listed in offsets.into_values() {
            count += listed?.offset;
        }
        Ok(count)
    }

    /// Returns a consumer that reads all partitions from the beginning.
    pub(super) async fn consumer(&self) -> Outcome<Consumer> {
        let client = Box::pin(krafka::Kafka::builder(&self.address).connect()).await?;
        // Disable the consumer's record limits. Each poll then returns a whole fetch response, and no records are
        // fetched twice.
        let builder = client
            .consumer_without_group()
            .auto_offset_reset(AutoOffsetReset::Earliest)
            .max_poll_records(-1)
            .max_buffered_records(0)
            .metrics_push(false);
        let consumer = Box::pin(builder.build()).await?;
        Box::pin(consumer.assign(&self.name, (0..PARTITIONS).collect())).await?;
        Ok(consumer)
    }

    /// Frees the broker's disk space. Each round writes more than 1 GB.
    pub(super) async fn delete(self) {
        delete_topic(&self.admin, &self.name).await;
    }
}
