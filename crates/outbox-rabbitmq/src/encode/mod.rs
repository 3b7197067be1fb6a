//! Encodes an event as an AMQP message. Performs no I/O and does not read the clock.
//!
//! AMQP sends a message's properties and headers in one header frame, which must not exceed the connection's frame
//! size. That limit is known only after connecting, so encoding adds up the frame's size for a check at send time.

pub(crate) mod properties;

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use outbox_core::wire::{self, Format};
use outbox_core::{Envelope, ErrorKind, PublishError, TopicTemplate};

/// The maximum length of an AMQP 0-9-1 short string, such as a routing key.
pub(crate) const MAX_SHORT_STRING_BYTES: usize = 255;
/// The AMQP 0-9-1 `delivery-mode` value for a persistent message.
const PERSISTENT: u8 = 2;
/// The attribute prefix of the CloudEvents AMQP binding 1.0.2. The later draft also allows `cloudEvents_` for JMS
/// clients and asks consumers to accept both, but 1.0.2 consumers recognize only this one.
pub(crate) const ATTRIBUTE_PREFIX: &str = "cloudEvents:";

/// The prefixes that can be configured. The Python SDK's RabbitMQ binding reads only `ce-`.
pub(crate) const ATTRIBUTE_PREFIXES: [&str; 3] = [ATTRIBUTE_PREFIX, "cloudEvents_", "ce-"];
/// Headers that are renamed, because RabbitMQ also routes the message to each key they list, which would leak data
/// to other topics, and closes the channel if the value is a string instead of an array. The names are case-sensitive.
/// <https://www.rabbitmq.com/docs/sender-selected>
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];
/// Headers that a quorum queue sets. They describe one delivery, not the message.
pub(crate) const DELIVERY_COUNTERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];
/// The fixed bytes of a header frame: frame header 7, class 2, weight 2, body size 8, property flags 2, frame end 1.
const HEADER_FRAME_OVERHEAD_BYTES: usize = 22;
/// The size field of a header table.
const TABLE_OVERHEAD_BYTES: usize = 4;
/// The fixed bytes of a table entry: name length 1, value type 1, value length 4.
const ENTRY_OVERHEAD_BYTES: usize = 6;
const DELIVERY_MODE_BYTES: usize = 1;
const TIMESTAMP_BYTES: usize = 8;

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the routing key cannot be rendered, a name exceeds the short string limit, or the body
/// exceeds `max_message_bytes`. Size errors state the size and the limit.
pub(crate) fn encode(
    event: &Envelope,
    topic: &TopicTemplate,
    format: &Format,
    attribute_prefix: &str,
    max_message_bytes: usize,
) -> Result<Message, PublishError> {
    // Check the size before rendering, which may copy the payload. No format produces a body smaller than the payload.
    let payload_bytes = event.payload.data().len();
    if payload_bytes > max_message_bytes {
        return Err(too_large("payload", payload_bytes, max_message_bytes));
    }

    let mut rendered = format.render(event, attribute_prefix);
    rendered.rename_reserved(|name| ROUTING_HEADERS.contains(&name) || DELIVERY_COUNTERS.contains(&name));
    if rendered.body.len() > max_message_bytes {
        let label = format!("payload of {payload_bytes} bytes with its attributes");
        return Err(too_large(&label, rendered.body.len(), max_message_bytes));
    }

    let routing_key = topic.render(event).map_err(|error| rejected(error.to_string()).with_source(error))?;
    let routing_key = short_string("routing key", &routing_key)?;
    let headers = HeaderTable::of(&rendered, format)?;
    let message_id = short_string("event id", &event.event_id.to_string())?;
    let content_type = short_string("content type", &rendered.content_type)?;
    let event_type = short_string("event type", &event.event_type)?;

    let mut header_frame_bytes = HEADER_FRAME_OVERHEAD_BYTES
        + short_string_bytes(content_type.as_str())
        + headers.bytes
        + DELIVERY_MODE_BYTES
        + short_string_bytes(message_id.as_str())
        + short_string_bytes(event_type.as_str());
    let mut properties = BasicProperties::default()
        .with_content_type(content_type)
        .with_headers(headers.fields)
        .with_delivery_mode(PERSISTENT)
        .with_message_id(message_id.clone())
        .with_type(event_type);

    // The timestamp is unsigned seconds since 1970, so it is omitted for earlier times.
    if let Ok(since) = event.created_at.duration_since(UNIX_EPOCH) {
        properties = properties.with_timestamp(since.as_secs());
        header_frame_bytes += TIMESTAMP_BYTES;
    }

    Ok(Message { routing_key, message_id, properties, body: rendered.body, header_frame_bytes })
}

/// A message ready to be sent.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Message {
    pub(crate) routing_key: ShortString,
    pub(crate) message_id: ShortString,
    pub(crate) properties: BasicProperties,
    pub(crate) body: Bytes,
    /// The size of the header frame, which AMQP cannot split across frames.
    pub(crate) header_frame_bytes: usize,
}

/// A message's headers, and their size in the header frame.
struct HeaderTable {
    fields: FieldTable,
    bytes: usize,
}

impl HeaderTable {
    /// Collects the event's own headers, and then the `system` headers that the message format adds.
    fn of(rendered: &wire::Message<'_>, format: &Format) -> Result<Self, PublishError> {
        let mut table = Self { fields: FieldTable::default(), bytes: TABLE_OVERHEAD_BYTES };

        for (name, value) in rendered.event_headers() {
            table.insert(name, value)?;
        }

        for (name, value) in &rendered.system {
            table.insert(name, value)?;
        }
        if matches!(format, Format::Plain) {
            table.insert("content-type", &rendered.content_type)?;
        }

        Ok(table)
    }

    fn insert(&mut self, name: &str, value: &str) -> Result<(), PublishError> {
        self.fields.insert(short_string("header name", name)?, AMQPValue::LongString(LongString::from(value)));
        self.bytes += ENTRY_OVERHEAD_BYTES + name.len() + value.len();
        Ok(())
    }
}

/// Returns the size of a short string in a frame, where a length byte precedes it.
const fn short_string_bytes(text: &str) -> usize {
    1 + text.len()
}

/// Converts text to a short string. `label` names it in the error.
pub(crate) fn short_string(label: &str, text: &str) -> Result<ShortString, PublishError> {
    ShortString::try_new(text).map_err(|_| {
        let shown: String = text.chars().take(40).collect();
        rejected(format!("the {label} `{shown}...` has {} bytes, AMQP allows {MAX_SHORT_STRING_BYTES}", text.len()))
    })
}

fn too_large(label: &str, bytes: usize, max_message_bytes: usize) -> PublishError {
    rejected(format!("the {label} has {bytes} bytes, max_message_bytes allows {max_message_bytes}"))
}

pub(crate) fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

#[cfg(test)]
mod tests;
