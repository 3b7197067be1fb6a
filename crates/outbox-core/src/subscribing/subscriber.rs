//! The contract between a consumer and an adapter for one broker.
//!
//! The consumer drives a [`Subscriber`], which speaks the broker's protocol.

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;

use crate::mapping::MessageMapping;
use crate::publishing::error::{MAX_ERROR_BYTES, sanitize};
use crate::wire::{Format, Unreadable};
use crate::{
    BrokerObject, Coverage, Delivery, Headers, KnownUse, Position, Progress, Provision, ProvisionError, Start,
};

/// The size at which a [`Subscriber`] ends a batch. A consumer holds several copies of a batch while it stores it.
pub const MAX_RECEIVE_BYTES: usize = 4 * 1024 * 1024;

/// Receives events from one subscription, such as a RabbitMQ queue, a Kafka consumer group or what NATS calls a
/// durable consumer. Several subscribers, in different processes, may share it.
///
/// The caller alternates strictly: it receives a batch, stores it durably, and acknowledges it.
///
/// # Contract
/// - **At least once.** A message that is not acknowledged is delivered again, to this subscriber or another.
/// - **No gaps.** A message is returned only if every earlier message of its aggregate, in the broker's order, has
///   been acknowledged or precedes it in the same batch. This holds across subscribers, crashes and reconnects.
///   Duplicates are allowed.
/// - The subscriber connects on first use, reconnects after errors, bounds every wait and bounds what it prefetches.
/// - A batch ends at about [`MAX_RECEIVE_BYTES`]. A larger message is still returned.
/// - **Whole messages.** Every message is returned, even if it repeats an event ID, and with every value of every
///   header. [`Format::read`] and [`Undecodable::from_raw`](crate::Undecodable::from_raw) keep them all.
/// - A message that cannot be decoded is returned as [`Delivery::Undecodable`], and acknowledged like any other.
/// - Errors, logs and `Debug` output never contain secrets or payloads.
///
/// # Optional methods
/// Only [`receive`](Self::receive), [`acknowledge`](Self::acknowledge) and [`close`](Self::close) are required. A
/// wrapper must forward every method.
///
/// - If the broker keeps acknowledged messages, implement [`coverage`](Self::coverage), [`rewind`](Self::rewind),
///   [`progress`](Self::progress) and [`set_start`](Self::set_start). A consumer then recovers the messages that a
///   database failover has lost, and reports those that the broker has deleted.
/// - If the broker reserves messages or partitions for one subscriber, implement [`release`](Self::release) and
///   [`withdraw`](Self::withdraw). A consumer then gives them back while it cannot store them.
/// - To let a [`MessageMapping`] read other producers' messages, implement [`decoding`](Self::decoding) and
///   [`keep_originals`](Self::keep_originals).
///
/// # Cancel safety
/// After dropping the future of any method, the caller only closes or drops the subscriber.
#[async_trait]
pub trait Subscriber: fmt::Debug + Send + 'static {
    /// Returns the next messages, at most `max`, as soon as there is one. Returns none after about a second if the
    /// broker is reachable but has nothing for this subscriber.
    ///
    /// # Errors
    /// Fails if the broker is unreachable, or the subscription is missing or cannot keep the contract.
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError>;

    /// Acknowledges all messages of the last batch. Does nothing if there are none.
    ///
    /// # Errors
    /// After an error, the messages may be delivered again. The caller goes on to receive.
    async fn acknowledge(&mut self) -> Result<(), SubscribeError>;

    /// Leaves the subscription, so that other subscribers take over promptly. Acknowledges nothing. Idempotent.
    async fn close(&mut self);

    /// Returns the ranges of broker positions that the last batch accounts for, even if it was empty. The default
    /// returns no ranges.
    fn coverage(&self) -> Coverage {
        Coverage::default()
    }

    /// Goes back, so that acknowledged messages are received again. Discards the last batch unless it was acknowledged.
    ///
    /// Each item of `positions` is a partition's name and the position at which that partition resumes. The partition's
    /// next range in [`coverage`](Self::coverage) starts there, unless another subscriber has taken the partition over.
    ///
    /// # Errors
    /// Fails if the broker is unreachable. The default always fails.
    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        let _ = positions;
        Err(SubscribeError::new("this subscriber cannot receive acknowledged messages again"))
    }

    /// Reads the state of the subscription, without receiving or creating anything. It is called every few seconds,
    /// between batches, and also before the first. The default returns an empty [`Progress`].
    ///
    /// # Errors
    /// Fails if the broker is unreachable or refuses. The caller goes on to receive.
    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        Ok(Progress::default())
    }

    /// Returns how this subscriber decodes messages.
    ///
    /// The consumer stores a message that the subscriber could not decode, and may try again later, for example after
    /// an operator has fixed the configuration. It then needs the subscriber's format. With `None`, the default, only
    /// the consumer's own mapping can read such a message.
    fn decoding(&self) -> Option<Decoding> {
        None
    }

    /// Returns a text that identifies the subscription and its server, without secrets.
    ///
    /// If two unrelated consumers shared a subscription, each would miss the other's events. A consumer therefore
    /// refuses a subscription that is in use under another consumer name. With `None`, the default, that is not
    /// checked.
    fn subscription(&self) -> Option<String> {
        None
    }

    /// Checks the connection and the subscription, without receiving or creating anything and without disturbing other
    /// subscribers. The default checks nothing.
    ///
    /// # Errors
    /// As for [`receive`](Self::receive).
    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        Ok(())
    }

    /// Like [`Publisher::provision`](crate::Publisher::provision), for the objects that this subscriber reads from.
    /// Most brokers can ignore `known`. The default returns an empty list.
    ///
    /// # Errors
    /// Fails if the broker is unreachable or refuses. The error names a missing permission.
    async fn provision(&mut self, mode: Provision, known: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        let _ = (mode, known);
        Ok(Vec::new())
    }

    /// Sets whether [`receive`](Self::receive) may create the subscription if it is missing, and where the new
    /// subscription starts. Keep the value, and ask [`Start::position`] before you create the subscription. The default
    /// ignores it, so a deleted subscription starts again as configured.
    fn set_start(&mut self, start: Start) {
        let _ = start;
    }

    /// Returns prefetched messages to the broker, if holding them for long could reorder them. The subscriber stays in
    /// the subscription. The consumer calls this when it has had no room for more messages for a while.
    ///
    /// Returns `true` if messages were given back.
    async fn release(&mut self) -> bool {
        false
    }

    /// Leaves the subscription until the next [`receive`](Self::receive), if this subscriber holds a part of it that
    /// others cannot take. The consumer calls this when its database is unavailable.
    ///
    /// Returns `true` if the subscriber has left. It has then discarded the last batch, unless that was acknowledged.
    async fn withdraw(&mut self) -> bool {
        false
    }

    /// Makes the subscriber return every message as it arrived, in a [`Delivery::Undecodable`], even one that it can
    /// decode. The consumer calls this if its [`MessageMapping`] must read all messages. With the default, which does
    /// nothing, the mapping sees only the headers and payload of the decoded event.
    ///
    /// Set a flag here, and pass it to [`Delivery::keeping`].
    fn keep_originals(&mut self) {}
}

