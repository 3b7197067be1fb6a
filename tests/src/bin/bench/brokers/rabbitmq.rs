//! RabbitMQ throughput, using a durable queue bound to all routing keys of a topic exchange.

use std::sync::Arc;

use lapin::options::{
    BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
    QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_services::process::Identity;
use outbox_services::rabbitmq::RabbitMq;

use super::{ABOUT, Destination, check_count, compare, pipeline};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The name of both the exchange and the queue.
pub(crate) const NAME: &str = "bench";

/// The AMQP 0-9-1 delivery mode of persistent messages.
const PERSISTENT: u8 = 2;

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new(
        "RabbitMQ",
        format!("{ABOUT}\nMessages are persistent, and no consumer runs during the measurement."),
    );
    let contestants = vec![
        Contestant::new("relay_classic", "this relay, durable classic queue").against(&["client_classic"]),
        Contestant::new("client_classic", "lapin alone, one channel, same queue type"),
        Contestant::new("relay_quorum", "this relay, single-node quorum queue").against(&["client_quorum"]),
        Contestant::new("client_quorum", "lapin alone, one channel, same queue type"),
    ];
    let destination = async |name: &str| {
        let kind = if name.ends_with("quorum") { Kind::Quorum } else { Kind::Classic };
        Queue::create(servers.rabbitmq()?, kind).await
    };
    compare(settings, servers, report, 50_000, contestants, destination).await
}

/// The queue type (`x-queue-type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Classic,
    Quorum,
}

/// An empty queue.
#[derive(Debug)]
pub(crate) struct Queue {
    url: String,
    connection: Connection,
    channel: Channel,
    broker: Option<Identity>,
}

impl Queue {
    pub(crate) async fn create(broker: &RabbitMq, kind: Kind) -> Outcome<Self> {
        let url = broker.url();
        let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        let durable = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        channel.exchange_declare(NAME.into(), ExchangeKind::Topic, durable, FieldTable::default()).await?;
        let mut arguments = FieldTable::default();
        let kind = if kind == Kind::Quorum { "quorum" } else { "classic" };
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(NAME.into(), durable, arguments).await?;
        let options = QueueBindOptions::default();
        channel.queue_bind(NAME.into(), NAME.into(), "#".into(), options, FieldTable::default()).await?;
        Ok(Self { url, connection, channel, broker: broker.process() })
    }

    /// Returns the route settings for a relay process that publishes to this queue.
    pub(crate) fn route(&self) -> Vec<(&'static str, String)> {
        vec![("RABBITMQ__URL", self.url.clone()), ("RABBITMQ__EXCHANGE", NAME.to_owned())]
    }

    /// Declares the queue `full`, which rejects every message, and returns a route that selects the queue by header.
    pub(crate) async fn route_beside_full_queue(&self) -> Outcome<Vec<(&'static str, String)>> {
        let mut limit = FieldTable::default();
        limit.insert("x-max-length".into(), AMQPValue::LongInt(0));
        limit.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
        self.channel
            .queue_declare(
                "full".into(),
                QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() },
                limit,
            )
            .await?;
        for queue in [NAME, "full"] {
            self.channel
                .queue_bind(
                    queue.into(),
                    "amq.direct".into(),
                    queue.into(),
                    QueueBindOptions::default(),
                    FieldTable::default(),
                )
                .await?;
        }
        Ok(vec![
            ("RABBITMQ__URL", self.url.clone()),
            ("RABBITMQ__EXCHANGE", "amq.direct".to_owned()),
            ("RABBITMQ__TOPIC", "{header:queue}".to_owned()),
        ])
    }
}

impl Destination for Queue {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        Ok(Arc::new(RabbitMqPublisher::connect(RabbitMqConfig::new(&self.url, NAME))?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        let channel = &channel;
        let send = |event: Envelope| async move {
            let key = format!("{}.{}", event.aggregate_type, event.event_type);
            let options = BasicPublishOptions { mandatory: true, immediate: false };
            let (body, properties) = (event.payload.data(), properties(&event));
            match channel.basic_publish(NAME.into(), key.into(), options, body, properties).await?.await? {
                Confirmation::Ack(None) => Ok(()),
                other => Err(format!("not confirmed: {other:?}").into()),
            }
        };
        pipeline(events, outstanding, send).await
    }

    async fn finish(self, events: i64) -> Outcome {
        let passive_declare = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let arrived =
            self.channel.queue_declare(NAME.into(), passive_declare, FieldTable::default()).await?.message_count();
        self.channel.queue_delete(NAME.into(), QueueDeleteOptions::default()).await?;
        self.connection.close(200, "OK".into()).await?;
        check_count(arrived.into(), events)
    }
}

/// Builds the same message properties as the relay's publisher.
fn properties(event: &Envelope) -> BasicProperties {
    let message = Format::Plain.render(event, "");
    let mut headers = FieldTable::default();
    let content_type = [("content-type", &*message.content_type)];
    for (name, value) in message.system.iter().map(|(name, value)| (&**name, &**value)).chain(content_type) {
        headers.insert(ShortString::from(name), AMQPValue::LongString(value.into()));
    }
    BasicProperties::default()
        .with_content_type(ShortString::from(&*message.content_type))
        .with_headers(headers)
        .with_delivery_mode(PERSISTENT)
        .with_message_id(event.event_id.to_string().into())
        .with_type(event.event_type.as_str().into())
}
