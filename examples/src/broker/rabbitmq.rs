//! Publishes to a RabbitMQ exchange and receives from the queue of the same name.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Publisher, Subscriber};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher, RabbitMqSubscriber, RabbitMqSubscriberConfig};

pub(super) fn publisher(url: &str, name: &str) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    Ok(Arc::new(RabbitMqPublisher::connect(RabbitMqConfig::new(url, name))?))
}

pub(super) fn subscriber(url: &str, name: &str) -> Result<Box<dyn Subscriber>, Box<dyn Error>> {
    // The broker detects an unreachable consumer after two to three heartbeats.
    let config = RabbitMqSubscriberConfig::new(url, name).with_heartbeat(Duration::from_secs(2));
    Ok(Box::new(RabbitMqSubscriber::connect(config)?))
}
