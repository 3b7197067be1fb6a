//! Receives events in order from a durable pull consumer.
//!
//! Here, a consumer is JetStream's cursor in a stream. Its ack floor is the stream sequence up to which the server
//! counts its messages as acknowledged.
//!
//! [`NatsSubscriber`] connects on demand, and combines three parts:
//! - `Reader` forms batches without gaps, and acknowledges them.
//! - `Positions` reports which stream sequences each batch covers, so that the application can notice lost messages.
//! - `Standby` waits while a competing subscriber of the same consumer is pulling.
//!
//! Opening a session and calling the server produce large futures. `Box::pin` keeps them out of the callers' futures.

mod ack;
mod api;
mod batch;
mod catch_up;
mod config;
mod consumer;
mod deletions;
mod durable;
mod filters;
mod gap;
mod mode;
mod observation;
mod observer;
mod pending;
mod positions;
mod pull;
mod reader;
mod reread;
mod retention;
mod rewind;
mod standby;
mod stored;
mod stream;
mod stream_lookup;

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use outbox_core::wire::{Format, Unreadable, decode_header};
use outbox_core::{
    BrokerObject, ConfigError, Coverage, Decoding, Delivery, Headers, KnownUse, Origin, Position, Progress, Provision,
    ProvisionError, Start, SubscribeError, Subscriber, Undecodable,
};

use self::api::Subscription;
pub use self::config::NatsSubscriberConfig;
use self::observer::Activity;
use self::positions::Positions;
use self::pull::Pulled;
use self::reader::Reader;
use self::standby::{Competitor, Standby};
use crate::connection::{ConnectionManager, Session};
use crate::encode::decode_name;
use crate::provision::{Provisioner, Side};
use crate::receive::{headers, is_server_header, receive};
use crate::stream_selection::StreamSelection;

/// Receives events from a JetStream durable pull consumer, which several processes may share. Needs nats-server 2.9.
///
/// # Order
/// JetStream delivers new messages while earlier ones are unacknowledged, for example because another subscriber took
/// them and crashed. Returning the new messages first would reorder events. The subscriber therefore checks that no
/// unacknowledged message precedes a batch. If one does, it first reads the skipped messages from the stream, through a
/// temporary consumer.
///
/// A subscriber stands by while another is pulling: replicas add availability, not throughput.
///
/// # Setup
/// The stream must exist and have limits or interest retention. Work queue retention allows neither cumulative
/// acknowledgements nor a second consumer. The stream's `max_consumers` and the user's permissions must allow one
/// temporary consumer for each subscriber. Finding deleted messages needs `$JS.API.STREAM.INFO.<stream>`.
///
/// A missing consumer is created. An existing one must be a pull consumer with `ack_policy` `all`, `deliver_policy`
/// `all` or `by_start_sequence`, an unlimited `max_deliver` and no `headers_only`. Other kinds of client must not use
/// it, because their acknowledgements would skip messages. Stop the subscribers before recreating the stream or the
/// consumer.
///
/// # Malformed messages
/// The client drops its connection at a header that is not UTF-8. After a failed pull, the subscriber therefore reads
/// the unacknowledged messages through `$JS.API.STREAM.MSG.GET.<stream>`, and returns such a message as undecodable.
/// A bare CR in a header's value becomes a space.
///
/// # Takeover
/// A standby takes over within about 2 s of the active subscriber's last pull.
pub struct NatsSubscriber {
    subscription: Subscription,
    connection: ConnectionManager,
    attachment: Attachment,
    role: Role,
    /// The consumer's limit on a pull, read once per session.
    max_batch: usize,
    reader: Reader,
    positions: Positions,
    /// Whether to return each message as it arrived, even if it can be decoded.
    keeps_originals: bool,
}

/// Whether the subscriber may rely on what it knows about the consumer.
enum Attachment {
    /// The next `receive` must check the consumer first. This is the state at the start, and after a failed `receive`.
    Detached,
    /// The consumer was checked on this session, and the last `receive` succeeded.
    Attached(Arc<Session>),
}

impl Attachment {
    /// Changes to `Detached`, and returns the session that was attached.
    fn detach(&mut self) -> Option<Arc<Session>> {
        match std::mem::replace(self, Self::Detached) {
            Self::Attached(session) => Some(session),
            Self::Detached => None,
        }
    }
}

