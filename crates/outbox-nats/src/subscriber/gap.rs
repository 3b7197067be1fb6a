//! Checks whether a pull has skipped unacknowledged messages, and whether another subscriber is pulling too.
//!
//! Either of two facts proves that a pull has no gap before it:
//! - Its messages are the very next deliveries after this subscriber's last acknowledgement. This is the usual case.
//! - The consumer has no other unacknowledged message. Finding that out takes a round trip.
//!
//! A message has two numbers. `stream_seq` is its place in the stream, and `consumer_seq` counts the consumer's
//! deliveries to all subscribers.

use outbox_core::SubscribeError;

use super::ack::{Confirmation, LastAck};
use super::api::Api;
use super::consumer::ConsumerInfo;
use super::durable;
use super::mode::Mode;
use super::pull::Pulled;

/// Checks the messages of one pull, which are in stream order.
pub(super) async fn check_pull(
    api: &Api<'_>,
    messages: &[Pulled],
    last_ack: Option<LastAck>,
    mode: Mode,
) -> Result<PullCheck, SubscribeError> {
    let preceding_ack = last_ack.filter(|last_ack| last_ack.is_continued_by(messages));

    match preceding_ack {
        Some(LastAck { message, .. }) if mode != Mode::CheckConsumer => Ok(PullCheck {
            verdict: Verdict::NoGap { after: message.stream_seq, confirmation: Confirmation::FireAndForget },
            consumer_created_at: message.consumer_created_at,
            has_competitor: false,
        }),
        _ => check_with_consumer(api, messages, preceding_ack).await,
    }
}

/// What [`check_pull`] has found.
pub(super) struct PullCheck {
    pub(super) verdict: Verdict,
    /// The consumer's creation time.
    pub(super) consumer_created_at: String,
    /// Another subscriber was seen to be pulling too.
    pub(super) has_competitor: bool,
}

pub(super) enum Verdict {
    /// The messages follow the stream sequence `after` without a gap. `confirmation` says how to acknowledge them.
    NoGap { after: u64, confirmation: Confirmation },
    /// The consumer, whose state this is, may have unacknowledged messages that the pull has skipped.
    PossibleGap(Box<ConsumerInfo>),
}

/// Checks a pull with the help of the consumer's state. `preceding_ack` is the acknowledgement that the messages
/// directly follow, if there is one.
async fn check_with_consumer(
    api: &Api<'_>,
    messages: &[Pulled],
    preceding_ack: Option<LastAck>,
) -> Result<PullCheck, SubscribeError> {
    // Read the consumer's state after the pull; otherwise a delivery to another subscriber in between is missed.
    let info = durable::ensure(api).await?;
    let has_competitor = is_another_subscriber_pulling(&info, messages);
    let consumer_created_at = info.created.clone();

    let confirmation = Confirmation::WaitForReply;
    let verdict = if let Some(preceding_ack) = preceding_ack {
        Verdict::NoGap { after: preceding_ack.message.stream_seq, confirmation }
    } else if are_the_only_unacknowledged(messages, &info) {
        Verdict::NoGap { after: info.ack_floor.stream_seq, confirmation }
    } else {
        Verdict::PossibleGap(Box::new(info))
    };
    Ok(PullCheck { verdict, consumer_created_at, has_competitor })
}

/// Whether another subscriber is waiting in a pull, or has been given messages after these.
fn is_another_subscriber_pulling(info: &ConsumerInfo, messages: &[Pulled]) -> bool {
    let own_last_delivery = messages.iter().map(|pulled| pulled.consumer_seq).max().unwrap_or_default();
    info.num_waiting > 0 || info.delivered.consumer_seq > own_last_delivery
}

/// Whether the consumer has no unacknowledged message apart from these.
///
/// Equal counts are not enough. In a cluster, `info` can lag behind the deliveries, so it could be counting other
/// messages. Each of these must therefore be one that `info` counts: not acknowledged, and among its deliveries.
fn are_the_only_unacknowledged(messages: &[Pulled], info: &ConsumerInfo) -> bool {
    messages.len() == info.num_ack_pending
        && messages.iter().all(|pulled| {
            pulled.stream_seq > info.ack_floor.stream_seq && pulled.consumer_seq <= info.delivered.consumer_seq
        })
}
