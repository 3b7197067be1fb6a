//! The acknowledgement that the reader is working towards, and the last one that it has sent. No I/O.
//!
//! Acknowledging a message also acknowledges all earlier ones. The reader therefore acknowledges only the last message
//! of a pull, and only once the application has stored everything up to it. That can take several batches if the pull
//! skipped messages, because the reader must first *catch up* by reading those from the stream.
//!
//! A message has two numbers. `stream_seq` is its place in the stream. `consumer_seq` counts the consumer's deliveries
//! to all subscribers, so a redelivered message gets a new one.

use async_nats::Subject;

use super::consumer::ConsumerInfo;
use super::pull::Pulled;
use super::reread::Method;

/// The acknowledgement that the reader will send next, and how far the application has got towards it.
pub(super) struct NextAck {
    pub(super) target: AckTarget,
    /// The consumer's creation time. Sequence numbers do not apply to a recreated consumer.
    pub(super) consumer_created: String,
    /// The stream sequence up to which the application has been given all messages, or 0 before the first batch.
    pub(super) returned_through: u64,
    /// How to read skipped messages from the stream.
    pub(super) method: Method,
    pub(super) confirmation: Confirmation,
}

impl NextAck {
    pub(super) const fn new(target: AckTarget, consumer_created: String, confirmation: Confirmation) -> Self {
        Self { target, consumer_created, returned_through: 0, method: Method::Bulk, confirmation }
    }

    /// Aims at the last message that the consumer has delivered to any subscriber. Returns `None` if all deliveries
    /// have been acknowledged.
    pub(super) fn of_unacknowledged(info: &ConsumerInfo, stream: &str, method: Method) -> Option<Self> {
        if info.num_ack_pending == 0 {
            return None;
        }

        let target = AckTarget {
            subject: info.ack_subject(stream),
            stream_seq: info.delivered.stream_seq,
            first_delivery_seq: None,
        };
        Some(Self { method, ..Self::new(target, info.created.clone(), Confirmation::WaitForReply) })
    }

    /// Makes the next catch-up return all unacknowledged messages again.
    pub(super) const fn forget_returned_messages(&mut self) {
        self.returned_through = 0;
    }
}

/// The message that an acknowledgement names.
pub(super) struct AckTarget {
    /// The subject to which the acknowledgement is sent.
    pub(super) subject: Subject,
    pub(super) stream_seq: u64,
    /// The message's `consumer_seq`, if it was delivered for the first time.
    pub(super) first_delivery_seq: Option<u64>,
}

impl AckTarget {
    /// Returns `None` if the message has no reply subject. Every message from a pull has one.
    pub(super) fn of(pulled: &Pulled) -> Option<Self> {
        Some(Self {
            subject: pulled.message.reply.clone()?,
            stream_seq: pulled.stream_seq,
            first_delivery_seq: pulled.is_first_delivery.then_some(pulled.consumer_seq),
        })
    }
}

/// Whether the reader waits for the server to confirm an acknowledgement.
#[derive(Clone, Copy)]
pub(super) enum Confirmation {
    WaitForReply,
    /// Waiting would delay the next pull. If the acknowledgement is lost, the next one covers its messages too.
    FireAndForget,
}

/// The last acknowledgement that this subscriber has sent. It is kept only for a message's first delivery.
///
/// First deliveries follow the order of the stream, so no later message had been delivered at that point. If the very
/// next delivery is a first one too, it therefore follows without a gap.
pub(super) struct LastAck {
    pub(super) message: Acknowledged,
    /// The acknowledgement's subject, unless the server has confirmed it. The reader repeats it when it closes.
    pub(super) unconfirmed_subject: Option<Subject>,
}

impl LastAck {
    /// Whether `messages` are the very next deliveries, with none in between and no redelivery among them.
    pub(super) fn is_continued_by(&self, messages: &[Pulled]) -> bool {
        let Acknowledged { stream_seq, consumer_seq, .. } = self.message;
        messages.iter().zip(consumer_seq + 1..).all(|(pulled, expected)| {
            pulled.is_first_delivery && pulled.consumer_seq == expected && pulled.stream_seq > stream_seq
        })
    }
}

/// The place of an acknowledged message in the stream, and among the deliveries of one consumer.
#[derive(Clone)]
pub(super) struct Acknowledged {
    pub(super) stream_seq: u64,
    pub(super) consumer_seq: u64,
    pub(super) consumer_created: String,
}

impl Acknowledged {
    pub(super) fn is_same_delivery(&self, other: &Self) -> bool {
        self.consumer_seq == other.consumer_seq && self.consumer_created == other.consumer_created
    }
}
