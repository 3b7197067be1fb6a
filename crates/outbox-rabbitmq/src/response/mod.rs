//! Derives each message's outcome from the broker's responses, which `transmit` records here. Performs no I/O.
//!
//! A group's messages are sent on a channel that nothing else uses meanwhile. The broker answers each message with a
//! confirm, which is an ack or a nack. If a message matches no queue, the broker first sends it back as a return,
//! and then acks it anyway. An ack therefore means success only if the message was not returned.
//!
//! lapin, the AMQP client, keeps a list of pending returns, and attaches the oldest to the next confirm, whichever
//! message that confirms. If A and B are in flight and B is returned, A's ack may carry B's return, and B's own ack
//! then looks like a success. With lapin 4.12, 200 messages in flight and one in 20 unroutable, this affected 6%
//! (classic queue) and 15% (quorum queue) of the unroutable messages. A return is therefore matched by its message ID
//! and routing key.

use std::collections::HashSet;

use lapin::Confirmation;
use lapin::message::BasicReturnMessage;
use outbox_core::unstable::unroutable;
use outbox_core::{ErrorKind, Outcome, PublishError, Receipt};

use crate::config::RabbitMqConfig;
use crate::encode::Message;
use crate::error::{Classification, EventInfo, Fault, Stage, classify, classify_group_close};

/// The responses received so far for a group of messages.
#[derive(Debug)]
pub(crate) struct Responses {
    /// One for each message, in the group's order.
    slots: Vec<Slot>,
}

impl Responses {
    pub(crate) fn new(messages: usize) -> Self {
        Self {
            slots: (0..messages)
                .map(|_| Slot { sent: false, recorded_before_final_poll: false, response: Response::Missing })
                .collect(),
        }
    }

    /// Records that the message at `index` was passed to the channel.
    pub(crate) fn mark_sent(&mut self, index: usize) {
        self.slots[index].sent = true;
    }

    pub(crate) fn record(&mut self, index: usize, response: Response) {
        self.slots[index].response = response;
    }

    /// Notes which responses have been recorded so far, which `GroupContext::ack_proves_routing` needs to know.
    ///
    /// `transmit` always calls this once its wait has ended. It then polls each pending confirm a final time,
    /// because one may carry the return of a message that is already acked.
    pub(crate) fn snapshot_before_final_poll(&mut self) {
        for slot in &mut self.slots {
            slot.recorded_before_final_poll = !matches!(slot.response, Response::Missing);
        }
    }

    /// Whether every message was acked or nacked, so that no late confirm can arrive.
    pub(crate) fn are_all_confirmed(&self) -> bool {
        self.slots.iter().all(|slot| matches!(slot.response, Response::Ack(_) | Response::Nack(_)))
    }

    /// Returns one outcome for each message, in order.
    pub(crate) fn outcomes(&self, messages: &[Message], end: WaitEnd, config: &RabbitMqConfig) -> Vec<Outcome> {
        let returns: Vec<&Returned> = self.slots.iter().filter_map(|slot| slot.response.returned()).collect();
        let returned_keys: HashSet<_> = returns.iter().map(|returned| returned.key()).collect();
        let group_keys: HashSet<_> = messages.iter().map(MessageKey::of).collect();

        let group = GroupContext {
            // Returns arrive on confirms, so a missing confirm may hide one. A return that matches no message of this
            // group does not tell which message came back, so it counts as unknown too.
            all_returns_known: self.are_all_confirmed() && returned_keys.is_subset(&group_keys),
            channel_error: self.channel_error(),
            // A group has one exchange and no immediate delivery, so all of its returns have the same reason.
            return_reason: returns.first().map_or("", |returned| returned.reason.as_str()),
            end,
            config,
        };

        let mut outcomes = Vec::with_capacity(messages.len());
        for (slot, message) in self.slots.iter().zip(messages) {
            if returned_keys.contains(&MessageKey::of(message)) {
                outcomes.push(group.outcome_of_returned(message));
            } else {
                outcomes.push(group.outcome_of_unreturned(slot, message));
            }
        }
        outcomes
    }

    /// Returns the root cause of a channel failure: the broker's AMQP error if there is one, otherwise the first error.
    fn channel_error(&self) -> Option<&lapin::Error> {
        self.errors().find(|error| error.is_amqp_error()).or_else(|| self.errors().next())
    }

