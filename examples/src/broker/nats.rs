//! NATS JetStream. `name` is the stream and the first token of its subjects.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Publisher, Subscriber};
use outbox_nats::{NatsConfig, NatsPublisher, NatsSubscriber, NatsSubscriberConfig};

pub(super) fn publisher(url: &str, name: &str) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    let config = NatsConfig::new(url, format!("{name}.{{aggregate_type}}.{{event_type}}"));
    Ok(Arc::new(NatsPublisher::connect(config)?))
}

pub(super) fn subscriber(url: &str, name: &str) -> Result<Box<dyn Subscriber>, Box<dyn Error>> {
    let config = NatsSubscriberConfig::new(url, name, "example").with_ack_wait(Duration::from_secs(6));
    Ok(Box::new(NatsSubscriber::connect(config)?))
}
