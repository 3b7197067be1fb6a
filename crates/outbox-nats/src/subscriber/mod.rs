//! Receives events in order from a durable pull consumer.
//!
//! An acknowledgement covers all earlier messages, so it is sent only when all of them are stored. Every message up to
//! the consumer's acknowledgement floor is therefore stored, and a batch that starts there has no gaps.

mod api;
mod config;
mod stored;
mod stream;

use std::fmt;
use std::sync::Arc;

use async_nats::{HeaderMap, Subject};
use async_trait::async_trait;
use bytes::Bytes;
use outbox_core::wire::{Format, Unreadable};
use outbox_core::{
    BrokerObject, ConfigError, Decoding, Delivery, Headers, Origin, Provision, ProvisionError, SubscribeError,
    Subscriber,
};

use self::api::{Api, ConsumerInfo, Pulled};
pub use self::config::NatsSubscriberConfig;
use crate::connection::{ConnectionManager, Session};
use crate::provision::Provisioner;
use crate::receive::{header_value, receive};

/// Receives events from a JetStream durable pull consumer, which several processes may share. Needs nats-server 2.9.
///
/// # Order
/// JetStream delivers new messages while earlier ones are unacknowledged. After each pull, the subscriber therefore
/// checks that its batch contains all unacknowledged messages. If not, it reads the stream from the acknowledgement
/// floor through a temporary consumer. Subscribers never wait for each other, but concurrent ones return many of the
/// same messages: replicas add availability, not throughput.
///
/// # Setup
/// The stream must exist and have limits or interest retention. Work queue retention allows neither cumulative
/// acknowledgements nor a second consumer. The stream's `max_consumers` and the user's permissions must allow one
/// temporary consumer for each subscriber.
///
/// A missing consumer is created. An existing one must be a pull consumer with `ack_policy` `all`, `deliver_policy`
/// `all` or `by_start_sequence`, an unlimited `max_deliver` and no `headers_only`. Other kinds of client must not use
/// it, because their acknowledgements would skip messages. Stop the subscribers before recreating the stream or the
/// consumer.
///
/// # Malformed messages
/// The client drops its connection at a header that is not UTF-8 or has a bare CR. After a failed pull, the subscriber
/// therefore reads the unacknowledged messages through `$JS.API.STREAM.MSG.GET.<stream>`, and returns such a message as
/// undecodable.
///
/// # Takeover
/// After a crash, another subscriber takes over with the next new message, or after `ack_wait` at the latest.
pub struct NatsSubscriber {
    config: NatsSubscriberConfig,
    connection: ConnectionManager,
    /// The session on which the consumer's settings were accepted. `None` after a failed `receive`.
    session: Option<Arc<Session>>,
    claim: Option<Claim>,
    /// The consumer's limit on a pull, read once per session.
    max_batch: usize,
    /// The last pull failed, possibly because of one of its messages.
    has_pull_failed: bool,
}

/// The last message of a pull from the durable consumer, and the progress towards acknowledging it.
struct Claim {
    ack_subject: Subject,
    stream_seq: u64,
    /// The consumer's creation time. Sequence numbers do not apply to a recreated consumer.
    created: String,
    /// The stream sequence up to which all messages have been returned, here or by another subscriber.
    returned: u64,
    /// Whether the caller has acknowledged the messages up to `returned`.
    is_stored: bool,
    /// Whether its messages are fetched one by one, because the client may be unable to parse one.
    is_suspect: bool,
}

impl NatsSubscriber {
    /// Validates the configuration. Performs no I/O: the subscriber connects on first use.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn connect(config: NatsSubscriberConfig) -> Result<Self, ConfigError> {
        let connection = ConnectionManager::new(config.check()?);
        Ok(Self { config, connection, session: None, claim: None, max_batch: usize::MAX, has_pull_failed: false })
    }
}

