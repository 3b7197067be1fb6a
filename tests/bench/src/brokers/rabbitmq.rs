//! RabbitMQ throughput, using a durable queue bound to all routing keys of a topic exchange.

use std::sync::Arc;

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Confirmation};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::rabbitmq::Topology;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_services::process::Identity;
use outbox_services::rabbitmq::RabbitMq;

use super::{ABOUT, Destination, check_count, compare, pipeline};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

pub(crate) use outbox_fixtures::rabbitmq::Kind;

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

/// An empty queue.
#[derive(Debug)]
pub(crate) struct Queue {
    topology: Topology,
    broker: Option<Identity>,
}

impl Queue {
    pub(crate) async fn create(broker: &RabbitMq, kind: Kind) -> Outcome<Self> {
        Self::create_at(&broker.url(), broker, kind).await
    }

    /// Like [`Self::create`], with another URL for the broker, such as a proxy's.
    pub(crate) async fn create_at(url: &str, broker: &RabbitMq, kind: Kind) -> Outcome<Self> {
        let topology = Topology::connect(url, NAME, NAME).await;
        topology.declare_exchange(&[]).await;
        topology.declare_durable_queue(&[kind.argument()]).await;
        topology.bind("#").await;
        Ok(Self { topology, broker: broker.process() })
    }

    /// Returns the route settings for a relay process that publishes to this queue.
    pub(crate) fn route(&self) -> Vec<(&'static str, String)> {
        vec![("RABBITMQ__URL", self.topology.url.clone()), ("RABBITMQ__EXCHANGE", NAME.to_owned())]
    }

    /// Declares a second queue, `full`, which rejects every message. Returns route settings with which an event's
    /// `queue` header selects one of the two queues.
    pub(crate) async fn route_beside_full_queue(&self) -> Vec<(&'static str, String)> {
        let full = Topology::connect(&self.topology.url, "amq.direct", "full").await;
        let limit =
            [("x-max-length", AMQPValue::LongInt(0)), ("x-overflow", AMQPValue::LongString("reject-publish".into()))];
        full.declare_durable_queue(&limit).await;
        full.bind("full").await;
        full.close().await;
        self.topology.bind_to("amq.direct", NAME).await;
        vec![
            ("RABBITMQ__URL", self.topology.url.clone()),
            ("RABBITMQ__EXCHANGE", "amq.direct".to_owned()),
            ("RABBITMQ__TOPIC", "{header:queue}".to_owned()),
        ]
    }
}

impl Destination for Queue {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        Ok(Arc::new(RabbitMqPublisher::connect(RabbitMqConfig::new(&self.topology.url, NAME))?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let channel = self.topology.connection.create_channel().await?;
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
        let arrived = self.topology.message_count().await;
        self.topology.channel.queue_delete(NAME.into(), QueueDeleteOptions::default()).await?;
        self.topology.close().await;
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
