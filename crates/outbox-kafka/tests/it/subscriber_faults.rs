//! The subscriber on a broker that enforces ACLs.

use outbox_core::Subscriber;
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig, SaslMechanism};

use crate::fixture::Topic;
use crate::security::{PASSWORD, SecuredBroker};

/// A scenario of the `security` test, whose broker it shares.
pub(crate) async fn missing_read_permission_is_reported(broker: &SecuredBroker) {
    let topic = Topic::created(&broker.server.address()).await.name;
    // `Write` implies `Describe`.
    broker.grant_write(&topic).await;
    let config = KafkaSubscriberConfig::new(broker.server.sasl_address(), &topic, "test")
        .with_connection(broker.login(SaslMechanism::Plain, PASSWORD));
    let error = KafkaSubscriber::connect(config).unwrap().receive(1).await.unwrap_err().to_string();
    assert!(error.contains("grant READ") && error.contains(&topic), "{error}");
}