#[async_trait]
impl Subscriber for NatsSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        if max == 0 {
            return Ok(Vec::new());
        }
        let (previous, claim) = (self.session.take(), self.claim.take().filter(|claim| claim.is_stored));
        let session = Box::pin(self.connection.session(&self.config.connection))
            .await
            .map_err(|error| SubscribeError::new(error.report()))?;
        let api = Api { session: &session, config: &self.config };
        if !previous.is_some_and(|previous| Arc::ptr_eq(&previous, &session)) {
            self.max_batch = api.attach().await?.max_batch();
        }
        // If fetching fails too, for example for lack of permission, the next call pulls again.
        let claim = if std::mem::take(&mut self.has_pull_failed) { claim_delivered(&api).await? } else { claim };
        let is_pull = claim.as_ref().is_none_or(|claim| !claim.is_suspect);
        let next = Box::pin(next_batch(&api, claim, max.min(self.max_batch))).await;
        let (batch, claim) = next.inspect_err(|_| self.has_pull_failed = is_pull)?;
        self.claim = claim;
        self.session = Some(session);
        Ok(batch.iter().map(|pulled| decode(&self.config.format, pulled)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        let (Some(session), Some(claim)) = (&self.session, self.claim.take()) else { return Ok(()) };
        if claim.returned < claim.stream_seq {
            // The server's acknowledgement would also cover messages that have not been returned yet.
            self.claim = Some(Claim { is_stored: true, ..claim });
            return Ok(());
        }
        let api = Api { session, config: &self.config };
        api.request(claim.ack_subject, Bytes::from_static(b"+ACK")).await.map(drop)
    }

    async fn close(&mut self) {
        if let (Some(session), Some(claim)) = (self.session.take(), self.claim.take()) {
            // Redelivering the last message makes its next subscriber replay the earlier ones.
            let api = Api { session: &session, config: &self.config };
            // If this fails, the server redelivers after `ack_wait`.
            let _ = api.request(claim.ack_subject, Bytes::from_static(b"-NAK")).await;
        }
        self.connection.close(&self.config.connection).await;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.config.format.clone()).with_unpack(unpack))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        let session = Box::pin(self.connection.session(&self.config.connection)).await;
        let session = session.map_err(|error| SubscribeError::new(error.report()))?;
        Box::pin(Api { session: &session, config: &self.config }.check()).await
    }

    async fn provision(&mut self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        let config = &self.config.connection;
        let session = Box::pin(self.connection.session(config)).await?;
        let provisioner = Provisioner { session: &session, config, mode };
        Ok(vec![provisioner.stream(&self.config.stream, &config.stream_subjects).await?])
    }

    fn subscription(&self) -> Option<String> {
        let NatsSubscriberConfig { connection, stream, consumer, .. } = &self.config;
        // Only the text after the last `@` is free of credentials.
        let server = connection.url.rsplit(['@', ',']).next().unwrap_or_default();
        let server = server.split_once("://").map_or(server, |(_, address)| address).trim();
        Some(format!("NATS consumer `{consumer}` of stream `{stream}` at {server}"))
    }
}

impl fmt::Debug for NatsSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsSubscriber").field("config", &self.config).finish_non_exhaustive()
    }
}

/// A batch without gaps, and the claim that it advances.
type Batch = (Vec<Pulled>, Option<Claim>);

/// Claims all messages that have been delivered and not acknowledged, if there are any.
async fn claim_delivered(api: &Api<'_>) -> Result<Option<Claim>, SubscribeError> {
    let info = api.consumer().await?;
    Ok((info.num_ack_pending > 0).then(|| Claim {
        ack_subject: info.ack_subject(&api.config.stream),
        stream_seq: info.delivered.stream_seq,
        created: info.created,
        returned: 0,
        is_stored: true,
        is_suspect: true,
    }))
}

