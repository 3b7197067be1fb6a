//! One subscriber's connection to its queue.
//!
//! Events stay in order only while the queue has a single consumer. A session therefore starts on standby, receiving
//! nothing, and becomes the consumer once it finds that the queue has none. Two sessions can still register at the same
//! moment, so the consumer watches for signs of a second one, and fails if it sees any.
//!
//! After any error, the subscriber drops the session. That ends the connection, and the broker requeues the
//! unacknowledged messages: it puts them back at the front of the queue, and marks them as redelivered.

use std::fmt;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, Consumer, Queue};
use outbox_core::{MAX_RECEIVE_BYTES, Progress};
use tokio::time::{sleep, timeout};

use crate::connection::socket::SocketGuard;
use crate::error::{ACCESS_REFUSED, Fault, REPLY_SUCCESS};

/// How long a receive waits for a message, and a standby waits between attempts.
pub(super) const IDLE_WAIT: Duration = Duration::from_secs(1);

/// An empty consumer tag lets the broker choose one.
const ANY_CONSUMER_TAG: &str = "";

/// The delivery count from which the subscriber warns. RabbitMQ 4 has a default delivery limit of 20.
const HIGH_DELIVERY_COUNT: i64 = 5;

/// A subscriber's connection and channel, and the state of its consumer.
pub(super) struct Session {
    /// Must be dropped first. Dropping `consumer` on an open socket sends `basic.cancel`, which admits the next
    /// consumer before the unacknowledged messages are requeued.
    _socket: SocketGuard,
    connection: Connection,
    channel: Channel,
    queue: ShortString,
    prefetch: u16,
    /// Whether the user may read the queue's message and consumer counts. That takes a passive declare, for which
    /// RabbitMQ 4.2.6 and 4.3.0 require the `configure` permission.
    can_inspect_queue: bool,
    /// `None` on a standby.
    consumer: Option<Consumer>,
    /// Whether a message has arrived that is not marked as redelivered. A redelivery after that reveals a second
    /// consumer.
    has_seen_first_delivery: bool,
    /// The highest delivery count that this session has warned about.
    warned_count: i64,
    unacknowledged: Unacknowledged,
}

impl Session {
    pub(super) async fn open(
        connection: Connection,
        socket: SocketGuard,
        queue: ShortString,
        prefetch: u16,
    ) -> Result<Self, SessionError> {
        let mut channel = open_channel(&connection, prefetch).await?;

        let can_inspect_queue = match inspect_queue(&channel, &queue).await {
            Ok(_) => true,
            Err(error) if matches!(Fault::of(&error), Fault::Closed(ACCESS_REFUSED, _)) => false,
            Err(error) => return Err(error.into()),
        };

        if !can_inspect_queue {
            tracing::warn!(%queue, "not permitted to count consumers; order requires x-single-active-consumer");
            // The refusal closes the channel.
            channel = open_channel(&connection, prefetch).await?;
        }

        Ok(Self {
            _socket: socket,
            connection,
            channel,
            queue,
            prefetch,
            can_inspect_queue,
            consumer: None,
            has_seen_first_delivery: false,
            warned_count: 0,
            unacknowledged: Unacknowledged::Nothing,
        })
    }

    pub(super) const fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(super) const fn is_consuming(&self) -> bool {
        self.consumer.is_some()
    }

    /// Whether this session may have read messages without acknowledging them. It must then not receive again, because
    /// later messages would overtake those.
    pub(super) const fn may_hold_messages(&self) -> bool {
        !matches!(self.unacknowledged, Unacknowledged::Nothing)
    }

    /// Becomes the consumer if the queue has none, and otherwise remains a standby. Does nothing if this session is
    /// already the consumer.
    pub(super) async fn try_become_consumer(&mut self) -> Result<(), SessionError> {
        if self.consumer.is_some() {
            return Ok(());
        }

        // Ask to be an exclusive consumer first, so that the broker refuses any other.
        let exclusive = BasicConsumeOptions { exclusive: true, ..BasicConsumeOptions::default() };
        match self.register_if_no_consumer(exclusive).await? {
            ConsumeAttempt::Consuming | ConsumeAttempt::QueueHasConsumer => {}
            // A classic queue with `x-single-active-consumer` refuses every exclusive consumer, even when it has no
            // other. If an ordinary consumer is refused too, this session remains a standby.
            ConsumeAttempt::Refused => {
                self.register_if_no_consumer(BasicConsumeOptions::default()).await?;
            }
        }
        Ok(())
    }

