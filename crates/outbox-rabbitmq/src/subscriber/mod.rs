//! Receives events from a queue in order, with one consumer at a time.
//!
//! The subscriber opens a `Session`, which is one connection, on first use. It recovers from every failure by dropping
//! that session: the broker then requeues the unacknowledged messages, and the next call opens a new session.
//!
//! The client's futures are large. `Box::pin` keeps them out of the callers' futures.

mod config;
mod exchanges;
mod session;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use lapin::types::ShortString;
use lapin::uri::AMQPUri;
use outbox_core::wire::Format;
use outbox_core::{
    BrokerObject, ConfigError, Decoding, Delivery, KnownUse, Origin, Progress, Provision, ProvisionError,
    SubscribeError, Subscriber,
};
use tokio::time::timeout;
use uuid::Uuid;

pub use self::config::RabbitMqSubscriberConfig;
use self::session::{IDLE_WAIT, Session, SessionError};
use crate::connection::nodes::Nodes;
use crate::error::REPLY_SUCCESS;
use crate::provision::Provisioner;
use crate::receive;

/// A [`Subscriber`] for an existing classic or quorum queue. Streams are not supported.
///
/// # Order
/// One subscriber consumes, with a bounded prefetch. The others are standbys: they return empty batches and
/// check once a second whether the queue still has a consumer. When the consumer's connection ends, RabbitMQ requeues
/// its unacknowledged messages ahead of the rest.
///
/// - A classic queue needs no arguments, because the consumer is exclusive. `x-single-active-consumer` also works.
/// - **Declare a quorum queue with `x-single-active-consumer`.** Quorum queues ignore the exclusive flag, and AMQP
///   cannot read a queue's arguments. Without the argument, two consumers that register at the same moment both
///   receive messages. `receive` fails when it sees a second consumer or a message that one requeued, but events may
///   already be out of order.
/// - The queue must have no other clients that consume or get messages. All subscribers stand by while another
///   application consumes.
/// - Priorities, message TTLs, `drop-head` overflow and a quorum queue's delivery limit reorder or discard messages,
///   and are not checked. The delivery limit is 20 by default since RabbitMQ 4.0, and each lost connection counts
///   against every prefetched message: raise `x-delivery-limit`. The subscriber warns from the fifth redelivery.
///
/// # Permissions
/// The subscriber needs only `read` permission on the queue.
///
/// On RabbitMQ 4.2.6 and 4.3.0, counting the queue's consumers also needs `configure` permission. Without that, the
/// subscriber cannot see that another one is consuming. In this case, declare even a classic queue with
/// `x-single-active-consumer`, with which the broker itself delivers to only one.
///
/// # Takeover
/// A standby takes over about a second after the consumer closes, is dropped or its process exits. After a host or
/// network failure, the broker first waits two to three heartbeats: 20 to 30 s by default.
pub struct RabbitMqSubscriber {
    config: RabbitMqSubscriberConfig,
    queue: ShortString,
    subscription: String,
    nodes: Nodes,
    /// Each operation takes the session out while it runs, and puts it back if it succeeds. An operation that fails or
    /// is cancelled therefore drops the session, which closes the connection. Only the wait for messages leaves it in
    /// place.
    session: Option<Session>,
    /// Whether every delivery must hold the raw message, even if it could be decoded.
    keeps_originals: bool,
}

impl RabbitMqSubscriber {
    /// Validates the configuration. It performs no I/O: the connection opens on first use.
    ///
    /// # Errors
    /// Returns the first validation error, naming its field.
    pub fn connect(config: RabbitMqSubscriberConfig) -> Result<Self, ConfigError> {
        let (uris, queue) = config.check()?;
        let subscription = describe_subscription(&config.queue, &uris);
        Ok(Self { config, queue, subscription, nodes: Nodes::new(uris), session: None, keeps_originals: false })
    }

    /// The limit on each operation with the broker. The setting `connect_timeout` serves for all of them.
    const fn operation_timeout(&self) -> Duration {
        self.config.connection.connect_timeout
    }

    /// Connects and looks for the queue, without consuming from it.
    async fn open_session(&mut self) -> Result<Session, SubscribeError> {
        let connected = Box::pin(self.nodes.connect(&self.config.connection)).await;
        let (connection, socket) = connected.map_err(|error| SubscribeError::new(error.to_string()))?;

        let open = Box::pin(Session::open(connection, socket, self.queue.clone(), self.config.prefetch));
        with_timeout(self.operation_timeout(), &self.config.queue, open).await
    }

    async fn take_or_open_session(&mut self) -> Result<Session, SubscribeError> {
        match self.session.take() {
            Some(session) => Ok(session),
            None => self.open_session().await,
        }
    }

    /// Waits for a batch on `session`, and keeps the session unless that fails.
    async fn wait_for_batch(
        &mut self,
        session: Session,
        max: usize,
    ) -> Result<Vec<lapin::message::Delivery>, SubscribeError> {
        // On an empty queue, the session waits `IDLE_WAIT` for a message, which must not count as a slow broker.
        let limit = self.operation_timeout() + IDLE_WAIT;

        // Shutdown usually cancels this wait. Put the session back first, so that it survives the cancellation and
        // `close` can end the connection cleanly.
        let receive = Box::pin(self.session.insert(session).receive(max));
        let result = with_timeout(limit, &self.config.queue, receive).await;

        if result.is_err() {
            self.session = None;
        }
        result
    }
}

