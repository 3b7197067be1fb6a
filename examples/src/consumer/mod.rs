//! Consumers that record the events they receive. Each broker has a module, behind the feature of the same name.

#[cfg(feature = "kafka")]
mod kafka;
mod lines;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "sns")]
mod sns;
#[cfg(feature = "sqs")]
mod sqs;
#[cfg(feature = "webhook")]
mod webhook;

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use outbox_core::EventId;

#[cfg(feature = "kafka")]
pub use self::kafka::Kafka;
pub use self::lines::read_lines;
#[cfg(feature = "nats")]
pub use self::nats::Nats;
#[cfg(feature = "rabbitmq")]
pub use self::rabbitmq::RabbitMq;
#[cfg(feature = "redis")]
pub use self::redis::Redis;
#[cfg(feature = "sns")]
pub use self::sns::Sns;
#[cfg(feature = "sqs")]
pub use self::sqs::Sqs;
#[cfg(feature = "webhook")]
pub use self::webhook::Webhook;

/// A broker or consumer error.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Receives events until [`Destination::end`] is called and all earlier messages have been read.
pub type Reading = BoxFuture<'static, Result<(), Failure>>;

/// A temporary queue, stream, topic or endpoint with one consumer.
#[async_trait]
pub trait Destination: Send + Sync {
    /// A human-readable description.
    fn describe(&self) -> String;

    /// The `[route.<broker>]` settings that make a relay publish to this destination.
    fn settings(&self) -> Vec<(&'static str, String)>;

    /// Starts consuming.
    ///
    /// # Errors
    /// Fails if the broker is unavailable or rejects the request. The [`Reading`] fails if the connection is lost.
    async fn consume(&self, arrivals: Arrivals) -> Result<Reading, Failure>;

    /// Signals that no more events will be published, so that the [`Reading`] can finish.
    ///
    /// # Errors
    /// Fails if the broker is unavailable or rejects the request.
    async fn end(&self) -> Result<(), Failure>;

    /// Deletes the destination.
    ///
    /// # Errors
    /// Fails if the broker is unavailable or rejects the request.
    async fn remove(self: Box<Self>) -> Result<(), Failure>;
}

/// One delivery of an event.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// The event ID.
    pub event: EventId,
    /// When the consumer received the event.
    pub at: Instant,
}

/// All deliveries in arrival order, including duplicates. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Arrivals(Arc<Mutex<List>>);

#[derive(Debug, Default)]
struct List {
    all: Vec<Arrival>,
    distinct: HashSet<EventId>,
    unreadable: usize,
}

impl Arrivals {
    fn list(&self) -> MutexGuard<'_, List> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, event: EventId) {
        let mut list = self.list();
        list.all.push(Arrival { event, at: Instant::now() });
        list.distinct.insert(event);
    }

    fn add_unreadable(&self) {
        self.list().unreadable += 1;
    }

    /// Records a delivery, given its unparsed event ID.
    #[cfg_attr(
        not(any(
            feature = "kafka",
            feature = "nats",
            feature = "rabbitmq",
            feature = "redis",
            feature = "sqs",
            feature = "webhook"
        )),
        expect(dead_code, reason = "the JSON Lines consumer parses IDs itself")
    )]
    fn add_by_id(&self, id: Option<&str>) {
        match id.and_then(|id| id.parse().ok()) {
            Some(event) => self.add(event),
            None => self.add_unreadable(),
        }
    }

    /// The number of distinct events received.
    #[must_use]
    pub fn distinct(&self) -> usize {
        self.list().distinct.len()
    }

    /// The number of invalid messages, such as lines truncated by a killed relay and unsigned requests.
    #[must_use]
    pub fn unreadable(&self) -> usize {
        self.list().unreadable
    }

    /// Whether each of these events has arrived.
    #[must_use]
    pub fn has_all(&self, events: impl IntoIterator<Item = EventId>) -> bool {
        let list = self.list();
        events.into_iter().all(|event| list.distinct.contains(&event))
    }

    /// All arrivals so far.
    #[must_use]
    pub fn to_vec(&self) -> Vec<Arrival> {
        self.list().all.clone()
    }
}
