//! Implements JetStream's fast batch protocol, with which the publisher sends several messages in order. No I/O.
//!
//! Each message's reply subject states its position in the batch, counted from 1, and whether it is the last one. The
//! publisher chooses the gap mode `fail`, which ends a batch at the first missing or rejected message. A stream
//! therefore always stores a prefix of the batch.
//!
//! The server replies with an error to each message that it rejects, and ends the batch with one acknowledgement that
//! counts the messages it has accepted. [`Progress`] turns these replies into a [`BatchSummary`].
//!
//! The protocol is specified in ADR-50 of the NATS architecture repository, and needs nats-server 2.14.

use serde::Deserialize;

use crate::response::{ApiError, NO_RESPONDERS};

/// The last token of every reply subject in a batch.
pub(crate) const SUFFIX: &str = "$FI";

/// The JetStream error code for a stream that does not have `allow_batched`.
const NOT_ENABLED: u64 = 10205;

/// The number of messages after which the server sends a flow control reply. The publisher ignores these replies,
/// because `max_in_flight` already bounds the unacknowledged messages.
const FLOW: u16 = 1_000;

/// The operation codes with which a reply subject tells the server where its message stands in the batch.
const START: u8 = 0;
const APPEND: u8 = 1;
const COMMIT: u8 = 2;

/// Tracks the replies to one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Progress {
    length: usize,
    /// The number of messages before the first rejected one.
    before_first_error: usize,
}

impl Progress {
    pub(crate) const fn new(length: usize) -> Self {
        Self { length, before_first_error: length }
    }

    /// Handles a reply to the message at `position`. Returns the result if the batch has ended, and `None` if the
    /// caller must wait for further replies.
    pub(crate) fn on_reply(&mut self, position: usize, status: Option<u16>, payload: &[u8]) -> Option<BatchSummary> {
        if status == Some(NO_RESPONDERS) {
            return self.record_error(position, BatchSupport::Unknown);
        }

        let response: BatchResponse = serde_json::from_slice(payload).ok()?;
        let is_interim_notice = response.r#type.is_some();
        if is_interim_notice {
            return None;
        }

        match response.error.as_ref().map(|error| error.err_code) {
            // JetStream always sets `err_code`, so this reply comes from another service.
            Some(0) => None,
            Some(NOT_ENABLED) => self.record_error(position, BatchSupport::Unsupported),
            Some(_) => self.record_error(position, BatchSupport::Unknown),
            None => self.result_of_acknowledgement(position, response),
        }
    }

    /// Returns the result that an acknowledgement proves, or `None` if the response is not an acknowledgement.
    fn result_of_acknowledgement(&self, position: usize, response: BatchResponse) -> Option<BatchSummary> {
        let BatchResponse { stream, seq, count, duplicate, .. } = response;
        if stream.is_empty() {
            return None;
        }

        match count {
            // The batch wrote no message itself, for example because it skipped all of them as duplicates. The stream
            // skips a duplicate even if its original is not replicated yet and may still be lost, so report none as
            // stored. Only a message that the batch did write proves that everything before it is committed.
            Some(_) if seq == 0 => Some(BatchSummary::unacknowledged(BatchSupport::SupportedBy(stream))),
            Some(count) => {
                let stored = count.min(self.before_first_error);
                Some(BatchSummary { stored, duplicate, support: BatchSupport::SupportedBy(stream) })
            }
            // Without a count or a sequence number, the response acknowledges nothing.
            None if seq == 0 => None,
            // A server without batch support acknowledges each message separately and sends no count. Only the first
            // message's acknowledgement proves a stored prefix.
            None => {
                let stored = if position == 1 { 1 } else { 0 };
                Some(BatchSummary { stored, duplicate, support: BatchSupport::Unsupported })
            }
        }
    }

    /// Records that the message at `position` was rejected, and ends the batch if it was the last message. Otherwise a
    /// later reply ends the batch: the server acknowledges the stored prefix when the next message arrives, unless it
    /// rejects that one too.
    fn record_error(&mut self, position: usize, support: BatchSupport) -> Option<BatchSummary> {
        self.before_first_error = self.before_first_error.min(position.saturating_sub(1));
        if position == self.length { Some(BatchSummary::unacknowledged(support)) } else { None }
    }
}

