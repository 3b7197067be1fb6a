//! Tracks the messages that the reader must return to the application before its next acknowledgement. No I/O.
//!
//! Acknowledging a message also acknowledges all earlier ones. The reader therefore acknowledges only the last message
//! of a pull, and only once the application has stored everything up to it. That can take several batches if the pull
//! skipped messages, because the reader must first read those from the stream.

use super::ack::AckTarget;
use super::consumer::ConsumerInfo;
use super::reread::{Method, SeqRange};

/// All unacknowledged messages up to and including `ack_target`.
pub(super) struct PendingRange {
    /// Acknowledging this message acknowledges the whole range.
    pub(super) ack_target: AckTarget,
    /// The consumer's creation time. The range does not apply to a recreated consumer.
    pub(super) consumer_created_at: String,
    /// How to read the range's messages from the stream.
    pub(super) method: Method,
    /// The stream sequence up to which the application has been given all messages, or 0 before the first batch.
    returned_through: u64,
}

impl PendingRange {
    pub(super) const fn ending_at(ack_target: AckTarget, consumer_created_at: String) -> Self {
        Self { ack_target, consumer_created_at, method: Method::Bulk, returned_through: 0 }
    }

    /// Returns the range up to the last message that the consumer has delivered to any subscriber, or `None` if all
    /// deliveries have been acknowledged.
    pub(super) fn of_all_deliveries(info: &ConsumerInfo, stream: &str, method: Method) -> Option<Self> {
        if info.num_ack_pending == 0 {
            return None;
        }

        let ack_target = AckTarget {
            subject: info.ack_subject(stream),
            stream_seq: info.delivered.stream_seq,
            first_delivery_seq: None,
        };
        Some(Self { ack_target, consumer_created_at: info.created.clone(), method, returned_through: 0 })
    }

    /// Returns the sequences that have been neither returned nor acknowledged, if there are any.
    pub(super) fn remaining(&self, info: &ConsumerInfo) -> Option<SeqRange> {
        // Another subscriber may have acknowledged messages in the meantime, even the whole range.
        let after = self.returned_through.max(info.ack_floor.stream_seq);
        let through = self.ack_target.stream_seq;
        if after < through { Some(SeqRange { after, through }) } else { None }
    }

    pub(super) const fn is_fully_returned(&self) -> bool {
        self.returned_through >= self.ack_target.stream_seq
    }

    pub(super) const fn mark_returned_through(&mut self, stream_seq: u64) {
        self.returned_through = stream_seq;
    }

    /// Counts all messages of the range as not yet returned.
    pub(super) const fn restart(&mut self) {
        self.returned_through = 0;
    }
}
