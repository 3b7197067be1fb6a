//! Publishes to a Kafka topic, and subscribes to it with a consumer group of the same name.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Publisher, Subscriber};
use outbox_kafka::{KafkaConfig, KafkaPublisher, KafkaSubscriber, KafkaSubscriberConfig};

pub(super) fn publisher(url: &str, name: &str) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    let config = KafkaConfig::new(url.trim_start_matches("kafka://")).with_topic(name);
    Ok(Arc::new(KafkaPublisher::connect(config)?))
}

pub(super) fn subscriber(url: &str, name: &str) -> Result<Box<dyn Subscriber>, Box<dyn Error>> {
    let config = KafkaSubscriberConfig::new(url.trim_start_matches("kafka://"), name, name)
        .with_session_timeout(Duration::from_secs(6));
    Ok(Box::new(KafkaSubscriber::connect(config)?))
}
