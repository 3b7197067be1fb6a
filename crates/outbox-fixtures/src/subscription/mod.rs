//! A destination with a subscription on each broker that has a subscriber, for tests of consumers.

mod kafka;
mod nats;
mod rabbitmq;
mod redis;
mod sqs;

use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Envelope, Publisher, Subscriber};

/// Calls the function of the same name in the broker's module.
macro_rules! on_broker {
    ($broker:expr, $($call:tt)*) => {
        match $broker {
            "kafka" => kafka::$($call)*,
            "nats" => nats::$($call)*,
            "rabbitmq" => rabbitmq::$($call)*,
            "redis" => redis::$($call)*,
            "sqs" => sqs::$($call)*,
            other => panic!("{other} has no subscriber"),
        }
    };
}

/// The address of a subscription.
#[derive(Debug, Clone)]
pub struct Subscription {
    /// `kafka`, `nats`, `rabbitmq`, `redis` or `sqs`.
    pub broker: String,
    /// The server's URL.
    pub url: String,
    /// The name of the destination.
    pub name: String,
}

impl Subscription {
    /// Creates an empty destination on the shared server. The broker `rabbitmq-quorum` selects a quorum queue instead of
    /// a classic one.
    pub async fn provision(broker: &str) -> Self {
        if broker == "rabbitmq-quorum" {
            let (url, name) = Box::pin(rabbitmq::create_quorum()).await;
            return Self { broker: "rabbitmq".to_owned(), url, name };
        }
        let (url, name) = Box::pin(async { on_broker!(broker, create().await) }).await;
        Self { broker: broker.to_owned(), url, name }
    }

    /// Like [`provision`](Self::provision), but records that the test is skipped if the server is unavailable.
    pub async fn create(broker: &str) -> Option<Self> {
        match broker {
            "kafka" => crate::kafka::address(),
            "nats" => crate::nats::url(outbox_testkit::services::nats::Version::New),
            "redis" => crate::redis::url(),
            "sqs" => crate::sqs::url(),
            _ => crate::rabbitmq::url(),
        }?;
        Some(Self::provision(broker).await)
    }

    /// Returns a new publisher to the destination.
    #[must_use]
    pub fn publisher(&self) -> Arc<dyn Publisher> {
        on_broker!(&*self.broker, publisher(&self.url, &self.name))
    }

    /// Returns the URLs of a publisher and of a subscriber that is replaced within seconds if it crashes.
    #[must_use]
    pub fn urls(&self) -> [String; 2] {
        let Self { broker, url, name } = self;
        let (address, publisher, subscriber) = match &**broker {
            "kafka" => (
                format!("kafka://{}?topic={name}", url.trim_start_matches("kafka://")),
                String::new(),
                format!("&group={name}&session_timeout=6s"),
            ),
            "nats" => (
                format!("{url}?"),
                format!("topic={name}.{{aggregate_type}}.{{event_type}}"),
                format!("stream={name}&consumer=example&ack_wait=6s"),
            ),
            "rabbitmq" => (format!("{url}?"), format!("exchange={name}"), format!("queue={name}&heartbeat=2s")),
            "redis" => (format!("{url}?stream={name}"), String::new(), "&group=example".to_owned()),
            _ => (
                format!("sqs+{}?region={}&endpoint_url={url}", sqs::queue_url(url, name), crate::sqs::REGION),
                String::new(),
                "&visibility_timeout=6s".to_owned(),
            ),
        };
        [publisher, subscriber].map(|options| format!("{address}{options}"))
    }

    /// Deletes the group or durable consumer of [`urls`](Self::urls). Returns `false` if Kafka refuses, as it does while the
    /// group has members.
    pub async fn forget(&self) -> bool {
        match &*self.broker {
            "kafka" => return Box::pin(kafka::forget(&self.url, &self.name)).await,
            "nats" => Box::pin(nats::forget(&self.url, &self.name)).await,
            "redis" => crate::redis::command(&self.url, &["XGROUP", "DESTROY", &self.name, "example"]).await,
            other => panic!("on {other}, the subscription is the queue"),
        }
        true
    }

    /// Returns a new subscriber.
    #[must_use]
    pub fn subscriber(&self) -> Box<dyn Subscriber> {
        on_broker!(&*self.broker, subscriber(&self.url, &self.name))
    }
}

/// A subscription and one publisher to it, for the conformance suite.
#[derive(Debug)]
pub struct Connected(pub Subscription, pub Arc<dyn Publisher>);

#[async_trait]
impl outbox_testkit::subscriber_suite::Subscription for Connected {
    async fn publish(&self, events: &[Envelope]) {
        for outcome in self.1.publish(events).await.into_outcomes(events.len()) {
            outcome.unwrap();
        }
    }

    async fn publish_raw(&self, body: &str) {
        on_broker!(&*self.0.broker, send_raw(&self.0.url, &self.0.name, body).await);
    }

    async fn publish_odd(&self) -> usize {
        on_broker!(&*self.0.broker, send_odd(&self.0.url, &self.0.name).await)
    }

    async fn delete_all(&self) -> bool {
        let Subscription { broker, url, name } = &self.0;
        match &**broker {
            "kafka" => Box::pin(kafka::delete_all(url, name)).await,
            "nats" => Box::pin(nats::delete_all(url, name)).await,
            "redis" => redis::delete_all(url, name).await,
            _ => return false,
        }
        true
    }

    async fn recreate(&self) -> bool {
        Box::pin(async { on_broker!(&*self.0.broker, recreate(&self.0.url, &self.0.name).await) }).await;
        true
    }

    fn subscriber(&self) -> Box<dyn Subscriber> {
        self.0.subscriber()
    }
}