/// Continues with an unfinished claim, or else pulls from the durable consumer.
async fn next_batch(api: &Api<'_>, unfinished: Option<Claim>, max: usize) -> Result<Batch, SubscribeError> {
    if let Some(claim) = unfinished {
        let info = api.consumer().await?;
        if info.created == claim.created && info.ack_floor.stream_seq < claim.stream_seq {
            return catch_up(api, &info, claim, max).await;
        }
    }
    let mut batch = api.pull(&api.config.consumer, max).await?;
    batch.sort_by_key(|pulled| pulled.stream_seq);
    batch.dedup_by_key(|pulled| pulled.stream_seq);
    let last = batch.last().and_then(|last| Some((last.message.reply.clone()?, last.stream_seq)));
    let Some((ack_subject, stream_seq)) = last else { return Ok((batch, None)) };
    // Read the state after the pull; otherwise a delivery to another subscriber in between is missed.
    let info = api.consumer().await?;
    let claim = Claim {
        ack_subject,
        stream_seq,
        created: info.created.clone(),
        returned: 0,
        is_stored: false,
        is_suspect: false,
    };
    // If every message of the batch is pending and the counts match, no other message is pending. In a cluster, the
    // reported state can lag behind the deliveries.
    let is_pending = |pulled: &Pulled| {
        pulled.stream_seq > info.ack_floor.stream_seq && pulled.consumer_seq <= info.delivered.consumer_seq
    };
    if batch.len() == info.num_ack_pending && batch.iter().all(is_pending) {
        return Ok((batch, Some(Claim { returned: claim.stream_seq, ..claim })));
    }
    drop(batch);
    catch_up(api, &info, claim, max).await
}

/// Reads the next messages up to the claimed one from the stream.
async fn catch_up(api: &Api<'_>, info: &ConsumerInfo, claim: Claim, max: usize) -> Result<Batch, SubscribeError> {
    let stored = claim.returned.max(info.ack_floor.stream_seq);
    if stored >= claim.stream_seq {
        return Ok((Vec::new(), None));
    }
    let max = max.min(usize::try_from(claim.stream_seq - stored).unwrap_or(max));
    if claim.is_suspect {
        let (batch, returned) = api.fetch(info, stored, claim.stream_seq, max).await?;
        return Ok((batch, Some(Claim { returned, is_stored: false, ..claim })));
    }
    let mut batch = api.replay(info, stored, max).await?;
    // Without a message, give up the claim. The server redelivers the claimed message if it still exists.
    let claim = batch.last().map(|last| Claim { returned: last.stream_seq, is_stored: false, ..claim });
    batch.retain(|pulled| claim.as_ref().is_some_and(|claim| pulled.stream_seq <= claim.stream_seq));
    Ok((batch, claim))
}

fn decode(format: &Format, pulled: &Pulled) -> Delivery {
    let message = &pulled.message;
    let received = if pulled.has_valid_headers {
        receive(format, message)
    } else {
        Err(Unreadable::new("a header", "is not valid in NATS; it is kept percent-encoded"))
    };
    Delivery::new(received, || {
        let headers = message.headers.iter().flat_map(HeaderMap::iter);
        let headers = headers.filter_map(|(name, values)| Some((name.to_string(), values.last()?.as_str().to_owned())));
        (headers.collect(), message.payload.clone())
    })
    .with_origin(|| Origin::new(message.subject.as_str(), pulled.stream_seq.to_string()))
}

/// Removes percent-encoding, and the server's headers except the producer's message ID. A value that would not decode
/// to UTF-8 is left as it is.
fn unpack(headers: Headers, body: Bytes) -> Result<(Headers, Bytes), Unreadable> {
    let headers = headers.into_iter().filter_map(|(name, value)| {
        if name == "Nats-Msg-Id" {
            return Some((name, value));
        }
        let decoded = header_value(&name, &value)?;
        Some((name, String::from_utf8(decoded).unwrap_or(value)))
    });
    Ok((headers.collect(), body))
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
