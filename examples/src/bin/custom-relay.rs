//! A custom relay binary. Only the publisher differs between brokers.
//! `custom-relay DATABASE_URL BROKER SETTINGS…`: `custom-relay postgres://… rabbitmq amqp://localhost orders`

use std::{error::Error, sync::Arc};

use outbox_core::Publisher;
use outbox_kafka::{KafkaConfig, KafkaPublisher};
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_pg::PgConfig;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_redis::{RedisConfig, RedisPublisher};
use outbox_relay::{PgRelay, RouteConfig, StdoutPublisher};
use outbox_sns::{SnsConfig, SnsPublisher};
use outbox_sqs::{SqsConfig, SqsPublisher};
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use tokio::signal::unix::{SignalKind, signal};

fn publisher(arguments: &[&str]) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    match *arguments {
        ["stdout"] => Ok(Arc::new(StdoutPublisher::new()?)),
        ["rabbitmq", url, exchange] => Ok(Arc::new(RabbitMqPublisher::connect(RabbitMqConfig::new(url, exchange))?)),
        ["nats", url, topic] => Ok(Arc::new(NatsPublisher::connect(NatsConfig::new(url, topic))?)),
        ["kafka", brokers, topic] => {
            Ok(Arc::new(KafkaPublisher::connect(KafkaConfig::new(brokers).with_topic(topic))?))
        }
        ["redis", url, stream] => Ok(Arc::new(RedisPublisher::connect(RedisConfig::new(url, stream))?)),
        ["webhook", url, secret] => Ok(Arc::new(WebhookPublisher::connect(WebhookConfig::new(url, secret))?)),
        ["sqs", queue_url, region, endpoint, key, secret] => {
            let config = SqsConfig::new(queue_url).with_region(region).with_endpoint_url(endpoint);
            Ok(Arc::new(SqsPublisher::connect(config.with_access_key(key, secret))?))
        }
        ["sns", topic_arn, region, endpoint, key, secret] => {
            let config = SnsConfig::new(topic_arn).with_region(region).with_endpoint_url(endpoint);
            Ok(Arc::new(SnsPublisher::connect(config.with_access_key(key, secret))?))
        }
        _ => Err("usage: custom-relay DATABASE_URL (stdout | rabbitmq URL EXCHANGE | nats URL TOPIC | …)".into()),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (database, broker) = arguments.split_first().ok_or("the first argument is the database's URL")?;
    let relay =
        PgRelay::builder(PgConfig::new(*database)).route(RouteConfig::new("orders"), publisher(broker)?).build()?;

    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = async {
        tokio::select! { _ = terminate.recv() => {}, _ = tokio::signal::ctrl_c() => {} }
    };
    Ok(relay.run(shutdown).await?)
}