/// The reason that messages cannot be received or acknowledged now. The caller waits and retries.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SubscribeError(String);

impl SubscribeError {
    /// Creates an error. `detail` is shown to operators: name the cause and the fix, and omit secrets and payloads.
    pub fn new(detail: impl Into<String>) -> Self {
        Self(sanitize(detail.into(), MAX_ERROR_BYTES))
    }
}

/// How a subscriber decodes messages. A consumer needs it to decode a stored [`Undecodable`](crate::Undecodable) again.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Decoding {
    /// The configured format.
    pub format: Format,
    /// The step before [`Format::read`]. By default it changes nothing.
    pub unpack: Unpack,
    /// Finds the fields of an event in other producers' messages. [`Mapped`](crate::Mapped) sets it.
    pub mapping: Option<Box<MessageMapping>>,
}

impl Decoding {
    /// Describes a protocol that carries headers and bodies unchanged.
    #[must_use]
    pub fn new(format: Format) -> Self {
        Self { format, unpack: |headers, body| Ok((headers, body)), mapping: None }
    }

    /// Sets [`unpack`](Self::unpack).
    #[must_use]
    pub fn with_unpack(mut self, unpack: Unpack) -> Self {
        self.unpack = unpack;
        self
    }
}

/// Removes a protocol's own encoding, such as percent-encoded headers or an envelope, from a message as it arrived.
/// The result is suitable for [`Format::read`].
pub type Unpack = fn(Headers, Bytes) -> Result<(Headers, Bytes), Unreadable>;

#[async_trait]
impl<S: Subscriber + ?Sized> Subscriber for Box<S> {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        S::receive(self, max).await
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        S::acknowledge(self).await
    }

    async fn close(&mut self) {
        S::close(self).await;
    }

    fn coverage(&self) -> Coverage {
        S::coverage(self)
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        S::rewind(self, positions).await
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        S::progress(self).await
    }

    fn decoding(&self) -> Option<Decoding> {
        S::decoding(self)
    }

    fn subscription(&self) -> Option<String> {
        S::subscription(self)
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        S::check_subscription(self).await
    }

    async fn provision(&mut self, mode: Provision, known: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        S::provision(self, mode, known).await
    }

    fn set_start(&mut self, start: Start) {
        S::set_start(self, start);
    }

    async fn release(&mut self) -> bool {
        S::release(self).await
    }

    async fn withdraw(&mut self) -> bool {
        S::withdraw(self).await
    }

    fn keep_originals(&mut self) {
        S::keep_originals(self);
    }
}
