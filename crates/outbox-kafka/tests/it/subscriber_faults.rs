//! The subscriber on a broker that enforces ACLs.

use outbox_core::Subscriber;
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig, SaslMechanism};

use crate::fixture::Topic;
use crate::security::{PASSWORD, SecuredBroker};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_read_permission_is_reported_on_private_broker() {
    let broker = SecuredBroker::start().await;
    let topic = Topic::created(&broker.server.address()).await.name;
    // `Write` implies `Describe`.
    broker.grant_write(&topic).await;
    let config = KafkaSubscriberConfig::new(broker.server.sasl_address(), &topic, "test")
        .with_connection(broker.login(SaslMechanism::Plain, PASSWORD));
    let error = KafkaSubscriber::connect(config).unwrap().receive(1).await.unwrap_err().to_string();
    assert!(error.contains("grant READ") && error.contains(&topic), "{error}");
}
