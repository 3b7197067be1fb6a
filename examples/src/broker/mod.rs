//! Selects a publisher or a subscriber by the name of its broker, so that other code names none.

mod kafka;
mod nats;
mod rabbitmq;
mod redis;
mod sqs;

use std::error::Error;
use std::sync::Arc;

use outbox_core::{Publisher, Subscriber};

const UNKNOWN: &str = "the broker must be kafka, nats, rabbitmq, redis or sqs";

/// Returns a publisher to an existing topic, stream, exchange or queue.
///
/// # Errors
/// Fails if the broker is unknown or an argument is invalid.
pub async fn publisher(broker: &str, url: &str, name: &str) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    match broker {
        "kafka" => kafka::publisher(url, name),
        "nats" => nats::publisher(url, name),
        "rabbitmq" => rabbitmq::publisher(url, name),
        "redis" => redis::publisher(url, name),
        "sqs" => sqs::publisher(url, name).await,
        _ => Err(UNKNOWN.into()),
    }
}

/// Returns a subscriber of an existing topic, stream or queue.
///
/// # Errors
/// Fails if the broker is unknown or an argument is invalid.
pub async fn subscriber(broker: &str, url: &str, name: &str) -> Result<Box<dyn Subscriber>, Box<dyn Error>> {
    match broker {
        "kafka" => kafka::subscriber(url, name),
        "nats" => nats::subscriber(url, name),
        "rabbitmq" => rabbitmq::subscriber(url, name),
        "redis" => redis::subscriber(url, name),
        "sqs" => sqs::subscriber(url, name).await,
        _ => Err(UNKNOWN.into()),
    }
}