/// What the replies to a batch show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BatchSummary {
    /// The length of the prefix that is known to be stored.
    pub(crate) stored: usize,
    /// Whether the stream reported a duplicate, which it does only for a batch of one message.
    pub(crate) duplicate: bool,
    pub(crate) support: BatchSupport,
}

impl BatchSummary {
    /// Returns the summary of a batch of which no message is known to be stored.
    pub(crate) const fn unacknowledged(support: BatchSupport) -> Self {
        Self { stored: 0, duplicate: false, support }
    }
}

/// Whether a stream accepts batches, as far as the replies to one batch show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BatchSupport {
    /// The stream with this name accepts batches.
    SupportedBy(String),
    /// The stream or the server does not accept batches, or this publisher cannot use them there.
    Unsupported,
    /// The batch failed in a way that shows neither.
    Unknown,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BatchResponse {
    /// Present in flow control, gap and error notices, all of which precede the acknowledgement.
    r#type: Option<String>,
    stream: String,
    /// The stream sequence of the last message that was written, or 0 if none was.
    seq: u64,
    /// The number of messages that the batch has accepted, including skipped duplicates.
    count: Option<usize>,
    duplicate: bool,
    error: Option<ApiError>,
}

/// Returns the part of a reply subject that follows the batch ID. Positions start at 1.
pub(crate) fn reply_suffix(position: usize, length: usize) -> String {
    let operation = if position == length {
        COMMIT
    } else if position == 1 {
        START
    } else {
        APPEND
    };
    format!("{FLOW}.fail.{position}.{operation}.{SUFFIX}")
}

/// Returns the position of the message that a reply refers to, from a subject that ends in a [`reply_suffix`].
pub(crate) fn position(reply_subject: &str) -> Option<usize> {
    // Without the suffix, the subject ends in `<position>.<operation>.`, so the last token is empty.
    reply_subject.strip_suffix(SUFFIX)?.rsplit('.').nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ERROR: &str = r#"{"error":{"code":400,"err_code":10054},"stream":"S","seq":0}"#;

    /// Passes the replies to a batch of five messages, and returns how many count as stored once the batch has ended.
    fn stored(replies: &[(usize, &str)]) -> Option<usize> {
        let mut progress = Progress::new(5);
        let batch_result =
            replies.iter().find_map(|(position, reply)| progress.on_reply(*position, None, reply.as_bytes()));
        batch_result.map(|batch_result| batch_result.stored)
    }

    #[test]
    fn batched_messages_count_as_stored_only_after_an_ack_with_a_stream_sequence_number() {
        let all = r#"{"stream":"S","seq":9,"batch":"b","count":5}"#;
        assert_eq!(stored(&[(1, r#"{"type":"ack","seq":3,"msgs":500}"#), (2, "{}"), (3, ERROR)]), None);
        assert_eq!(stored(&[(5, all)]), Some(5));
        assert_eq!(stored(&[(3, ERROR), (5, all)]), Some(2));
        assert_eq!(stored(&[(4, r#"{"stream":"S","seq":9,"batch":"b","count":3}"#)]), Some(3));
        assert_eq!(stored(&[(5, r#"{"stream":"S","seq":0,"batch":"b","count":5}"#)]), Some(0));
        assert_eq!(stored(&[(4, ERROR), (5, ERROR)]), Some(0));
    }

    #[test]
    fn reply_subject_encodes_the_position_of_the_message_in_its_batch() {
        let suffixes = [(1, 3), (2, 3), (3, 3), (1, 1)].map(|(position, length)| reply_suffix(position, length));
        assert_eq!(suffixes, ["1000.fail.1.0.$FI", "1000.fail.2.1.$FI", "1000.fail.3.2.$FI", "1000.fail.1.2.$FI"]);
        assert_eq!([position(&suffixes[2]), position("_INBOX.x.7")], [Some(3), None]);
    }
}
