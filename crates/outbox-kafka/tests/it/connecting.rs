//! Bootstrap servers and the addresses that they advertise.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_kafka::KafkaConfig;
use outbox_testkit::kafka_gateway::Gateway;
use outbox_testkit::services::process::free_port;

use crate::broker::{Topic, address, connect, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listener_scheme_is_accepted() {
    let Some(address) = address() else { return };
    let topic = Topic::created(&address).await;
    connect(KafkaConfig::new(format!("PLAINTEXT://{address}")).with_topic(&topic.name)).check().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_advertised_address_is_named() {
    let Some(address) = address() else { return };
    let closed = format!("127.0.0.1:{}", free_port().unwrap());
    let gateway = Gateway::start(&address, &closed).await.unwrap();
    let publisher = connect(KafkaConfig::new(&gateway.address).with_connect_timeout(Duration::from_secs(1)));
    // On a busy machine, the short timeout may end an attempt before the bootstrap server responds.
    until(|| async {
        let error = publisher.check().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        error.report().contains(&format!("advertises {closed}"))
    })
    .await;
}
