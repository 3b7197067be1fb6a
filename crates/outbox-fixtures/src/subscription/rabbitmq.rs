//! A topic exchange, and a queue of the same name that receives all its messages.

use std::sync::Arc;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::AMQPValue;
use outbox_core::{Publisher, Subscriber};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher, RabbitMqSubscriber, RabbitMqSubscriberConfig};
use uuid::Uuid;

use crate::rabbitmq::{Kind, Topology};

pub(super) async fn create() -> (String, String) {
    create_with(&[Kind::Classic.argument()]).await
}

pub(super) async fn create_quorum() -> (String, String) {
    create_with(&[Kind::Quorum.argument(), ("x-single-active-consumer", AMQPValue::Boolean(true))]).await
}

async fn create_with(arguments: &[(&str, AMQPValue)]) -> (String, String) {
    let url = crate::rabbitmq::shared_url();
    let name = format!("subscription-{}", Uuid::now_v7().simple());
    let topology = Topology::connect(&url, &name, &name).await;
    topology.declare_exchange(&[]).await;
    topology.declare_expiring_queue(arguments).await;
    topology.bind("#").await;
    topology.close().await;
    (url, name)
}

pub(super) fn publisher(url: &str, name: &str) -> Arc<dyn Publisher> {
    Arc::new(RabbitMqPublisher::connect(RabbitMqConfig::new(url, name)).unwrap())
}

pub(super) fn subscriber(url: &str, name: &str) -> Box<dyn Subscriber> {
    let config = RabbitMqSubscriberConfig::new(url, name).with_heartbeat(Duration::from_secs(3));
    Box::new(RabbitMqSubscriber::connect(config).unwrap())
}

pub(super) async fn send_raw(url: &str, name: &str, body: &str) {
    let topology = Topology::connect(url, name, name).await;
    topology.channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
    let sent = topology.channel.basic_publish(name.into(), "raw".into(), options, body.as_bytes(), properties).await;
    assert!(sent.unwrap().await.unwrap().is_ack());
    topology.close().await;
}
