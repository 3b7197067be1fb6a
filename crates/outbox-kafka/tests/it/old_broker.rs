//! Compatibility with the oldest tested version of Apache Kafka.

use outbox_core::{ErrorKind, Payload, Publisher};
use outbox_testkit::services::kafka::{Kafka, OLDEST_VERSION, Options};
use tokio::task::block_in_place;

use crate::fixture::{Topic, arrived_ids, connect, error, events, ids, new_config, publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "downloads another Kafka; run with `cargo xtask test --full`"]
async fn publishing_and_error_reporting_work_with_the_oldest_supported_kafka_on_private_broker() {
    let broker = block_in_place(|| Kafka::start(Options::default().with_version(OLDEST_VERSION))).unwrap();
    let topic = Topic::created(&broker.address()).await;
    let config = new_config(broker.address()).with_max_message_bytes(4 << 20);
    connect(config.clone()).check().await.unwrap();
    let missing = publish(&connect(config.clone()), &events(1)).await.remove(0);
    assert_eq!(error(&missing).kind(), ErrorKind::Misconfigured, "{missing:?}");

    let publisher = connect(config.with_topic(&topic.name));
    publisher.check().await.unwrap();
    let mut batch = events(100);
    batch[99].payload = Payload::bytes(vec![b'x'; 2 << 20], "text/plain");
    let mut outcomes = publish(&publisher, &batch).await;
    assert_eq!(error(&outcomes.pop().unwrap()).kind(), ErrorKind::Rejected);
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(arrived_ids(&topic.arrived(99).await), ids(&batch[..99]));
}
