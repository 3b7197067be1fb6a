//! Test fixture: a uniquely named exchange and queue, and functions to publish and consume events.

use std::collections::BTreeMap;
use std::ops::Deref;

use bytes::Bytes;
use futures_util::StreamExt as _;
use lapin::ExchangeKind;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, ExchangeDeclareOptions, ExchangeDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use outbox_fixtures::publishing::{LONG_TIMEOUT, collect_until};
use outbox_fixtures::rabbitmq::Topology;
use outbox_fixtures::wait::guarded;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, Arrived, EVENT_TYPE};
use uuid::Uuid;

pub(crate) use outbox_fixtures::publishing::{
    arrived_ids, error, events, ids, publish, publish_until_confirmed, until,
};
pub(crate) use outbox_fixtures::rabbitmq::{Kind, shared_url};

/// Returns a configuration whose timeouts a busy machine does not reach.
pub(crate) fn new_config(url: impl Into<String>, exchange: impl Into<String>) -> RabbitMqConfig {
    RabbitMqConfig::new(url, exchange).with_confirm_timeout(LONG_TIMEOUT).with_connect_timeout(LONG_TIMEOUT)
}

/// Like [`new_config`], for a subscriber.
#[cfg(feature = "subscriber")]
pub(crate) fn subscriber_config(url: impl Into<String>, queue: &str) -> outbox_rabbitmq::RabbitMqSubscriberConfig {
    outbox_rabbitmq::RabbitMqSubscriberConfig::new(url, queue).with_connect_timeout(LONG_TIMEOUT)
}

/// An exchange and a queue whose names are unique to one test.
pub(crate) struct Broker(Topology);

impl Deref for Broker {
    type Target = Topology;

    fn deref(&self) -> &Topology {
        &self.0
    }
}

impl Broker {
    /// Connects and generates names without declaring anything.
    pub(crate) async fn bare(url: &str) -> Self {
        let id = Uuid::now_v7().simple();
        let (exchange, queue) = (format!("x-{id}"), format!("q-{id}"));
        Self(Topology::connect(url, &exchange, &queue).await)
    }

    /// Reconnects with the exchange and queue names of `other`, for use after a broker restart.
    pub(crate) async fn existing(other: &Self, url: &str) -> Self {
        Self(Topology::connect(url, &other.exchange, &other.queue).await)
    }

    /// Declares a topic exchange and a durable queue bound to the conformance suite's routing key.
    pub(crate) async fn bound(url: &str, kind: Kind) -> Self {
        let broker = Self::bare(url).await;
        broker.declare_exchange(&[]).await;
        broker.declare_queue(kind, &[]).await;
        broker.bind(&format!("{AGGREGATE_TYPE}.{EVENT_TYPE}")).await;
        broker
    }

    pub(crate) async fn declare_fanout_exchange(&self, name: &str) {
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        self.channel.exchange_declare(name.into(), ExchangeKind::Fanout, options, FieldTable::default()).await.unwrap();
    }

    pub(crate) async fn delete_exchange(&self) {
        let options = ExchangeDeleteOptions::default();
        self.channel.exchange_delete(self.exchange.as_str().into(), options).await.unwrap();
    }

    pub(crate) async fn declare_queue(&self, kind: Kind, arguments: &[(&str, AMQPValue)]) {
        let mut all = vec![kind.argument()];
        all.extend_from_slice(arguments);
        self.declare_expiring_queue(&all).await;
    }

    pub(crate) async fn unbind(&self, routing_key: &str) {
        let (queue, exchange) = (self.queue.as_str().into(), self.exchange.as_str().into());
        self.channel.queue_unbind(queue, exchange, routing_key.into(), FieldTable::default()).await.unwrap();
    }

    async fn take_deliveries(&self) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        // `basic.get` costs a round trip for each message, and a Raft entry on a quorum queue.
        while let ready @ 20.. = self.message_count().await {
            deliveries.extend(self.consume(u16::try_from(ready.min(1000)).unwrap()).await);
        }
        while let Some(delivery) = self.get().await {
            deliveries.push(delivery);
        }
        deliveries
    }

    /// Consumes `count` messages that are ready. The prefetch limit keeps any others in the queue.
    async fn consume(&self, count: u16) -> Vec<Delivery> {
        self.channel.basic_qos(count, Default::default()).await.unwrap();
        let tag = Uuid::now_v7().to_string();
        let queue = self.queue.as_str().into();
        let consuming =
            self.channel.basic_consume(queue, tag.as_str().into(), Default::default(), FieldTable::default());
        let mut consumer = Box::pin(consuming).await.unwrap();

        let mut deliveries = Vec::new();
        for _ in 0..count {
            deliveries.push(guarded("a ready message arrives", consumer.next()).await.unwrap().unwrap());
        }

        self.channel.basic_cancel(tag.as_str().into(), Default::default()).await.unwrap();
        deliveries.last().unwrap().ack(BasicAckOptions { multiple: true }).await.unwrap();
        deliveries
    }

    /// Consumes all messages in the queue.
    pub(crate) async fn take(&self) -> Vec<Arrived> {
        let mut taken = Vec::new();
        for message in self.take_deliveries().await {
            let properties = &message.properties;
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
                body: Bytes::from(message.data),
            });
        }
        taken
    }

    /// Drains the queue into `arrived` until it holds at least `count` messages or the timeout expires.
    pub(crate) async fn take_until(&self, arrived: &mut Vec<Arrived>, count: usize) {
        collect_until(arrived, count, || self.take()).await;
    }

    pub(crate) fn config(&self) -> RabbitMqConfig {
        new_config(&self.url, &self.exchange).with_max_message_bytes(1 << 20)
    }

    pub(crate) fn publisher(&self) -> RabbitMqPublisher {
        RabbitMqPublisher::connect(self.config()).unwrap()
    }
}
