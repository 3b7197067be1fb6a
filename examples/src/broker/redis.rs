//! Redis Streams. `name` is the stream's key.

use std::error::Error;
use std::sync::Arc;

use outbox_core::{Publisher, Subscriber};
use outbox_redis::{RedisConfig, RedisPublisher, RedisSubscriber, RedisSubscriberConfig};

pub(super) fn publisher(url: &str, name: &str) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    Ok(Arc::new(RedisPublisher::connect(RedisConfig::new(url, name))?))
}

pub(super) fn subscriber(url: &str, name: &str) -> Result<Box<dyn Subscriber>, Box<dyn Error>> {
    let config = RedisSubscriberConfig::new(url, name, "example");
    Ok(Box::new(RedisSubscriber::connect(config)?))
}
