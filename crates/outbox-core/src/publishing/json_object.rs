//! Writes an event as one JSON object: a line of `stdout:`, or an element of a webhook's batch.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::events::payload::is_json_type;
use crate::{Envelope, ErrorKind, EventId, Headers, Payload, PublishError, rfc3339_micros};

/// The fields that precede the payload.
#[derive(Serialize)]
struct Head<'a> {
    event_id: EventId,
    event_type: &'a str,
    aggregate_type: &'a str,
    aggregate_id: &'a str,
    created_at: String,
    content_type: &'a str,
    headers: &'a Headers,
}

/// Appends an event as a JSON object without line breaks.
///
/// # Errors
/// Returns `Rejected` if a JSON payload is not a single value. `out` then ends with a part of the object.
pub fn write_json_object(event: &Envelope, out: &mut Vec<u8>) -> Result<(), PublishError> {
    write_object(event, &event.payload, out)
}

/// Like [`write_json_object`], but JSON is in `payload` even if it is stored as bytes.
///
/// # Errors
/// As for [`write_json_object`].
pub fn write_batch_element(event: &Envelope, out: &mut Vec<u8>) -> Result<(), PublishError> {
    match json_in_bytes(&event.payload) {
        Some(json) => write_object(event, &Payload::Json(json), out),
        None => write_json_object(event, out),
    }
}

fn write_object(event: &Envelope, payload: &Payload, out: &mut Vec<u8>) -> Result<(), PublishError> {
    let head = Head {
        event_id: event.event_id,
        event_type: &event.event_type,
        aggregate_type: &event.aggregate_type,
        aggregate_id: &event.aggregate_id,
        created_at: rfc3339_micros(event.created_at),
        content_type: event.payload.content_type(),
        headers: &event.headers,
    };
    serde_json::to_writer(&mut *out, &head)
        .map_err(|error| rejected("the event can't be written as JSON").with_source(error))?;

    out.pop(); // remove the closing brace to append the payload
    write_payload(payload, out)?;
    out.push(b'}');
    Ok(())
}

fn write_payload(payload: &Payload, out: &mut Vec<u8>) -> Result<(), PublishError> {
    match payload {
        Payload::Json(json) | Payload::TypedJson { data: json, .. } => {
            let value: &RawValue =
                serde_json::from_slice(json).map_err(|_| rejected("the payload is not a single JSON value"))?;

            out.extend_from_slice(b",\"payload\":");
            // In valid JSON, line breaks occur only between tokens, so spaces can replace them.
            out.extend(value.get().bytes().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { byte }));
        }
        Payload::Bytes { data, .. } => {
            out.extend_from_slice(b",\"payload_base64\":\"");
            out.extend_from_slice(STANDARD.encode(data).as_bytes());
            out.push(b'"');
        }
    }
    Ok(())
}

/// Returns the text of a payload that is stored as bytes, if its content type says JSON and it is one valid value.
fn json_in_bytes(payload: &Payload) -> Option<Bytes> {
    let Payload::Bytes { data, .. } = payload else { return None };
    if !is_json_type(payload.content_type()) {
        return None;
    }

    // Some .NET serializers start with a byte order mark.
    let text = data.strip_prefix("\u{feff}".as_bytes()).unwrap_or(data);
    let value: &RawValue = serde_json::from_slice(text).ok()?;
    Some(data.slice_ref(value.get().as_bytes()))
}

fn rejected(detail: &str) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}
