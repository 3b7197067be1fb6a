//! The subscriber's starting position, and other producers' records.

use bytes::Bytes;
use krafka::Record;
use outbox_core::wire::NULL_BODY_HEADER;
use outbox_core::{Origin, Payload, Subscriber};
use outbox_fixtures::kafka::{add_partitions, client};
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig};
use outbox_testkit::services::kafka::record_count;
use outbox_testkit::subscriber_suite::receive_raw;

use crate::fixture::{PARTITIONS, Topic, connect, events, new_config, publish, shared_address};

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
    let config = KafkaSubscriberConfig::new(&address, &topic, &topic)
        .with_connection(new_config(&address))
        .with_start_from_now();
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_record_arrives_whole_and_only_a_tombstone_is_published_as_null() {
    let address = shared_address();
    let topic = Topic::created(&address).await;
    let client = client(&address).await;
    let producer = Box::pin(client.producer().build()).await.unwrap();
    let long = Bytes::copy_from_slice(&200_i64.to_be_bytes());
    for value in [None, Some(Bytes::new())] {
        let mut record = Record::new(topic.name.as_str(), Bytes::new());
        record.value = value;
        record.partition = Some(0);
        record.key = Some(long.clone());
        record.headers = vec![("count".to_owned(), Some(long.clone())), ("app:version".to_owned(), Some("\0".into()))];
        let _stored = Box::pin(producer.send(record)).await.unwrap();
    }
    let config = KafkaSubscriberConfig::new(&address, &topic.name, &topic.name).with_connection(new_config(&address));
    let messages = receive_raw(&mut KafkaSubscriber::connect(config).unwrap(), 2).await;
    assert_eq!(messages[0].binary_headers["count"], long);
    assert_eq!(messages[0].headers["app:version"], "\0");
    assert_eq!(messages[0].headers[NULL_BODY_HEADER], "true");
    assert_eq!(messages[1].origin, Origin::new(&topic.name, "0:1").with_key(Some(long)));

    let target = Topic::created(&address).await;
    let publisher = connect(new_config(&address).with_topic(&target.name));
    for message in messages {
        let mut event = events(1).remove(0).with_payload(Payload::bytes(message.body, "application/octet-stream"));
        event.aggregate_id = "200".to_owned();
        event.headers = message.headers;
        publish(&publisher, &[event]).await.remove(0).unwrap();
    }
    let values: Vec<_> = target.records(2).await.into_iter().map(|record| record.value).collect();
    assert_eq!(values, [None, Some(Bytes::new())]);
}