impl fmt::Debug for RabbitMqSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqSubscriber").field("queue", &self.config.queue).finish_non_exhaustive()
    }
}

#[async_trait]
impl Subscriber for RabbitMqSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        // If the last batch was not acknowledged, reconnect so that it is redelivered first.
        if self.session.as_ref().is_some_and(Session::may_hold_messages) {
            self.session = None;
        }

        let mut session = self.take_or_open_session().await?;
        with_timeout(self.operation_timeout(), &self.config.queue, Box::pin(session.try_become_consumer())).await?;
        let batch = self.wait_for_batch(session, max).await?;

        let format = &self.config.format;
        Ok(batch.into_iter().map(|message| to_delivery(format, &message, self.keeps_originals)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        let Some(mut session) = self.session.take() else { return Ok(()) };

        with_timeout(self.operation_timeout(), &self.config.queue, Box::pin(session.acknowledge())).await?;

        self.session = Some(session);
        Ok(())
    }

    async fn close(&mut self) {
        if let Some(session) = self.session.take() {
            Box::pin(session.close(self.operation_timeout())).await;
        }
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        let session = self.take_or_open_session().await?;

        let progress = with_timeout(self.operation_timeout(), &self.config.queue, Box::pin(session.progress())).await?;

        self.session = Some(session);
        Ok(progress)
    }

    /// Gives back the prefetched messages by closing the connection, which requeues all of them together. Returns
    /// `false` on a standby, which has none.
    ///
    /// Holding them for long is not safe. At its consumer timeout, RabbitMQ 4.3 would requeue only the overdue
    /// messages, and a standby would overtake the rest.
    async fn release(&mut self) -> bool {
        let was_consuming = self.session.as_ref().is_some_and(Session::is_consuming);
        if was_consuming {
            self.close().await;
        }
        was_consuming
    }

    /// Leaves the queue to a standby, and returns whether this subscriber was the consumer. `release` already does
    /// both, because it closes the connection.
    async fn withdraw(&mut self) -> bool {
        self.release().await
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.config.format.clone()))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        let session = self.open_session().await?;

        let limit = self.operation_timeout();
        let provisioner =
            Provisioner::new(session.connection(), Provision::Inspect, limit, self.config.connection.exchange_type);
        let checked = Box::pin(exchanges::check(&provisioner, &self.config.connection.exchange)).await;

        Box::pin(session.close(limit)).await;
        checked.map_err(|error| SubscribeError::new(error.to_string()))
    }

    async fn provision(&mut self, mode: Provision, known: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        let config = &self.config.connection;
        let (connection, _socket_guard) = Box::pin(self.nodes.connect(config)).await?;

        let provisioner = Provisioner::new(&connection, mode, config.connect_timeout, config.exchange_type);
        let objects = Box::pin(exchanges::provision(&provisioner, &self.config, known)).await;

        // Errors can be ignored: dropping `_socket_guard` shuts down the socket.
        let _ = timeout(config.connect_timeout, connection.close(REPLY_SUCCESS, "OK".into())).await;
        objects
    }

    fn subscription(&self) -> Option<String> {
        Some(self.subscription.clone())
    }
}

/// Names the queue and all nodes, in sort order. A queue has no identity, so only a common node shows that two lists
/// lead to the same one.
fn describe_subscription(queue: &str, uris: &[AMQPUri]) -> String {
    let mut nodes: Vec<String> =
        uris.iter().map(|uri| format!("{}:{}", uri.authority.host, uri.authority.port)).collect();
    nodes.sort_unstable();
    nodes.dedup();

    let vhost = uris.iter().map(|uri| uri.vhost.as_str()).min().unwrap_or_default();
    format!("RabbitMQ queue `{queue}` at {}, vhost `{vhost}`", nodes.join(","))
}

/// Awaits an operation for at most `limit`, and names the queue if it fails.
async fn with_timeout<T>(
    limit: Duration,
    queue: &str,
    operation: impl Future<Output = Result<T, SessionError>>,
) -> Result<T, SubscribeError> {
    let cause = match timeout(limit, operation).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("rabbitmq did not respond within {limit:?}"),
    };
    Err(SubscribeError::new(format!("can't consume from the queue `{queue}`: {cause}")))
}

/// Decodes a message. With `keeps_original`, or if decoding fails, the delivery also holds the raw headers and body.
fn to_delivery(format: &Format, message: &lapin::message::Delivery, keeps_original: bool) -> Delivery {
    let decoded = receive::receive(format, message);
    Delivery::keeping(keeps_original, decoded, || receive::original(message)).with_origin(|| origin(message))
}

/// Identifies a raw message by its routing key and message ID, so that a consumer can recognize a redelivery.
fn origin(message: &lapin::message::Delivery) -> Origin {
    let id = match message.properties.message_id() {
        Some(id) if !id.as_str().is_empty() => id.to_string(),
        // Without an ID, a redelivery cannot be told from another message with the same content. Treating the two as
        // one could lose a message, so each delivery gets a new ID.
        _ => Uuid::now_v7().to_string(),
    };
    Origin::new(message.routing_key.as_str(), id)
}
