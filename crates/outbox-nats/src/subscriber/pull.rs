//! Pulls messages from a consumer.
//!
//! A pull request asks for a number of messages and bytes. The server sends the messages to the request's inbox. If it
//! sends fewer than requested, it ends the request with a status message, which says how many it has left out.

use std::time::Duration;

use async_nats::{Message, Subscriber};
use futures_util::StreamExt as _;
use outbox_core::{MAX_RECEIVE_BYTES, SubscribeError};
use serde_json::json;
use tokio::time::timeout;

use super::api::Api;
use crate::stream_info::nanos;

/// How long a pull request waits for its first message.
const PULL_EXPIRY: Duration = Duration::from_secs(1);

/// The statuses with which the server answers a pull request.
const OK: u16 = 200;
const NO_MESSAGES: u16 = 404;
const EXPIRED: u16 = 408;

/// Pulls up to `max` messages and [`MAX_RECEIVE_BYTES`], or one larger message.
pub(super) async fn pull(api: &Api<'_>, consumer: &str, max: usize) -> Result<Vec<Pulled>, SubscribeError> {
    if let PullOutcome::Messages(batch) = pull_once(api, consumer, max, Some(MAX_RECEIVE_BYTES)).await? {
        return Ok(batch);
    }

    // Ask for one message of any size.
    match pull_once(api, consumer, 1, None).await? {
        PullOutcome::Messages(batch) => Ok(batch),
        PullOutcome::TooLarge => Ok(Vec::new()),
    }
}

/// A message with its JetStream metadata.
pub(super) struct Pulled {
    pub(super) message: Message,
    pub(super) stream_seq: u64,
    /// The number of this delivery among all of the consumer's deliveries.
    pub(super) consumer_seq: u64,
    pub(super) is_first_delivery: bool,
    /// The number of messages that the consumer had left.
    pub(super) remaining: u64,
    /// `false` only for a message that was read through the JSON API, and that the client could not have parsed.
    pub(super) has_valid_headers: bool,
}

impl Pulled {
    /// Reads the metadata from the reply subject, which has the form
    /// `$JS.ACK.[<domain>.<account>.]<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<time>.<remaining>`.
    fn parse(message: Message) -> Option<Self> {
        let tokens: Vec<&str> = message.reply.as_ref()?.as_str().split('.').collect();
        let has_domain = tokens.len() != 9;
        let numbers = if has_domain { tokens.get(6..)? } else { tokens.get(4..)? };
        let [deliveries, stream_seq, consumer_seq, _time, remaining, ..] = numbers else { return None };

        Some(Self {
            stream_seq: stream_seq.parse().ok()?,
            consumer_seq: consumer_seq.parse().ok()?,
            is_first_delivery: *deliveries == "1",
            remaining: remaining.parse().ok()?,
            has_valid_headers: true,
            message,
        })
    }
}

/// How one pull request ended.
enum PullOutcome {
    /// These messages arrived, possibly none.
    Messages(Vec<Pulled>),
    /// The first message exceeds the request's `max_bytes`, or the consumer does not allow a request of that size.
    TooLarge,
}

/// Sends one pull request, and collects its messages. The server ends it once it has sent some and has no more.
async fn pull_once(
    api: &Api<'_>,
    consumer: &str,
    max: usize,
    max_bytes: Option<usize>,
) -> Result<PullOutcome, SubscribeError> {
    let mut replies = send_request(api, consumer, max, max_bytes).await?;
    let mut batch = Vec::new();
    let mut bytes = 0;
    // The number of messages that will arrive. A status message lowers it.
    let mut expected = max;

    // Count the bytes too, because the server sends no status if the messages add up to exactly `max_bytes`.
    while batch.len() < expected && max_bytes.is_none_or(|limit| bytes < limit) {
        let Ok(Some(message)) = timeout(PULL_EXPIRY + api.timeout(), replies.next()).await else {
            return Err(api.abandon_after_timeout());
        };

        let Some(status) = request_status(&message) else {
            bytes += message.length;
            batch.push(Pulled::parse(message).ok_or_else(|| api.error("a message has no JetStream metadata"))?);
            continue;
        };

        let description = message.description.as_deref().unwrap_or_default();
        let reached_size_limit = description.contains("MaxBytes") || description == "Batch Completed";
        if !reached_size_limit && !matches!(status, NO_MESSAGES | EXPIRED) {
            return Err(api.error(format!("the pull request failed with status {status} {description}")));
        }

        // The status can overtake the messages, because a replicated consumer sends those only after it has replicated
        // their delivery. Keep reading until as many have arrived as the status implies.
        expected = match unsent_messages(&message) {
            Some(unsent) => max.saturating_sub(unsent),
            None => batch.len(),
        };
        if reached_size_limit && expected == 0 {
            return Ok(PullOutcome::TooLarge);
        }
    }
    Ok(PullOutcome::Messages(batch))
}

/// Sends a pull request, and returns the subscription on which its messages arrive.
async fn send_request(
    api: &Api<'_>,
    consumer: &str,
    max: usize,
    max_bytes: Option<usize>,
) -> Result<Subscriber, SubscribeError> {
    let client = api.session.client();
    let inbox = client.new_inbox();
    let replies = api.with_timeout(client.subscribe(inbox.clone())).await?;

    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{consumer}", api.config.stream);
    let body = json!({
        "batch": max,
        "max_bytes": max_bytes.unwrap_or(0),
        "no_wait": true,
        "expires": nanos(PULL_EXPIRY),
    });
    api.with_timeout(client.publish_with_reply(subject, inbox, body.to_string().into())).await?;
    Ok(replies)
}

/// Returns the status with which the server ends a pull request, or `None` for a message from the stream.
fn request_status(message: &Message) -> Option<u16> {
    // A producer can put a status line into an ordinary message. Only a message from the stream has a reply subject.
    if message.reply.is_some() {
        return None;
    }

    match message.status?.as_u16() {
        OK => None,
        status => Some(status),
    }
}

/// Reads from a status message how many of the requested messages the server will not send.
fn unsent_messages(status: &Message) -> Option<usize> {
    status.headers.as_ref()?.get("Nats-Pending-Messages")?.as_str().parse().ok()
}
