//! Administration of Kafka topics. [`outbox_testkit::services::kafka`] creates topics and counts their records.
//!
//! Some of the client's futures are boxed, because they are large and would be embedded in every caller's future.

use krafka::Kafka;
use krafka::admin::{AdminClient, ConfigOp, ConfigResource};
use krafka::consumer::{AutoOffsetReset, Consumer};
use outbox_testkit::services::kafka::{shared, shared_or_skip};
use outbox_testkit::services::require;

/// Returns the shared broker's `host:port`. Blocks, because it may start the broker.
pub fn shared_address() -> String {
    require("kafka", tokio::task::block_in_place(shared)).trim_start_matches("kafka://").to_owned()
}

/// Like [`shared_address`], but records that the test is skipped if the server is unavailable.
pub fn address() -> Option<String> {
    let url = tokio::task::block_in_place(shared_or_skip)?;
    Some(url.trim_start_matches("kafka://").to_owned())
}

/// Connects to brokers given as comma-separated `host:port` pairs.
pub async fn client(brokers: &str) -> Kafka {
    Box::pin(Kafka::builder(brokers).connect()).await.unwrap()
}

/// Returns a consumer that reads all partitions of a topic from the beginning.
pub async fn consumer(client: &Kafka, topic: &str, partitions: i32) -> Consumer {
    let builder = client.consumer_without_group().auto_offset_reset(AutoOffsetReset::Earliest);
    let consumer = Box::pin(builder.build()).await.unwrap();
    Box::pin(consumer.assign(topic, (0..partitions).collect())).await.unwrap();
    consumer
}

/// Raises a topic's partition count to `total`. The new partitions may not accept writes yet.
pub async fn add_partitions(admin: &AdminClient, topic: &str, total: i32) {
    let grown = Box::pin(admin.create_partitions([(topic, total)], Default::default())).await.unwrap();
    grown[topic].as_ref().unwrap();
}

/// Deletes a topic. The controller responds before the brokers have applied the deletion.
pub async fn delete_topic(admin: &AdminClient, topic: &str) {
    let deleted = Box::pin(admin.delete_topics([topic], Default::default())).await.unwrap();
    deleted[topic].as_ref().unwrap();
}

/// Changes a topic setting. Poll [`has_topic_config`] to wait until the change is applied.
pub async fn set_topic_config(admin: &AdminClient, topic: &str, name: &str, value: &str) {
    let change = (ConfigResource::topic(topic), vec![ConfigOp::set(name, value)]);
    let altered = Box::pin(admin.incremental_alter_configs([change], Default::default())).await.unwrap();
    assert!(altered.values().all(Result::is_ok), "{altered:?}");
}

/// Whether the broker reports this value for a topic setting.
pub async fn has_topic_config(admin: &AdminClient, topic: &str, name: &str, value: &str) -> bool {
    let described = Box::pin(admin.describe_configs([ConfigResource::topic(topic)], Default::default())).await;
    let mut entries = described.unwrap().into_values().flatten().flatten();
    entries.any(|entry| entry.name == name && entry.value.as_deref() == Some(value))
}
