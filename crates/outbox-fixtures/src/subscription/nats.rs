//! A NATS JetStream stream with a durable consumer.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream;
use outbox_core::{Provision, Publisher, Subscriber};
use outbox_nats::{NatsConfig, NatsPublisher, NatsSubscriber, NatsSubscriberConfig};
use outbox_testkit::services::nats::Version;
use uuid::Uuid;

use crate::nats::topic_template;

/// Creates the stream. The first subscriber creates the consumer, which starts at the first message.
pub(super) async fn create() -> (String, String) {
    let url = crate::nats::shared_url(Version::New);
    let name = format!("sub{}", Uuid::now_v7().simple());
    let mut config = NatsConfig::new(&url, topic_template(&name));
    config.expected_stream = Some(name.clone());
    NatsPublisher::connect(config).unwrap().provision(Provision::Create).await.unwrap();
    (url, name)
}

pub(super) fn publisher(url: &str, name: &str) -> Arc<dyn Publisher> {
    Arc::new(NatsPublisher::connect(NatsConfig::new(url, topic_template(name))).unwrap())
}

pub(super) fn subscriber(url: &str, name: &str) -> Box<dyn Subscriber> {
    let config = NatsSubscriberConfig::new(url, name, "test").with_ack_wait(Duration::from_secs(3));
    Box::new(NatsSubscriber::connect(config).unwrap())
}

pub(super) async fn send_raw(url: &str, name: &str, body: &str) {
    let context = context(url).await;
    context.publish(format!("{name}.raw"), body.to_owned().into()).await.unwrap().await.unwrap();
}

async fn context(url: &str) -> jetstream::Context {
    jetstream::new(Box::pin(async_nats::connect(url)).await.unwrap())
}
