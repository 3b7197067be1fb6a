//! Finds the payload of another producer's message and its content type, as the configured mapping says.

use bytes::Bytes;
use outbox_core::Payload;
use outbox_core::mapping::{Field, MessageMapping, Part};
use outbox_core::wire::Received;

use super::json;
use super::lookup::{self, MissingField};
use super::message::{RawMessage, header, is_tombstone};
use super::reason::Reason;

const JSON: &str = "application/json";

/// Reads the payload. `cloudevent` is the event as it was read without the mapping, if the message is a CloudEvent.
///
/// The content type is the one that the mapping finds, or else the data's own, or else a guess from the data.
pub(super) fn read(
    mapping: &MessageMapping,
    message: &RawMessage,
    cloudevent: Option<&Received>,
) -> Result<Payload, Reason> {
    let mapped_content_type = lookup::optional_text(mapping.content_type.as_ref(), message);

    let Content { data, own_content_type } = match (&mapping.payload, cloudevent) {
        // A tombstone has a null body, so `mapping.payload` is not applied to it.
        (Some(field), _) if !is_tombstone(message) => {
            // A mapped content type describes the text inside a JSON string. Without one, the string stays JSON.
            let quotes = if mapped_content_type.is_some() { Quotes::Remove } else { Quotes::Keep };
            read_field(field, message, quotes)?
        }
        (_, Some(event)) => Content { data: event.payload.clone(), own_content_type: Some(&event.content_type) },
        (_, None) => Content { data: message.body.clone(), own_content_type: header(message, "content-type") },
    };

    let content_type = match mapped_content_type.as_deref().or(own_content_type) {
        Some(content_type) if !content_type.is_empty() => content_type,
        _ => guess_content_type(&data),
    };
    Ok(Payload::bytes(data, content_type))
}

/// Returns the name of the header whose whole value is the payload, if the mapping selects one.
pub(super) fn whole_header<'a>(mapping: &'a MessageMapping, message: &'a RawMessage) -> Option<&'a str> {
    let found = lookup::find(mapping.payload.as_ref()?, message)?;
    match found.part() {
        // A JSON value is only a member of the header.
        Part::Header(name) if !found.is_json() => Some(name),
        _ => None,
    }
}

/// Reads `mapping.payload`. Its value may be empty, but must exist.
fn read_field<'a>(field: &'a Field, message: &'a RawMessage, quotes: Quotes) -> Result<Content<'a>, Reason> {
    let Some(found) = lookup::find_even_if_empty(field, message) else {
        return Err(MissingField::new("payload", field, message).into());
    };

    let unquoted = match quotes {
        Quotes::Remove => found.unquoted(),
        Quotes::Keep => None,
    };
    let data = match unquoted {
        Some(text) => Bytes::from(text),
        None => Bytes::copy_from_slice(found.bytes),
    };
    json::check_limits(&data)?;

    let own_content_type = if found.is_json() { Some(JSON) } else { header(message, "content-type") };
    Ok(Content { data, own_content_type })
}

fn guess_content_type(data: &[u8]) -> &'static str {
    if json::parse(data).is_some() { JSON } else { "application/octet-stream" }
}

/// A payload's data, and the content type that it has unless the mapping sets one.
struct Content<'a> {
    data: Bytes,
    own_content_type: Option<&'a str>,
}

/// What happens to a payload that is a JSON string.
#[derive(Clone, Copy)]
enum Quotes {
    Keep,
    Remove,
}
