//! Encodes an event as an AMQP message. Performs no I/O and does not read the clock.

pub(crate) mod properties;

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, LongString, ShortString};
use outbox_core::wire::Format;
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
/// Headers that events must not set. RabbitMQ also routes the message to each key they list, which would leak data to
/// other topics, and closes the channel if the value is a string instead of an array. The names are case-sensitive.
/// <https://www.rabbitmq.com/docs/sender-selected>
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];
/// The fixed bytes of a header frame: frame header 7, class 2, weight 2, body size 8, property flags 2, frame end 1.
const HEADER_FRAME_OVERHEAD_BYTES: usize = 22;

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

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the routing key cannot be rendered, a name exceeds the short string limit, a header would
/// change the routing, or the body exceeds `max_message_bytes`. Size errors state the size and the limit.
pub(crate) fn encode(
    event: &Envelope,
    topic: &TopicTemplate,
    format: &Format,
    attribute_prefix: &str,
    max_message_bytes: usize,
) -> Result<Message, PublishError> {
    // Check the size before rendering, which may copy the payload. No format produces a body smaller than the payload.
    let payload_bytes = event.payload.data().len();
    let too_large = |label: &str, bytes: usize| {
        (bytes > max_message_bytes)
            .then(|| rejected(format!("the {label} has {bytes} bytes, max_message_bytes allows {max_message_bytes}")))
    };
    if let Some(error) = too_large("payload", payload_bytes) {
        return Err(error);
    }
    let rendered = format.render(event, attribute_prefix);
    let body = rendered.body;
    let with_attributes = || format!("payload of {payload_bytes} bytes with its attributes");
    if let Some(error) = too_large(&with_attributes(), body.len()) {
        return Err(error);
    }
    let routing_key = topic.render(event).map_err(|error| rejected(error.to_string()).with_source(error))?;
    let routing_key = short("routing key", &routing_key)?;
    let content_type = rendered.content_type.as_ref();

    let mut table = FieldTable::default();
    let mut table_bytes = 4;
    let mut insert = |name: &str, value: &str| -> Result<(), PublishError> {
        table_bytes += name.len() + value.len() + 6;
        table.insert(short("header name", name)?, AMQPValue::LongString(LongString::from(value)));
        Ok(())
    };
    for (name, value) in rendered.own {
        if ROUTING_HEADERS.contains(&name) {
            return Err(rejected(format!(
                "header `{name}` is not allowed: RabbitMQ uses it for additional routing keys"
            )));
        }
        insert(name, value)?;
    }
    for (name, value) in &rendered.system {
        insert(name, value)?;
    }
    if matches!(format, Format::Plain) {
        insert("content-type", content_type)?;
    }

    let event_id = event.event_id.to_string();
    let message_id = short("event id", &event_id)?;
    let mut properties = BasicProperties::default()
        .with_content_type(short("content type", content_type)?)
        .with_headers(table)
        .with_delivery_mode(PERSISTENT)
        .with_message_id(message_id.clone())
        .with_type(short("event type", &event.event_type)?);
    // The delivery mode takes 1 byte and the timestamp 8. The timestamp is unsigned seconds since 1970, so it is
    // omitted for earlier times.
    let mut fixed_bytes = 1;
    if let Ok(since) = event.created_at.duration_since(UNIX_EPOCH) {
        properties = properties.with_timestamp(since.as_secs());
        fixed_bytes += 8;
    }
    let short_bytes = content_type.len() + event_id.len() + event.event_type.len() + 3;
    let header_frame_bytes = HEADER_FRAME_OVERHEAD_BYTES + table_bytes + short_bytes + fixed_bytes;
    Ok(Message { routing_key, message_id, properties, body, header_frame_bytes })
}

pub(crate) fn short(label: &str, text: &str) -> Result<ShortString, PublishError> {
    ShortString::try_new(text).map_err(|_| {
        let shown: String = text.chars().take(40).collect();
        rejected(format!("the {label} `{shown}...` has {} bytes, AMQP allows {MAX_SHORT_STRING_BYTES}", text.len()))
    })
}

pub(crate) fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

#[cfg(test)]
mod tests;
