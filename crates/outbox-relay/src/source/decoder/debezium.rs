//! Reads the records of Debezium's outbox event router, as a mapping with other defaults.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use outbox_core::mapping::{Field, MessageMapping, Part};
use outbox_core::unstable::ANY_AGGREGATE;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::json;
use super::message::RawMessage;

/// Fills the fields that `mapping` leaves out. Records without a key share a placeholder as their aggregate.
pub(super) fn add_defaults(mapping: &mut MessageMapping) {
    mapping.event_id.get_or_insert_with(|| Field::header("id"));

    let event_type = Field::header("eventType").with_fallback(Field::header("type").with_fallback(Part::Topic));
    mapping.event_type.get_or_insert(event_type);

    if !mapping.unordered {
        mapping.aggregate_id.get_or_insert_with(|| Field::from(Part::Key).with_fallback(Field::value(ANY_AGGREGATE)));
    }
}

/// Returns the aggregate type in the router's default topic.
pub(super) fn aggregate_type(message: &RawMessage) -> Option<&str> {
    message.origin.topic.as_deref()?.strip_prefix("outbox.event.")
}

/// Removes what Kafka Connect's `JsonConverter` adds to the key and the value.
pub(super) fn without_converter_wrapper(message: &RawMessage) -> RawMessage {
    let mut plain = message.clone();

    let key = message.origin.key.as_deref().unwrap_or_default();
    if let Some(key) = without_schema(key).or_else(|| json::string(key).map(Bytes::from)) {
        plain.origin.key = Some(key);
    }

    if let Some(body) = without_schema(&message.body).or_else(|| unquoted_document(&message.body)) {
        plain.body = body;
        plain.headers.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));
    }

    plain
}

/// Returns the JSON object or array that a JSON string contains. Any other string may be the payload itself.
fn unquoted_document(body: &[u8]) -> Option<Bytes> {
    let text = json::string(body)?;
    let is_document = json::parse(text.as_bytes())?.starts_with(['{', '[']);
    if is_document { Some(text.into()) } else { None }
}

/// Returns the payload of `{"schema": …, "payload": …}`, or `None` for anything else.
fn without_schema(converted: &[u8]) -> Option<Bytes> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Envelope<'a> {
        schema: Schema,
        #[serde(borrow)]
        payload: &'a RawValue,
    }

    #[derive(Deserialize)]
    struct Schema {
        #[serde(rename = "type")]
        kind: String,
    }

    // Serde would also read an array as a struct.
    if !converted.starts_with(b"{") {
        return None;
    }

    let envelope: Envelope<'_> = serde_json::from_slice(converted).ok()?;
    let payload = envelope.payload.get().as_bytes();

    Some(match json::string(payload) {
        Some(text) if envelope.schema.kind == "bytes" => STANDARD.decode(text).ok()?.into(),
        Some(text) => text.into(),
        None => Bytes::copy_from_slice(payload),
    })
}
