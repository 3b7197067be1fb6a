//! Administration of a RabbitMQ exchange and queue.

use lapin::message::Delivery;
use lapin::options::{BasicGetOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, ConnectionProperties, ExchangeKind};
use outbox_testkit::services::rabbitmq::{shared, shared_or_skip};
use outbox_testkit::services::require;

/// Queues left behind by a failed test expire after this time.
const EXPIRES_MS: i32 = 10 * 60 * 1000;

/// Returns the shared server's URL. Blocks, because it may start the server.
pub fn shared_url() -> String {
    require("amqp", tokio::task::block_in_place(shared))
}

/// Like [`shared_url`], but records that the test is skipped if the server is unavailable.
pub fn url() -> Option<String> {
    tokio::task::block_in_place(shared_or_skip)
}

/// A queue type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A queue on a single node.
    Classic,
    /// A queue replicated with Raft.
    Quorum,
}

impl Kind {
    /// The queue types that the guarantees are tested against.
    pub const ALL: [Self; 2] = [Self::Classic, Self::Quorum];

    /// Returns the queue argument that selects this type.
    pub fn argument(self) -> (&'static str, AMQPValue) {
        let name = if self == Self::Quorum { "quorum" } else { "classic" };
        ("x-queue-type", AMQPValue::LongString(name.into()))
    }
}

/// An exchange and a queue, with a direct connection to the broker that bypasses any proxy.
#[derive(Debug)]
pub struct Topology {
    /// The broker's URL.
    pub url: String,
    /// The name of the exchange.
    pub exchange: String,
    /// The name of the queue.
    pub queue: String,
    /// The channel that all methods use.
    pub channel: Channel,
    /// The channel's connection.
    pub connection: Connection,
}

impl Topology {
    /// Connects without declaring anything.
    pub async fn connect(url: &str, exchange: &str, queue: &str) -> Self {
        let connection = Connection::connect(url, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        Self { url: url.to_owned(), exchange: exchange.to_owned(), queue: queue.to_owned(), channel, connection }
    }

    /// Declares the exchange as a durable topic exchange.
    pub async fn declare_exchange(&self, arguments: &[(&str, AMQPValue)]) {
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        let name = self.exchange.as_str().into();
        self.channel.exchange_declare(name, ExchangeKind::Topic, options, table(arguments)).await.unwrap();
    }

    /// Declares the queue as durable.
    pub async fn declare_durable_queue(&self, arguments: &[(&str, AMQPValue)]) {
        let name = self.queue.as_str().into();
        self.channel.queue_declare(name, QueueDeclareOptions::durable(), table(arguments)).await.unwrap();
    }

    /// Like [`Self::declare_durable_queue`], but the broker deletes the queue when it is unused for ten minutes.
    pub async fn declare_expiring_queue(&self, arguments: &[(&str, AMQPValue)]) {
        let mut all = vec![("x-expires", AMQPValue::LongInt(EXPIRES_MS))];
        all.extend_from_slice(arguments);
        self.declare_durable_queue(&all).await;
    }

    /// Binds the queue to the exchange.
    pub async fn bind(&self, routing_key: &str) {
        self.bind_to(&self.exchange, routing_key).await;
    }

    /// Binds the queue to the given exchange instead of this topology's own.
    pub async fn bind_to(&self, exchange: &str, routing_key: &str) {
        let (queue, options) = (self.queue.as_str().into(), QueueBindOptions::default());
        self.channel.queue_bind(queue, exchange.into(), routing_key.into(), options, table(&[])).await.unwrap();
    }

    /// Returns the number of messages that are ready for delivery.
    pub async fn message_count(&self) -> u32 {
        let passive = QueueDeclareOptions::default().passive();
        self.channel.queue_declare(self.queue.as_str().into(), passive, table(&[])).await.unwrap().message_count()
    }

    /// Consumes the next message, if there is one.
    pub async fn get(&self) -> Option<Delivery> {
        let taken = self.channel.basic_get(self.queue.as_str().into(), BasicGetOptions { no_ack: true }).await;
        taken.unwrap().map(|message| message.delivery)
    }

    /// Closes the connection gracefully.
    pub async fn close(&self) {
        self.connection.close(200, "OK".into()).await.unwrap();
    }
}

fn table(arguments: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert(ShortString::from(*name), value.clone());
    }
    table
}
