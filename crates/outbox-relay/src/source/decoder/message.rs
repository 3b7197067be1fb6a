//! Reads the headers and the origin of a raw message.

use std::borrow::Cow;

use outbox_core::Undecodable;
use outbox_core::wire::{NULL_BODY_HEADER, text_or_hex};

/// A message's headers, body and origin. A subscriber hands over a message in this form if it has not decoded it.
pub(super) type RawMessage = Undecodable;

/// Looks up a header. If none has exactly this name, upper and lower case are ignored.
pub(super) fn header<'a>(message: &'a RawMessage, name: &str) -> Option<&'a str> {
    if let Some(value) = message.headers.get(name) {
        return Some(value);
    }

    let (_, value) = message.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name))?;
    Some(value)
}

/// Returns the key by which the broker has ordered a message, unless it is empty. A binary key is in hexadecimal.
pub(super) fn key(message: &RawMessage) -> Option<Cow<'_, str>> {
    message.origin.key.as_deref().filter(|key| !key.is_empty()).map(text_or_hex)
}

/// Returns the exchange of a RabbitMQ message if its routing key, which is usually the topic, is empty.
pub(super) fn exchange_as_topic(message: &RawMessage) -> Option<&str> {
    let routing_key = message.origin.topic.as_deref()?;
    if routing_key.is_empty() { header(message, "amqp-exchange") } else { None }
}

/// Like [`exchange_as_topic`], if an event ID that is derived from the position needs the exchange to be unique. On
/// RabbitMQ, the position is the message ID. Without one it is random, and so already unique.
pub(super) fn exchange_for_position_id(message: &RawMessage) -> Option<&str> {
    let exchange = exchange_as_topic(message)?;
    if header(message, "message-id").is_some() { Some(exchange) } else { None }
}

pub(super) fn is_tombstone(message: &RawMessage) -> bool {
    message.body.is_empty() && header(message, NULL_BODY_HEADER) == Some("true")
}

/// Whether this is the Redis subscriber's record of an entry that no longer exists.
pub(super) fn is_lost_entry(message: &RawMessage) -> bool {
    message.body.is_empty() && message.headers.len() == 1 && message.headers.contains_key("entry-id")
}

/// Whether the RabbitMQ subscriber has had to replace the message's headers and properties with an excerpt.
pub(super) fn has_lost_properties(message: &RawMessage) -> bool {
    message.headers.contains_key("outbox-invalid-properties")
}