/// Whether this subscriber or a competitor pulls from the consumer.
enum Role {
    Active,
    /// A competitor is pulling. This subscriber finishes the reader's work, and then waits for the competitor to stop.
    StandingBy(Standby),
}

impl NatsSubscriber {
    /// Validates the configuration. Performs no I/O: the subscriber connects on first use.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn connect(config: NatsSubscriberConfig) -> Result<Self, ConfigError> {
        let connection = ConnectionManager::new(config.check()?);
        Ok(Self {
            subscription: Subscription { config, start: Start::default() },
            connection,
            attachment: Attachment::Detached,
            role: Role::Active,
            max_batch: usize::MAX,
            reader: Reader::default(),
            positions: Positions::default(),
            keeps_originals: false,
        })
    }

    /// Returns the current session, connecting if necessary.
    async fn session(&self) -> Result<Arc<Session>, SubscribeError> {
        let session = Box::pin(self.connection.session(&self.subscription.config.connection)).await;
        session.map_err(|error| SubscribeError::new(error.report()))
    }

    /// Reads the consumer afresh, because it may have changed unseen during a reconnect or a failed `receive`.
    async fn resync_with_consumer(&mut self, session: &Session) -> Result<(), SubscribeError> {
        let api = self.subscription.api(session);
        let info = durable::ensure(&api).await?;
        durable::warn_if_filtered_by_operator(&api, &info);

        self.max_batch = info.max_batch();
        // What was last acknowledged and read may belong to a consumer or stream that has since been recreated.
        self.reader.forget_last_ack();
        self.positions.start_over(&info);

        // This subscriber is not pulling at the moment, so a waiting pull request is taken for a competitor's.
        let has_competitor = info.num_waiting > 0;
        self.role = if has_competitor { Role::StandingBy(Standby::new()) } else { Role::Active };
        Ok(())
    }

    /// Returns the next messages. A standby first finishes the reader's work, and then returns none while the
    /// competitor is active.
    async fn next_batch(&mut self, session: &Session, max: usize) -> Result<Vec<Pulled>, SubscribeError> {
        let api = self.subscription.api(session);

        if let Role::StandingBy(standby) = &mut self.role
            && !self.reader.has_unfinished_work()
        {
            match standby.watch_competitor(&api).await? {
                Competitor::Active => return Ok(Vec::new()),
                // Take over, starting with the messages that the competitor has left unacknowledged.
                Competitor::Silent => {
                    self.role = Role::Active;
                    self.reader.request_catch_up();
                }
            }
        }

        let batch = self.reader.next_batch(&api, max.min(self.max_batch)).await?;
        if batch.has_competitor {
            self.role = Role::StandingBy(Standby::new());
        }

        if let Err(error) = self.positions.record_batch(&api, &batch).await {
            // The caller never gets this batch, so the next call must read the unacknowledged messages again.
            self.reader.request_catch_up();
            return Err(error);
        }
        Ok(batch.messages)
    }
}

