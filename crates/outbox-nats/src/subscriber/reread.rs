//! Reads messages from the stream again, without affecting the durable consumer.
//!
//! The durable consumer delivers each message to one subscriber, and repeats it only after a timeout. To fill a gap
//! before a pulled message, or to rewind, the subscriber therefore reads a range of sequences from the stream itself.

use outbox_core::{MAX_RECEIVE_BYTES, SubscribeError};
use serde_json::json;

use super::api::{Api, INVALID_RESPONSE};
use super::consumer::{ConsumerInfo, NewTemporary};
use super::pull::{Pulled, pull};
use super::stored::{Stored, StoredResponse};

/// The JetStream error code for a stream that has no further message.
const MESSAGE_NOT_FOUND: u64 = 10037;

/// Reads the first `max` messages of `range` that match the filters of `durable`, or fewer.
pub(super) async fn reread(
    api: &Api<'_>,
    durable: &ConsumerInfo,
    range: SeqRange,
    max: usize,
    method: Method,
) -> Result<Reread, SubscribeError> {
    let length = range.through - range.after;
    let max = max.min(usize::try_from(length).unwrap_or(max));

    match method {
        Method::Bulk => read_in_bulk(api, durable, range, max).await,
        Method::OneByOne => read_one_by_one(api, durable, range, max).await,
    }
}

/// The stream sequences above `after`, up to and including `through`.
#[derive(Clone, Copy)]
pub(super) struct SeqRange {
    pub(super) after: u64,
    pub(super) through: u64,
}

/// How messages are read again.
#[derive(Clone, Copy)]
pub(super) enum Method {
    /// With one pull from a temporary consumer.
    Bulk,
    /// With one request per message, which works even for a message that the client cannot parse.
    OneByOne,
}

/// Consecutive messages from the start of a range.
pub(super) struct Reread {
    pub(super) messages: Vec<Pulled>,
    /// How far the read got: up to this sequence, the range has no other matching message. It equals the range's
    /// `after` if the read made no progress.
    pub(super) through: u64,
}

/// Implements [`Method::Bulk`].
async fn read_in_bulk(
    api: &Api<'_>,
    durable: &ConsumerInfo,
    range: SeqRange,
    max: usize,
) -> Result<Reread, SubscribeError> {
    let temporary = api.create_temporary(&NewTemporary::new(durable, range.after + 1)).await?;
    let mut messages = pull(api, &temporary.name, max).await?;
    api.delete_temporary(&temporary.name).await;

    // A reconnect can lose messages in the middle of a pull. The new consumer numbers its deliveries 1, 2, 3 and so on,
    // so keep only the messages before the first missing number.
    let consecutive =
        messages.iter().zip(1_u64..).take_while(|(pulled, number)| pulled.consumer_seq == *number).count();
    messages.truncate(consecutive);

    let through = match messages.last() {
        Some(last) => last.stream_seq.min(range.through),
        // The consumer had nothing to deliver when it was created, so no message of the range is left.
        None if temporary.num_pending == 0 => range.through,
        // Messages exist, but none has arrived.
        None => range.after,
    };

    // The temporary consumer does not stop at the end of the range.
    messages.retain(|pulled| pulled.stream_seq <= range.through);
    Ok(Reread { messages, through })
}

/// Implements [`Method::OneByOne`].
async fn read_one_by_one(
    api: &Api<'_>,
    durable: &ConsumerInfo,
    range: SeqRange,
    max: usize,
) -> Result<Reread, SubscribeError> {
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut last_seq = range.after;

    loop {
        // Look for another message before checking the limits. If there is none, the whole range has been read.
        let next = match next_matching(api, durable, last_seq).await? {
            Some(next) if next.seq <= range.through => next,
            _ => return Ok(Reread { messages, through: range.through }),
        };
        if messages.len() >= max || bytes >= MAX_RECEIVE_BYTES {
            return Ok(Reread { messages, through: last_seq });
        }

        let pulled = next.decode().ok_or_else(|| api.error(INVALID_RESPONSE))?;
        last_seq = pulled.stream_seq;
        bytes += pulled.message.length;
        messages.push(pulled);
    }
}

/// Returns the first message above sequence `after` that matches any filter of `durable`.
async fn next_matching(api: &Api<'_>, durable: &ConsumerInfo, after: u64) -> Result<Option<Stored>, SubscribeError> {
    let mut candidates = Vec::new();
    for filter in durable.filters() {
        if let Some(stored) = next_stored(api, filter, after).await? {
            candidates.push(stored);
        }
    }
    Ok(candidates.into_iter().min_by_key(|stored| stored.seq))
}

/// Returns the first message above sequence `after` that matches `filter`.
async fn next_stored(api: &Api<'_>, filter: &str, after: u64) -> Result<Option<Stored>, SubscribeError> {
    let subject = format!("$JS.API.STREAM.MSG.GET.{}", api.config.stream);
    let body = json!({ "seq": after + 1, "next_by_subj": filter }).to_string();
    let response = api.request(subject.as_str().into(), body.into()).await.map_err(|error| {
        SubscribeError::new(format!("{error}; reading past a failed pull needs permission to publish on `{subject}`"))
    })?;

    match serde_json::from_slice(&response.payload) {
        Ok(StoredResponse { error: Some(error), .. }) if error.err_code == MESSAGE_NOT_FOUND => Ok(None),
        Ok(StoredResponse { error: Some(error), .. }) => {
            Err(api.error(format!("{} ({})", error.description, error.err_code)))
        }
        Ok(StoredResponse { message: Some(message), .. }) if message.seq > after => Ok(Some(message)),
        _ => Err(api.error(INVALID_RESPONSE)),
    }
}