    fn errors(&self) -> impl Iterator<Item = &lapin::Error> {
        self.slots.iter().filter_map(|slot| match &slot.response {
            Response::Error(error) => Some(error),
            _ => None,
        })
    }
}

/// The state of one message.
#[derive(Debug)]
struct Slot {
    /// Whether the message was passed to the channel.
    sent: bool,
    /// Whether the response was recorded before [`Responses::snapshot_before_final_poll`].
    recorded_before_final_poll: bool,
    response: Response,
}

impl Slot {
    const fn stage(&self) -> Stage {
        if self.sent { Stage::Sent } else { Stage::Unsent }
    }
}

/// The reason that the wait for confirms ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitEnd {
    /// No publish was still pending.
    Complete,
    /// `confirm_timeout` expired.
    TimedOut,
    /// The wait timed out, but the broker still responds to other requests.
    QueueUnresponsive,
    /// The broker blocked the connection because of a memory or disk alarm.
    Blocked,
}

/// The broker's response to one message.
#[derive(Debug)]
pub(crate) enum Response {
    /// No confirm has arrived.
    Missing,
    /// An ack. It may carry the return of any message in the group.
    Ack(Option<Returned>),
    /// A nack. It may carry the return of any message in the group.
    Nack(Option<Returned>),
    /// The channel or the connection failed before the confirm arrived.
    Error(lapin::Error),
}

impl Response {
    /// The returned message that lapin attached to this confirm.
    const fn returned(&self) -> Option<&Returned> {
        match self {
            Self::Ack(returned) | Self::Nack(returned) => returned.as_ref(),
            Self::Missing | Self::Error(_) => None,
        }
    }
}

impl From<lapin::Result<Confirmation>> for Response {
    fn from(result: lapin::Result<Confirmation>) -> Self {
        match result {
            Ok(Confirmation::Ack(returned)) => Self::Ack(returned.map(Into::into)),
            Ok(Confirmation::Nack(returned)) => Self::Nack(returned.map(Into::into)),
            // This should not occur in confirm mode. It is treated as a missing confirm.
            Ok(Confirmation::NotRequested) => Self::Missing,
            Err(error) => Self::Error(error),
        }
    }
}

/// The identity of a returned message and the broker's reason for returning it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Returned {
    message_id: String,
    routing_key: String,
    reason: String,
}

impl Returned {
    fn key(&self) -> MessageKey<'_> {
        MessageKey { message_id: &self.message_id, routing_key: &self.routing_key }
    }
}

impl From<BasicReturnMessage> for Returned {
    fn from(message: BasicReturnMessage) -> Self {
        Self {
            message_id: message.properties.message_id().as_ref().map(ToString::to_string).unwrap_or_default(),
            routing_key: message.routing_key.to_string(),
            reason: format!("{} ({})", message.reply_text, message.reply_code),
        }
    }
}

/// The fields by which a return is matched to its message.
#[derive(PartialEq, Eq, Hash)]
struct MessageKey<'a> {
    message_id: &'a str,
    routing_key: &'a str,
}

impl<'a> MessageKey<'a> {
    fn of(message: &'a Message) -> Self {
        Self { message_id: message.message_id.as_str(), routing_key: message.routing_key.as_str() }
    }
}

/// Group-wide state needed to determine the outcome of each message.
struct GroupContext<'a> {
    /// Whether every message was confirmed, and every return matches one of them.
    all_returns_known: bool,
    /// The error with which the channel failed, if it did.
    channel_error: Option<&'a lapin::Error>,
    /// The broker's reason for the first return, or empty if there is none.
    return_reason: &'a str,
    end: WaitEnd,
    config: &'a RabbitMqConfig,
}