#[async_trait]
impl Subscriber for NatsSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        // `coverage` must not describe the previous batch, even if this call returns early.
        self.positions.forget_batch();
        if max == 0 {
            return Ok(Vec::new());
        }

        // Stay detached until this call succeeds, so that the call after a failure checks the consumer again.
        let previous = self.attachment.detach();
        let session = self.session().await?;
        let is_in_sync = previous.is_some_and(|previous| Arc::ptr_eq(&previous, &session));
        if !is_in_sync {
            Box::pin(self.resync_with_consumer(&session)).await?;
        }

        let batch = Box::pin(self.next_batch(&session, max)).await?;
        self.attachment = Attachment::Attached(session);

        let format = &self.subscription.config.format;
        Ok(batch.iter().map(|pulled| to_delivery(format, pulled, self.keeps_originals)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        // Without a successful `receive`, the caller has no batch.
        let Attachment::Attached(session) = &self.attachment else { return Ok(()) };

        // The application has stored the batch, whether or not the acknowledgement reaches the server.
        self.positions.mark_batch_stored();
        self.reader.acknowledge(&self.subscription.api(session)).await
    }

    async fn close(&mut self) {
        let reader = std::mem::take(&mut self.reader);
        if let Some(session) = self.attachment.detach() {
            reader.close(&self.subscription.api(&session)).await;
        }
        self.connection.close(&self.subscription.config.connection).await;
    }

    fn coverage(&self) -> Coverage {
        self.positions.batch_coverage().clone()
    }

    async fn rewind(&mut self, targets: &[(String, Position)]) -> Result<(), SubscribeError> {
        // A stream has only one partition. Its position is the first message that the application wants again.
        if let Some((_partition, first_wanted)) = targets.first() {
            let last_kept = first_wanted.number().saturating_sub(1);
            self.reader.start_rewind(last_kept);
            // How far the subscriber had read no longer applies.
            self.positions.forget_history();
        }
        Ok(())
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        let session = self.session().await?;
        let api = self.subscription.api(&session);

        // While pulls follow each other without a gap, the reader never asks for the consumer's state, and so would
        // miss a changed setting or a waiting competitor. This method runs every few seconds, often enough to check.
        self.reader.request_consumer_check();

        let activity = match self.role {
            Role::StandingBy(_) => Activity::StandingBy,
            Role::Active if self.reader.is_rewinding() => Activity::Rewinding,
            Role::Active => Activity::Pulling,
        };
        Box::pin(self.positions.refresh_progress(&api, activity, self.reader.last_acknowledged())).await
    }

    fn set_start(&mut self, start: Start) {
        self.subscription.start = start;
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.subscription.config.format.clone()).with_unpack(unpack))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        let session = self.session().await?;
        Box::pin(durable::check_subscription(&self.subscription.api(&session))).await
    }

    async fn provision(&mut self, mode: Provision, _: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        let NatsSubscriberConfig { connection: nats_config, stream, .. } = &self.subscription.config;
        let session = Box::pin(self.connection.session(nats_config)).await?;

        let provisioner = Provisioner { session: &session, config: nats_config, mode, side: Side::Subscriber };
        let subjects = StreamSelection::of(nats_config).subjects;
        Ok(vec![provisioner.provision_stream(stream, subjects).await?])
    }

    fn subscription(&self) -> Option<String> {
        let NatsSubscriberConfig { connection, stream, consumer, .. } = &self.subscription.config;
        let server = last_server(&connection.url);
        Some(format!("NATS consumer `{consumer}` of stream `{stream}` at {server}"))
    }
}

impl fmt::Debug for NatsSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsSubscriber").field("config", &self.subscription.config).finish_non_exhaustive()
    }
}

/// Returns the host and port of the last server in a list of URLs.
fn last_server(urls: &str) -> &str {
    // Only the text after the last `@` is free of credentials.
    let server = urls.rsplit(['@', ',']).next().unwrap_or_default();
    match server.split_once("://") {
        Some((_scheme, address)) => address.trim(),
        None => server.trim(),
    }
}

/// Decodes a message.
fn to_delivery(format: &Format, pulled: &Pulled, keeps_original: bool) -> Delivery {
    let message = &pulled.message;
    let decoded = if pulled.has_valid_headers {
        receive(format, message)
    } else {
        Err(Unreadable::new("a header", "is not valid in NATS; it is kept percent-encoded"))
    };

    // The delivery keeps a copy of the original if decoding has failed, or if `keeps_original` is set.
    let copy_original = || Undecodable::from_raw(headers(message), message.payload.clone());
    Delivery::keeping(keeps_original, decoded, copy_original)
        .with_origin(|| Origin::new(message.subject.as_str(), pulled.stream_seq.to_string()))
}

/// Prepares a message that was kept as it arrived for decoding.
///
/// Drops the server's headers, except the producer's message ID, and percent-decodes the values of the others. A value
/// that would not decode to UTF-8 is left as it is.
fn unpack(headers: Headers, body: Bytes) -> Result<(Headers, Bytes), Unreadable> {
    let mut unpacked = Headers::new();
    for (name, value) in headers {
        if name == "Nats-Msg-Id" {
            unpacked.insert(name, value);
        } else if !is_server_header(&name) {
            let decoded = decode_header(&name, value.as_bytes());
            unpacked.insert(decode_name(&name).into_owned(), String::from_utf8(decoded).unwrap_or(value));
        }
    }
    Ok((unpacked, body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpacking_decodes_values_and_drops_server_headers() {
        let stored =
            [("Nats-Msg-Id", "1"), ("Nats-Expected-Stream", "S"), ("a", "zo%C3%AB"), ("b", "100%"), ("c", "%ff")];
        let stored = stored.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let (headers, _) = unpack(stored.into(), Bytes::new()).unwrap();
        assert_eq!(headers.into_values().collect::<Vec<_>>(), ["1", "zoë", "100%", "%ff"]);
    }
}
