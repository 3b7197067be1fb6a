//! A Kafka topic with three partitions, and a consumer group of the same name.

use std::sync::Arc;
use std::time::Duration;

use krafka::Record;
use krafka::consumer::TopicPartition;
use outbox_core::{Provision, Publisher, Subscriber};
use outbox_kafka::{KafkaConfig, KafkaPublisher, KafkaSubscriber, KafkaSubscriberConfig};
use uuid::Uuid;

use crate::kafka::{client, shared_address};

const PARTITIONS: u16 = 3;
/// The broker's default `group.min.session.timeout.ms`.
const SESSION_TIMEOUT: Duration = Duration::from_secs(6);

pub(super) async fn create() -> (String, String) {
    let (address, name) = (shared_address(), format!("subscription-{}", Uuid::now_v7().simple()));
    create_topic(&address, &name).await;
    (format!("kafka://{address}"), name)
}

pub(super) fn publisher(url: &str, name: &str) -> Arc<dyn Publisher> {
    Arc::new(KafkaPublisher::connect(KafkaConfig::new(brokers(url)).with_topic(name)).unwrap())
}

pub(super) fn subscriber(url: &str, name: &str) -> Box<dyn Subscriber> {
    let config = KafkaSubscriberConfig::new(brokers(url), name, name).with_session_timeout(SESSION_TIMEOUT);
    Box::new(KafkaSubscriber::connect(config).unwrap())
}

pub(super) async fn send_raw(url: &str, name: &str, body: &str) {
    let client = client(brokers(url)).await;
    let producer = Box::pin(client.producer().build()).await.unwrap();
    // Records without a key would otherwise spread over the partitions, and have no order.
    let _stored = Box::pin(producer.send(Record::new(name, body.to_owned()).partition(0))).await.unwrap();
}

pub(super) async fn send_odd(url: &str, name: &str) -> usize {
    let record = || Record::new(name, "odd");
    let latin1 = &b"Z\xfcrich"[..];
    let odd =
        [record().header("event-id", latin1), record().null_header("event-id"), record().header("", "").key(latin1)];
    let client = client(brokers(url)).await;
    let producer = Box::pin(client.producer().build()).await.unwrap();
    let count = odd.len();
    for record in odd {
        let _stored = Box::pin(producer.send(record)).await.unwrap();
    }
    count
}

pub(super) async fn delete_all(url: &str, name: &str) {
    // The offset -1 stands for the partition's end.
    let ends = (0..PARTITIONS).map(|index| (TopicPartition::new(name, index.into()), -1));
    for deleted in
        client(brokers(url)).await.admin().delete_records(ends, Default::default()).await.unwrap().into_values()
    {
        deleted.unwrap();
    }
}

pub(super) async fn forget(url: &str, name: &str) -> bool {
    let admin = client(brokers(url)).await.admin();
    admin.delete_consumer_groups([name], Default::default()).await.unwrap()[name].is_ok()
}

pub(super) async fn recreate(url: &str, name: &str) {
    let admin = client(brokers(url)).await.admin();
    admin.delete_topics([name], Default::default()).await.unwrap().remove(name).unwrap().unwrap();
    // The broker learns of the deletion with a delay.
    while admin.describe_topics([name], Default::default()).await.unwrap()[name].is_ok() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    create_topic(brokers(url), name).await;
}

async fn create_topic(address: &str, name: &str) {
    let config = KafkaConfig::new(address).with_topic(name).with_partitions(PARTITIONS);
    KafkaPublisher::connect(config).unwrap().provision(Provision::Create).await.unwrap();
}

fn brokers(url: &str) -> &str {
    url.trim_start_matches("kafka://").trim_end_matches('/')
}
