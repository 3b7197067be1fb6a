//! The broker clients of the latency scenario: the consumer, and the baseline producer that publishes directly.

use std::sync::Arc;

use async_nats::jetstream::{self, consumer::pull};
use futures_util::StreamExt as _;
use lapin::options::{BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use outbox_services::{nats, rabbitmq};
use tokio::task::JoinHandle;

use super::timeline::Timeline;
use crate::Outcome;
use crate::brokers::Destination as _;
use crate::brokers::nats::{NAME as STREAM_NAME, Stream};
use crate::brokers::rabbitmq::{Kind, NAME as QUEUE_NAME, Queue};

/// The number of unacknowledged messages that RabbitMQ may deliver to the consumer.
const PREFETCH: u16 = 500;

/// The AMQP 0-9-1 delivery mode of persistent messages.
const PERSISTENT: u8 = 2;

pub(super) trait Broker {
    /// Returns the route settings for a relay process that publishes to this broker.
    fn route(&self) -> Vec<(&'static str, String)>;

    /// Starts a consumer that records arrival times until its connection closes.
    async fn consume(&mut self, timeline: Arc<Timeline>) -> Outcome;

    /// Publishes a persistent message without waiting for its acknowledgement.
    async fn publish(&self, body: String) -> Outcome;

    /// Cleans up the destination. If the broker reports a message count, fails unless it matches.
    async fn finish(self, events: i64) -> Outcome;
}

pub(super) struct RabbitMq {
    queue: Queue,
    connection: Connection,
    channel: Channel,
    consumer: Option<Consumer>,
}

/// The consumer task, with the channel and tag needed to cancel it.
struct Consumer {
    channel: Channel,
    tag: ShortString,
    task: JoinHandle<()>,
}

impl RabbitMq {
    pub(super) async fn create(server: &rabbitmq::RabbitMq) -> Outcome<Self> {
        let queue = Queue::create(server, Kind::Classic).await?;
        let connection = Connection::connect(&server.url(), ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        Ok(Self { queue, connection, channel, consumer: None })
    }
}

impl Broker for RabbitMq {
    fn route(&self) -> Vec<(&'static str, String)> {
        self.queue.route()
    }

    async fn consume(&mut self, timeline: Arc<Timeline>) -> Outcome {
        let channel = self.connection.create_channel().await?;
        channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
        let (name, options) = (QUEUE_NAME.into(), BasicConsumeOptions::default());
        let mut messages = channel.basic_consume(name, "".into(), options, FieldTable::default()).await?;
        let tag = messages.tag();
        let task = tokio::spawn(async move {
            while let Some(Ok(message)) = messages.next().await {
                timeline.record_payload(&message.data);
                if message.ack(BasicAckOptions::default()).await.is_err() {
                    return; // The wait for the events times out and reports how many are missing.
                }
            }
        });
        self.consumer = Some(Consumer { channel, tag, task });
        Ok(())
    }

    async fn publish(&self, body: String) -> Outcome {
        let (name, options) = (QUEUE_NAME.into(), BasicPublishOptions::default());
        let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
        self.channel.basic_publish(name, "order.placed".into(), options, body.as_bytes(), properties).await?;
        Ok(())
    }

    async fn finish(self, _: i64) -> Outcome {
        // Keep the consumer's channel open until the connection closes, because its last message may not be
        // acknowledged yet.
        let mut consumer = self.consumer;
        if let Some(Consumer { channel, tag, task }) = &mut consumer {
            channel.basic_cancel(tag.clone(), BasicCancelOptions::default()).await?;
            task.await?;
        }
        self.connection.close(200, "OK".into()).await?;
        // The queue must be empty, because every message was consumed and acknowledged.
        self.queue.finish(0).await
    }
}

pub(super) struct Nats {
    stream: Stream,
    jetstream: jetstream::Context,
}

impl Nats {
    pub(super) async fn create(server: &nats::Nats) -> Outcome<Self> {
        let stream = Stream::create(server).await?;
        let jetstream = jetstream::new(async_nats::connect(server.url()).await?);
        Ok(Self { stream, jetstream })
    }
}

impl Broker for Nats {
    fn route(&self) -> Vec<(&'static str, String)> {
        self.stream.route()
    }

    async fn consume(&mut self, timeline: Arc<Timeline>) -> Outcome {
        let stream = self.jetstream.get_stream(STREAM_NAME).await?;
        let mut messages = stream.create_consumer(pull::Config::default()).await?.messages().await?;
        tokio::spawn(async move {
            while let Some(Ok(message)) = messages.next().await {
                timeline.record_payload(&message.payload);
                if message.ack().await.is_err() {
                    return; // The wait for the events times out and reports how many are missing.
                }
            }
        });
        Ok(())
    }

    async fn publish(&self, body: String) -> Outcome {
        self.jetstream.publish(format!("{STREAM_NAME}.order.placed"), body.into()).await?;
        Ok(())
    }

    async fn finish(self, events: i64) -> Outcome {
        self.stream.finish(events).await
    }
}
