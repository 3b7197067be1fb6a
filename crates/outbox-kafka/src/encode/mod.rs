//! Encodes an event as a Kafka record. Performs no I/O and does not read the clock.

use bytes::Bytes;
use krafka::Record;
use outbox_core::wire::{Message, NULL_BODY_HEADER};
use outbox_core::{Envelope, PublishError, TopicTemplate};

use crate::config::KafkaConfig;
use crate::error::rejected;
use crate::topic;

/// The header prefix for CloudEvents attributes, from section 3.2.3.1 of the CloudEvents Kafka binding.
pub(crate) const ATTRIBUTE_PREFIX: &str = "ce_";
/// The client library's limit on headers per record, which lets consumers bound the data that they parse.
const MAX_HEADERS: usize = 10_000;
/// The size of the fixed fields of a version 2 record batch: <https://kafka.apache.org/documentation/#recordbatch>.
const BATCH_OVERHEAD_BYTES: usize = 61;
/// One byte each for the attributes, timestamp delta and offset delta of the only record in a batch.
const RECORD_OVERHEAD_BYTES: usize = 3;

/// Encodes one event. The timestamp is left unset, so the client uses the time of sending. Brokers reject records and
/// delete segments by timestamp, so an event that was delayed by an outage must not look old.
///
/// # Errors
/// Returns `Rejected` if the topic cannot be rendered, there are too many headers or the message exceeds
/// `max_message_bytes`. The error states the actual and allowed sizes.
pub(crate) fn encode(event: &Envelope, template: &TopicTemplate, config: &KafkaConfig) -> Result<Record, PublishError> {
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
    let headers = record_headers(&message)?;

    let mut record = Record::new(topic, message.body).key(config.key_converter.key(&event.aggregate_id));
    record.headers = headers;
    if has_null_body || is_tombstone {
        record.value = None;
    }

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
fn record_headers(message: &Message<'_>) -> Result<krafka::Headers, PublishError> {
    let system = message.system.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
    let content_type = [("content-type", message.content_type.as_ref())];
    let own = message.event_headers();
    let headers = copy_headers(&system.chain(content_type).chain(own));

    if headers.len() > MAX_HEADERS {
        return Err(rejected(format!("the event has {} headers, at most {MAX_HEADERS} are allowed", headers.len())));
    }
    Ok(headers)
}

/// Copies headers into the client's type. All values share one buffer, which saves two allocations per header. The
/// iterator is cloned for each pass: to size the buffer, to fill it, and to split it into the values.
fn copy_headers<'a>(headers: &(impl Iterator<Item = (&'a str, &'a str)> + Clone)) -> krafka::Headers {
    let total_bytes = headers.clone().map(|(_, value)| value.len()).sum();
    let mut buffer = Vec::with_capacity(total_bytes);
    for (_, value) in headers.clone() {
        buffer.extend_from_slice(value.as_bytes());
    }

    let mut remaining = Bytes::from(buffer);
    let mut copies = Vec::with_capacity(headers.size_hint().0);
    for (name, value) in headers.clone() {
        copies.push((name.to_owned(), Some(remaining.split_to(value.len()))));
    }
    copies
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

fn check_record_size(record: &Record, config: &KafkaConfig) -> Result<(), PublishError> {
    let bytes = batch_bytes(record);
    let max = config.max_message_bytes;
    if bytes <= max {
        return Ok(());
    }

    Err(rejected(format!("with key and headers the message has {bytes} bytes, max_message_bytes allows {max}")))
}

/// Returns the uncompressed size of a batch that holds only this record. Brokers compare the batch size with
/// `message.max.bytes`.
pub(crate) fn batch_bytes(record: &Record) -> usize {
    let mut header_bytes = varint_bytes(record.headers.len());
    for (name, value) in &record.headers {
        header_bytes += field_bytes(Some(name.as_bytes())) + field_bytes(value.as_deref());
    }

    let key_bytes = field_bytes(record.key.as_deref());
    let value_bytes = field_bytes(record.value.as_deref());
    let record_bytes = RECORD_OVERHEAD_BYTES + key_bytes + value_bytes + header_bytes;

    BATCH_OVERHEAD_BYTES + varint_bytes(record_bytes) + record_bytes
}

/// Returns the size of a field with its length prefix. A null field is only the length -1, which takes one byte.
fn field_bytes(field: Option<&[u8]>) -> usize {
    match field {
        Some(bytes) => varint_bytes(bytes.len()) + bytes.len(),
        None => 1,
    }
}

/// Returns the size of a length encoded as a zigzag varint, which holds seven bits per byte.
fn varint_bytes(length: usize) -> usize {
    let bits = usize::BITS - (length << 1).leading_zeros();
    usize::try_from(bits.div_ceil(7).max(1)).unwrap_or(1)
}

#[cfg(test)]
mod tests;