    async fn register_if_no_consumer(&mut self, options: BasicConsumeOptions) -> Result<ConsumeAttempt, SessionError> {
        // A quorum queue ignores `exclusive` and would accept a second consumer, so check that there is none yet.
        if self.request_consumer_count().await?.is_some_and(|count| count > 0) {
            return Ok(ConsumeAttempt::QueueHasConsumer);
        }

        let queue = self.queue.clone();
        let result = self.channel.basic_consume(queue, ANY_CONSUMER_TAG.into(), options, FieldTable::default()).await;
        match result {
            Ok(consumer) => {
                self.consumer = Some(consumer);
                tracing::info!(queue = %self.queue, "consuming from rabbitmq");
                Ok(ConsumeAttempt::Consuming)
            }
            Err(error) if is_in_exclusive_use(&error) => {
                // The refusal closes the channel.
                self.channel = open_channel(&self.connection, self.prefetch).await?;
                Ok(ConsumeAttempt::Refused)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Waits up to [`IDLE_WAIT`] for a message, and returns it with those already prefetched. A standby only waits.
    pub(super) async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SessionError> {
        let Some(consumer) = &mut self.consumer else {
            tracing::debug!(queue = %self.queue, "queue has another consumer; standing by");
            sleep(IDLE_WAIT).await;
            return Ok(Vec::new());
        };
        self.unacknowledged = Unacknowledged::Unknown;

        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < max && bytes < MAX_RECEIVE_BYTES {
            // Wait only for the first message.
            let polled = if batch.is_empty() {
                timeout(IDLE_WAIT, consumer.next()).await.ok()
            } else {
                consumer.next().now_or_never()
            };
            let message = match polled {
                Some(Some(result)) => result?,
                // The stream ends when the broker cancels the consumer.
                Some(None) => return Err(SessionError::Cancelled),
                // Nothing has arrived.
                None => break,
            };

            // The broker delivers requeued messages before all others. A redelivery that follows a first delivery was
            // therefore requeued during this session, which only another consumer can have caused.
            if !message.redelivered {
                self.has_seen_first_delivery = true;
            } else if self.has_seen_first_delivery {
                return Err(SessionError::SecondConsumer);
            }

            bytes += message.data.len();
            batch.push(message);
        }

        self.warn_about_redeliveries(&batch);

        // Look for a second consumer. This request also fails if the connection has been lost since the batch was
        // prefetched, so such a batch is never returned.
        if self.request_consumer_count().await?.is_some_and(|count| count > 1) {
            return Err(SessionError::SecondConsumer);
        }

        self.unacknowledged = match batch.last() {
            Some(last) => Unacknowledged::Batch { last_tag: last.delivery_tag },
            None => Unacknowledged::Nothing,
        };
        Ok(batch)
    }

    /// Warns if a message has been redelivered many times, and more often than at the last warning.
    fn warn_about_redeliveries(&mut self, batch: &[Delivery]) {
        let count = batch.iter().filter_map(delivery_count).max().unwrap_or(0);
        if count >= HIGH_DELIVERY_COUNT && count > self.warned_count {
            self.warned_count = count;
            tracing::warn!(
                queue = %self.queue,
                delivery_count = count,
                "messages redelivered repeatedly; rabbitmq drops them at the queue's delivery limit, 20 by default"
            );
        }
    }

    /// Acknowledges the last batch and waits until the broker has read the acknowledgement.
    pub(super) async fn acknowledge(&mut self) -> Result<(), SessionError> {
        let Unacknowledged::Batch { last_tag } = self.unacknowledged else { return Ok(()) };
        self.unacknowledged = Unacknowledged::Nothing;
        self.channel.basic_ack(last_tag, BasicAckOptions { multiple: true }).await?;

        // `basic.ack` has no reply, but the broker handles a channel's requests in order. The reply to any later
        // request therefore shows that it has read the acknowledgement.
        self.request_consumer_count().await?;
        Ok(())
    }

    /// Reads the queue's depth, which omits the messages that the consumer has prefetched.
    pub(super) async fn progress(&self) -> Result<Progress, SessionError> {
        let mut progress = Progress::default();
        progress.is_standby = self.consumer.is_none();

        if self.can_inspect_queue {
            let queue = inspect_queue(&self.channel, &self.queue).await?;
            progress.lag = Some(queue.message_count().into());
        }
        Ok(progress)
    }

    /// Returns the number of the queue's consumers, or `None` if the user may not inspect the queue. Either way it
    /// waits for a reply from the broker, and so fails if the connection has been lost.
    async fn request_consumer_count(&self) -> lapin::Result<Option<u32>> {
        if self.can_inspect_queue {
            let queue = inspect_queue(&self.channel, &self.queue).await?;
            return Ok(Some(queue.consumer_count()));
        }

        // Setting the same prefetch again changes nothing, but has a reply.
        self.channel.basic_qos(self.prefetch, BasicQosOptions::default()).await?;
        Ok(None)
    }

    /// Closes the connection, which removes the consumer and requeues its messages in one step.
    pub(super) async fn close(self, limit: Duration) {
        // Errors can be ignored: dropping the session shuts down the socket.
        let _ = timeout(limit, self.connection.close(REPLY_SUCCESS, "OK".into())).await;
    }
}

/// The messages that a session has read and not acknowledged.
#[derive(Clone, Copy)]
enum Unacknowledged {
    Nothing,
    /// `receive` has started and not returned a batch. If it failed or was cancelled, it dropped what it had read.
    Unknown,
    Batch {
        last_tag: u64,
    },
}

/// How an attempt to become the queue's consumer ended.
enum ConsumeAttempt {
    Consuming,
    /// The queue already has a consumer, so this session did not ask.
    QueueHasConsumer,
    /// The broker answered that the queue is in exclusive use.
    Refused,
}

/// The reason that a session cannot continue.
pub(super) enum SessionError {
    Client(lapin::Error),
    /// The broker cancelled the consumer.
    Cancelled,
    /// Another consumer is or was registered at the same time.
    SecondConsumer,
}

impl From<lapin::Error> for SessionError {
    fn from(error: lapin::Error) -> Self {
        Self::Client(error)
    }
}

/// The subscriber puts the text after "can't consume from the queue `NAME`: ".
impl fmt::Display for SessionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(error) => write!(f, "{error}"),
            Self::Cancelled => f.write_str("rabbitmq cancelled the consumer; the queue may have been deleted"),
            Self::SecondConsumer => f.write_str(
                "it has or had a second consumer, which can reorder events unless the queue is declared with \
                 x-single-active-consumer",
            ),
        }
    }
}

async fn open_channel(connection: &Connection, prefetch: u16) -> lapin::Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
    Ok(channel)
}

/// Returns how often a quorum queue has requeued the message.
fn delivery_count(message: &Delivery) -> Option<i64> {
    match message.properties.headers().as_ref()?.inner().get("x-delivery-count")? {
        AMQPValue::LongLongInt(count) => Some(*count),
        AMQPValue::LongInt(count) => Some(i64::from(*count)),
        _ => None,
    }
}

/// Returns the queue's message and consumer counts. Fails if the queue is missing.
async fn inspect_queue(channel: &Channel, queue: &ShortString) -> lapin::Result<Queue> {
    channel.queue_declare(queue.clone(), QueueDeclareOptions::default().passive(), FieldTable::default()).await
}

/// A missing permission has the same reply code, so only the text identifies this refusal.
fn is_in_exclusive_use(error: &lapin::Error) -> bool {
    matches!(Fault::of(error), Fault::Closed(ACCESS_REFUSED, text) if text.contains("in exclusive use"))
}
