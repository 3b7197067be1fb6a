//! A topic exchange, and a queue of the same name that receives all its messages.

use std::sync::Arc;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable};
use outbox_core::{Publisher, Subscriber};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher, RabbitMqSubscriber, RabbitMqSubscriberConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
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

/// lapin sends only UTF-8, so a proxy turns this into Latin-1.
const MARKER: &str = "~latin~";

pub(super) async fn send_odd(url: &str, name: &str) -> usize {
    let header = |name: &str, value| {
        let mut table = FieldTable::default();
        table.insert(name.into(), value);
        BasicProperties::default().with_headers(table)
    };
    let odd = [
        (MARKER, BasicProperties::default()),
        ("raw", BasicProperties::default().with_content_type(MARKER.into())),
        ("raw", header(MARKER, AMQPValue::Boolean(true))),
        ("raw", header("city", AMQPValue::LongString(MARKER.into()))),
        ("raw", header("nothing", AMQPValue::Void)),
    ];
    let broker = url.rsplit(['@']).next().unwrap().trim_start_matches("amqp://").split('/').next().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxied = url.replacen(broker, &listener.local_addr().unwrap().to_string(), 1);
    let proxy = tokio::spawn(forward_as_latin1(listener, broker.to_owned()));
    let topology = Topology::connect(&proxied, name, name).await;
    topology.channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    for (key, properties) in odd.clone() {
        let sent =
            topology.channel.basic_publish(name.into(), key.into(), Default::default(), b"odd", properties).await;
        assert!(sent.unwrap().await.unwrap().is_ack());
    }
    topology.close().await;
    proxy.abort();
    odd.len()
}

async fn forward_as_latin1(listener: TcpListener, broker: String) -> std::io::Result<()> {
    let (mut requests, mut client) = listener.accept().await?.0.into_split();
    let (mut responses, mut broker) = TcpStream::connect(broker).await?.into_split();
    tokio::spawn(async move { copy(&mut responses, &mut client).await });
    let mut buffer = vec![0; 65_536];
    while let read @ 1.. = requests.read(&mut buffer).await? {
        if let Some(at) = buffer[..read].windows(MARKER.len()).position(|bytes| bytes == MARKER.as_bytes()) {
            buffer[at] = 0xE9;
        }
        broker.write_all(&buffer[..read]).await?;
    }
    Ok(())
}

/// The new queue is a classic one.
pub(super) async fn recreate(url: &str, name: &str) {
    let topology = Topology::connect(url, name, name).await;
    topology.channel.queue_delete(name.into(), Default::default()).await.unwrap();
    topology.declare_expiring_queue(&[Kind::Classic.argument()]).await;
    topology.bind("#").await;
    topology.close().await;
}
