//! Test fixture: a uniquely named exchange and queue, and functions to publish and consume events.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lapin::options::{
    BasicGetOptions, ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, ConnectionProperties, ExchangeKind};
use outbox_fixtures::publishing::collect_until;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, Arrived, EVENT_TYPE};
use outbox_testkit::services::rabbitmq::shared_or_skip;
use uuid::Uuid;

pub(crate) use outbox_fixtures::publishing::{
    arrived_ids, error, events, ids, publish, publish_until_confirmed, until,
};

/// Queues left behind by a failed test expire after this time.
const QUEUE_EXPIRES: Duration = Duration::from_secs(600);

/// The queue types that the guarantees are tested against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Classic,
    Quorum,
}

impl Kind {
    pub(crate) const ALL: [Self; 2] = [Self::Classic, Self::Quorum];

    fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
        }
    }
}

/// Returns the shared broker's URL, or reports a skipped test and returns `None`. Blocks, because it may start a node.
pub(crate) fn url() -> Option<String> {
    tokio::task::block_in_place(shared_or_skip)
}

/// A direct connection to the broker that bypasses any proxy, with exchange and queue names unique to one test.
pub(crate) struct Broker {
    pub(crate) url: String,
    pub(crate) exchange: String,
    pub(crate) queue: String,
    pub(crate) channel: Channel,
    connection: Connection,
}

impl Broker {
    /// Connects and generates names without declaring anything.
    pub(crate) async fn bare(url: &str) -> Self {
        let connection = Connection::connect(url, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let id = Uuid::now_v7().simple();
        Self { url: url.to_owned(), exchange: format!("x-{id}"), queue: format!("q-{id}"), channel, connection }
    }

    /// Reconnects with the exchange and queue names of `other`, for use after a broker restart.
    pub(crate) async fn existing(other: &Self, url: &str) -> Self {
        Self { exchange: other.exchange.clone(), queue: other.queue.clone(), ..Self::bare(url).await }
    }

    /// Declares a topic exchange and a durable queue bound to the conformance suite's routing key.
    pub(crate) async fn bound(url: &str, kind: Kind) -> Self {
        let broker = Self::bare(url).await;
        broker.declare_exchange(&[]).await;
        broker.declare_queue(kind, &[]).await;
        broker.bind(&format!("{AGGREGATE_TYPE}.{EVENT_TYPE}")).await;
        broker
    }

    pub(crate) async fn declare_exchange(&self, arguments: &[(&str, &str)]) {
        self.declare_exchange_named(&self.exchange, ExchangeKind::Topic, arguments).await;
    }

    pub(crate) async fn declare_exchange_named(&self, name: &str, kind: ExchangeKind, arguments: &[(&str, &str)]) {
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        let mut table = FieldTable::default();
        for (name, value) in arguments {
            table.insert(ShortString::from(*name), AMQPValue::LongString((*value).into()));
        }
        self.channel.exchange_declare(name.into(), kind, options, table).await.unwrap();
    }

    pub(crate) async fn delete_exchange(&self) {
        let options = ExchangeDeleteOptions::default();
        self.channel.exchange_delete(self.exchange.as_str().into(), options).await.unwrap();
    }

    pub(crate) async fn declare_queue(&self, kind: Kind, arguments: &[(&str, AMQPValue)]) {
        let mut table = FieldTable::default();
        let expires = i32::try_from(QUEUE_EXPIRES.as_millis()).unwrap();
        table.insert("x-expires".into(), AMQPValue::LongInt(expires));
        table.insert("x-queue-type".into(), AMQPValue::LongString(kind.name().into()));
        for (name, value) in arguments {
            table.insert(ShortString::from(*name), value.clone());
        }
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        self.channel.queue_declare(self.queue.as_str().into(), options, table).await.unwrap();
    }

    pub(crate) async fn bind(&self, routing_key: &str) {
        self.bind_to(&self.exchange, routing_key).await;
    }

    pub(crate) async fn bind_to(&self, exchange: &str, routing_key: &str) {
        let (queue, options) = (self.queue.as_str().into(), QueueBindOptions::default());
        self.channel
            .queue_bind(queue, exchange.into(), routing_key.into(), options, FieldTable::default())
            .await
            .unwrap();
    }

    pub(crate) async fn unbind(&self, routing_key: &str) {
        let (queue, exchange) = (self.queue.as_str().into(), self.exchange.as_str().into());
        self.channel.queue_unbind(queue, exchange, routing_key.into(), FieldTable::default()).await.unwrap();
    }

    /// Consumes all messages in the queue.
    pub(crate) async fn take(&self) -> Vec<Arrived> {
        let mut taken = Vec::new();
        let options = BasicGetOptions { no_ack: true };
        while let Some(message) = self.channel.basic_get(self.queue.as_str().into(), options).await.unwrap() {
            let properties = &message.delivery.properties;
            let table = properties.headers().clone().unwrap_or_default();
            // Skip broker headers: a quorum queue adds the numeric `x-delivery-count`.
            let own = table.into_iter().filter(|(name, _)| !name.as_str().starts_with("x-"));
            let text = |value: &AMQPValue| {
                let bytes = value.as_long_string().expect("headers are long strings").as_bytes().to_vec();
                String::from_utf8(bytes).unwrap()
            };
            let headers: BTreeMap<_, _> = own.map(|(name, value)| (name.to_string(), text(value))).collect();
            assert_eq!(*properties.delivery_mode(), Some(2), "persistent");
            taken.push(Arrived {
                event_id: properties.message_id().as_ref().unwrap().to_string(),
                headers,
                body: Bytes::from(message.delivery.data.clone()),
            });
        }
        taken
    }

    /// Drains the queue into `arrived` until it holds at least `count` messages or the timeout expires.
    pub(crate) async fn take_until(&self, arrived: &mut Vec<Arrived>, count: usize) {
        collect_until(arrived, count, || self.take()).await;
    }

    pub(crate) fn config(&self) -> RabbitMqConfig {
        RabbitMqConfig::new(&self.url, &self.exchange).with_max_message_bytes(1 << 20)
    }

    pub(crate) fn publisher(&self) -> RabbitMqPublisher {
        RabbitMqPublisher::connect(self.config()).unwrap()
    }

    /// Closes the connection gracefully.
    pub(crate) async fn close(&self) {
        self.connection.close(200, "OK".into()).await.unwrap();
    }
}
