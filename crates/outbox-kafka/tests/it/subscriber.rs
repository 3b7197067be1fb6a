//! The subscriber's starting position.

use krafka::Record;
use outbox_core::Subscriber;
use outbox_fixtures::kafka::{add_partitions, client};
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig};
use outbox_testkit::services::kafka::record_count;
use outbox_testkit::subscriber_suite::receive_raw;

use crate::fixture::{PARTITIONS, Topic, shared_address};

async fn send(address: &str, topic: &str, partition: i32, body: &str) {
    let client = client(address).await;
    let producer = Box::pin(client.producer().build()).await.unwrap();
    let mut record = Record::new(topic, body.to_owned());
    record.partition = Some(partition);
    record.key = Some("key".into());
    let _stored = Box::pin(producer.send(record)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_from_now_loses_nothing_after_a_restart_or_in_an_added_partition() {
    let address = shared_address();
    let topic = Topic::created(&address).await.name;
    send(&address, &topic, 0, "old").await;
    let config = KafkaSubscriberConfig::new(&address, &topic, &topic).with_start_from_now();
    let mut first = KafkaSubscriber::connect(config.clone()).unwrap();
    assert!(first.receive(9).await.unwrap().is_empty());
    first.close().await;

    add_partitions(&client(&address).await.admin(), &topic, PARTITIONS + 1).await;
    // Counting waits until the new partition is available.
    tokio::task::block_in_place(|| record_count(&address, &topic, PARTITIONS.cast_unsigned() + 1)).unwrap();
    for partition in [0, PARTITIONS] {
        send(&address, &topic, partition, "new").await;
    }
    for message in receive_raw(&mut KafkaSubscriber::connect(config).unwrap(), 2).await {
        assert_eq!(message.body, "new");
        assert_eq!(message.origin.key.unwrap(), "key");
    }
}
