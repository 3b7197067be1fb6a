//! Encodes an event as a Kafka record. Performs no I/O and does not read the clock.

mod packed;

use outbox_core::wire::{Message, NULL_BODY_HEADER};
use outbox_core::{Envelope, PublishError, TopicTemplate};

pub(crate) use self::packed::PackedRecord;
use crate::config::KafkaConfig;
use crate::error::rejected;
use crate::topic;

/// The header prefix for CloudEvents attributes, from section 3.2.3.1 of the CloudEvents Kafka binding.
pub(crate) const ATTRIBUTE_PREFIX: &str = "ce_";
/// The client library's limit on headers per record, which lets consumers bound the data that they parse.
const MAX_HEADERS: usize = 10_000;

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the topic cannot be rendered, there are too many headers or the message exceeds
/// `max_message_bytes`. The error states the actual and allowed sizes.
pub(crate) fn encode(
    event: &Envelope,
    template: &TopicTemplate,
    config: &KafkaConfig,
) -> Result<PackedRecord, PublishError> {
    let topic = topic::render(template, event, &config.format)?;
    let mut message = config.format.render(event, ATTRIBUTE_PREFIX);

    // A record gets a null value, which makes it a tombstone, in two cases. The first is an event that was itself
    // received with a null body. That needs an empty rendered body, which a structured CloudEvent never has, because
    // its body holds its attributes. The second is an event that the configured header marks.
    let has_null_body = message.body.is_empty() && event.header(NULL_BODY_HEADER) == Some("true");
    let is_tombstone = configured_header(event, &config.tombstone_header) == Some("true");

    convert_body(&mut message, event, config);
    check_payload_size(&message.body, config)?;

    if let Some(source_id) = configured_header(event, &config.id_header) {
        replace_id(&mut message, source_id);
    }

    let key = config.key_converter.key(&event.aggregate_id);
    let body = std::mem::take(&mut message.body);
    let value = if has_null_body || is_tombstone { None } else { Some(body) };
    let record = PackedRecord::new(&topic, &key, record_headers(&message), value);

    check_header_count(&record)?;
    check_record_size(&record, config)?;
    Ok(record)
}

/// Returns the value of the event's header that `setting` names.
fn configured_header<'a>(event: &'a Envelope, setting: &Option<String>) -> Option<&'a str> {
    event.header(setting.as_deref()?)
}

/// Applies `value_converter` to the body.
fn convert_body(message: &mut Message<'_>, event: &Envelope, config: &KafkaConfig) {
    // Skip the conversion of an oversized payload, which avoids copying it. Conversion only adds bytes, so the size
    // check would reject it anyway.
    if message.body.len() > config.max_payload_bytes() {
        return;
    }

    if let Some(value) = config.value_converter.value(&event.payload) {
        message.body = value;
        message.content_type = "application/json".into();
    }
}

/// Replaces the value of the format's `id` header.
fn replace_id<'a>(message: &mut Message<'a>, source_id: &'a str) {
    if let Some((_, id)) = message.system.iter_mut().find(|(name, _)| name == "id") {
        *id = source_id.into();
    }
}

/// Returns the format's headers, the content type and the event's own headers, in that order.
fn record_headers<'a>(message: &'a Message<'_>) -> impl Iterator<Item = (&'a str, &'a str)> + Clone {
    let system = message.system.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
    let content_type = [("content-type", message.content_type.as_ref())];
    system.chain(content_type).chain(message.event_headers())
}

fn check_header_count(record: &PackedRecord) -> Result<(), PublishError> {
    let count = record.header_count();
    if count <= MAX_HEADERS {
        return Ok(());
    }

    Err(rejected(format!("the event has {count} headers, at most {MAX_HEADERS} are allowed")))
}

fn check_payload_size(payload: &[u8], config: &KafkaConfig) -> Result<(), PublishError> {
    let bytes = payload.len();
    let max_payload = config.max_payload_bytes();
    if bytes <= max_payload {
        return Ok(());
    }

    let max = config.max_message_bytes;
    Err(rejected(format!("the payload has {bytes} bytes, max_message_bytes ({max}) leaves {max_payload} for it")))
}

fn check_record_size(record: &PackedRecord, config: &KafkaConfig) -> Result<(), PublishError> {
    let bytes = record.batch_bytes();
    let max = config.max_message_bytes;
    if bytes <= max {
        return Ok(());
    }

    Err(rejected(format!("with key and headers the message has {bytes} bytes, max_message_bytes allows {max}")))
}

#[cfg(test)]
mod tests;