impl GroupContext<'_> {
    fn outcome_of_unreturned(&self, slot: &Slot, message: &Message) -> Outcome {
        match &slot.response {
            Response::Ack(_) if self.ack_proves_routing(slot) => Ok(Receipt::confirmed()),
            // A return cannot be ruled out: usually a confirm is missing, or else a return matches no message.
            Response::Ack(_) => {
                let detail = "confirmed, but other confirms are missing, so the event may have been returned";
                Err(PublishError::new(ErrorKind::Unconfirmed, detail))
            }
            Response::Nack(_) => {
                let detail = "rabbitmq nacked the event: the queue is full or failed";
                Err(error_for_fault(message, Fault::Nacked, slot.stage(), detail))
            }
            Response::Error(_) | Response::Missing => Err(self.missing_confirm_error(slot, message)),
        }
    }

    /// Whether an acked message has certainly reached a queue, given that none of the known returns is its own.
    fn ack_proves_routing(&self, slot: &Slot) -> bool {
        if self.all_returns_known {
            return true;
        }

        // A confirm carries only the oldest pending return. If this ack carries another message's, this message's
        // return may still be pending, for a later confirm that has not arrived.
        if slot.response.returned().is_some() {
            return false;
        }

        // The broker sends a return before its ack, and none was pending at this ack. A return of this message could
        // therefore only be on an earlier confirm. Confirms are read in any order, but the final poll reads all that
        // have arrived. If this ack was recorded before that poll, every earlier confirm has been read.
        slot.recorded_before_final_poll
    }

    fn missing_confirm_error(&self, slot: &Slot, message: &Message) -> PublishError {
        let stage = slot.stage();
        if let Some(error) = self.channel_error {
            return error_for_failed_channel(message, Fault::of(error), stage).with_source(error.clone());
        }
        if !slot.sent {
            return error_for_fault(message, Fault::Lost, stage, "the channel was closed before the event was sent");
        }

        let timed_out = format!("no confirm within confirm_timeout ({:?})", self.config.confirm_timeout);
        match self.end {
            WaitEnd::Blocked => {
                let detail = "sent, but not confirmed before rabbitmq blocked the connection (memory or disk alarm)";
                error_for_fault(message, Fault::Blocked, stage, detail)
            }
            // The broker responds, so only a queue is slow to confirm, and the event is not at fault. Limit the error
            // to its routing key, which the relay calls its topic, so that publishing to other queues continues.
            WaitEnd::QueueUnresponsive => {
                let topic = message.routing_key.as_str();
                let detail = format!(
                    "{timed_out}, although rabbitmq is responsive: a queue bound to `{topic}` may have lost its quorum"
                );
                error_for_fault(message, Fault::TimedOut, stage, &detail).with_topic(topic)
            }
            // After a complete wait, a confirm is missing only if lapin gave `Confirmation::NotRequested`.
            WaitEnd::TimedOut | WaitEnd::Complete => error_for_fault(message, Fault::TimedOut, stage, &timed_out),
        }
    }

    /// Applies `on_unroutable` to a message that the broker returned.
    fn outcome_of_returned(&self, message: &Message) -> Outcome {
        let topic = &message.routing_key;
        let detail = format!(
            "unroutable: exchange `{}` has no queue for `{topic}`, returned with {}",
            self.config.exchange, self.return_reason
        );

        unroutable(self.config.on_unroutable, topic.as_str(), &detail, "bind a queue")
    }
}

/// Builds the error of a message whose whole group has failed with its channel.
fn error_for_failed_channel(message: &Message, fault: Fault<'_>, stage: Stage) -> PublishError {
    let classification = match fault {
        // Find out from the broker's text whether this message is the cause.
        Fault::Closed(code, text) => classify_group_close(code, text, event_info(message)),
        _ => classify(fault, stage, Some(event_info(message))),
    };

    // The only reason to classify a message as rejected is that it exceeds the broker's size limit.
    let detail = if classification.kind == ErrorKind::Rejected {
        &format!("the payload has {} bytes, more than the broker accepts", message.body.len())
    } else {
        "the channel failed before the confirm arrived"
    };
    build_error(message, classification, detail)
}

/// Classifies `fault` for one message, and builds its error.
fn error_for_fault(message: &Message, fault: Fault<'_>, stage: Stage, detail: &str) -> PublishError {
    build_error(message, classify(fault, stage, Some(event_info(message))), detail)
}

/// Builds an error, and limits it to the message's routing key if the classification says so.
fn build_error(message: &Message, classification: Classification, detail: &str) -> PublishError {
    let error = PublishError::new(classification.kind, detail);
    if classification.only_topic { error.with_topic(message.routing_key.as_str()) } else { error }
}

fn event_info(message: &Message) -> EventInfo<'_> {
    EventInfo { routing_key: message.routing_key.as_str(), body_bytes: message.body.len() }
}

#[cfg(test)]
mod tests;
