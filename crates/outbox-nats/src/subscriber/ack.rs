//! Sends acknowledgements. Acknowledging a message also acknowledges all earlier ones.
//!
//! A message has two numbers. `stream_seq` is its place in the stream. `consumer_seq` counts the consumer's deliveries
//! to all subscribers, so a redelivered message gets a new one.

use async_nats::Subject;
use bytes::Bytes;
use outbox_core::SubscribeError;

use super::api::Api;
use super::pull::Pulled;

const ACK: Bytes = Bytes::from_static(b"+ACK");
/// Asks the server to redeliver a message.
const NAK: Bytes = Bytes::from_static(b"-NAK");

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

    /// Acknowledges the message, which the consumer with this creation time has delivered.
    ///
    /// Returns `None` for a redelivered message. Only first deliveries follow the order of the stream, so a redelivery
    /// proves nothing about the pull that follows it.
    pub(super) async fn acknowledge(
        self,
        api: &Api<'_>,
        confirmation: Confirmation,
        consumer_created_at: String,
    ) -> Result<Option<LastAck>, SubscribeError> {
        let Self { subject, stream_seq, first_delivery_seq } = self;
        let unconfirmed_subject = match confirmation {
            Confirmation::WaitForReply => {
                api.request(subject, ACK).await?;
                None
            }
            Confirmation::FireAndForget => {
                api.publish(subject.clone(), ACK).await?;
                Some(subject)
            }
        };

        let Some(consumer_seq) = first_delivery_seq else { return Ok(None) };
        let message = Acknowledged { stream_seq, consumer_seq, consumer_created_at };
        Ok(Some(LastAck { message, unconfirmed_subject }))
    }

    pub(super) async fn request_redelivery(self, api: &Api<'_>) -> Result<(), SubscribeError> {
        api.request(self.subject, NAK).await?;
        Ok(())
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
    /// The acknowledgement's subject, unless the server has confirmed it.
    unconfirmed_subject: Option<Subject>,
}

impl LastAck {
    /// Whether `messages` are the very next deliveries, with none in between and no redelivery among them.
    pub(super) fn is_continued_by(&self, messages: &[Pulled]) -> bool {
        let Acknowledged { stream_seq, consumer_seq, .. } = self.message;
        messages.iter().zip(consumer_seq + 1..).all(|(pulled, expected)| {
            pulled.is_first_delivery && pulled.consumer_seq == expected && pulled.stream_seq > stream_seq
        })
    }

    pub(super) async fn repeat_if_unconfirmed(self, api: &Api<'_>) -> Result<(), SubscribeError> {
        if let Some(subject) = self.unconfirmed_subject {
            api.request(subject, ACK).await?;
        }
        Ok(())
    }
}

/// The place of an acknowledged message in the stream, and among the deliveries of one consumer.
#[derive(Clone)]
pub(super) struct Acknowledged {
    pub(super) stream_seq: u64,
    pub(super) consumer_seq: u64,
    pub(super) consumer_created_at: String,
}

impl Acknowledged {
    pub(super) fn is_same_delivery(&self, other: &Self) -> bool {
        self.consumer_seq == other.consumer_seq && self.consumer_created_at == other.consumer_created_at
    }
}
