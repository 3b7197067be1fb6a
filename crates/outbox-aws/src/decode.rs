//! Reverses the encoding of a message's attributes and body.
//!
//! The publisher percent-encodes attribute values, and packs the headers that cannot be attributes into a JSON object
//! in the attribute `headers`. It sends a binary body as base64, and marks that with `content-encoding: base64`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_core::Headers;
use outbox_core::wire::{Format, Received, Unreadable, decode_header};

use crate::encode::CLOUDEVENTS_PREFIX;
use crate::encode::attributes::{BASE64, CONTENT_ENCODING, PACKED_ATTRIBUTE};

/// Decodes a message from its string attributes and its body.
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid attribute or other part.
pub fn decode(format: &Format, attributes: BTreeMap<&str, &str>, body: &str) -> Result<Received, Unreadable> {
    let decoded = decode_parts(attributes, body)?;

    // A header that is both packed and an attribute of its own is not a repeated one.
    let headers = BTreeMap::from_iter(decoded.headers);
    format.read(headers, decoded.body.into(), CLOUDEVENTS_PREFIX)
}

/// Returns the headers and body that [`decode`] reads. An attribute that the relay cannot have encoded is unchanged,
/// because the message may come from another producer.
///
/// # Errors
/// Returns [`Unreadable`] if the body is declared as base64 but is not.
pub fn unpack(attributes: &BTreeMap<&str, &str>, body: &str) -> Result<(Headers, Vec<u8>), Unreadable> {
    let mut headers = Headers::new();
    let mut encoded = BTreeMap::new();
    for (&name, &value) in attributes {
        if is_validly_encoded(name, value) {
            encoded.insert(name, value);
        } else {
            headers.insert(name.to_owned(), value.to_owned());
        }
    }

    let decoded = decode_parts(encoded, body)?;
    for (name, value) in decoded.headers {
        if let Ok(text) = String::from_utf8(value) {
            headers.insert(name, text);
        }
    }

    Ok((headers, decoded.body))
}

/// Whether the relay's encoding can have produced this attribute.
fn is_validly_encoded(name: &str, value: &str) -> bool {
    if name == PACKED_ATTRIBUTE {
        parse_headers(value).is_ok()
    } else {
        String::from_utf8(decode_header(name, value.as_bytes())).is_ok()
    }
}

/// The headers and body of a message, as they were before encoding.
struct Parts {
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
}

fn decode_parts(mut attributes: BTreeMap<&str, &str>, body: &str) -> Result<Parts, Unreadable> {
    let body = if attributes.get(CONTENT_ENCODING) == Some(&BASE64) {
        attributes.remove(CONTENT_ENCODING);
        STANDARD.decode(body).map_err(|error| Unreadable::new("the body", "is not valid base64").with_source(error))?
    } else {
        body.as_bytes().to_vec()
    };

    let packed = match attributes.remove(PACKED_ATTRIBUTE) {
        Some(json) => parse_headers(json).map_err(|error| {
            Unreadable::new("the attribute `headers`", "is not a JSON object of strings").with_source(error)
        })?,
        None => BTreeMap::new(),
    };

    // Attribute values are percent-encoded, whereas values in the `headers` JSON object are stored verbatim.
    let mut headers = Vec::with_capacity(attributes.len() + packed.len());
    for (name, value) in attributes {
        headers.push((name.to_owned(), decode_header(name, value.as_bytes())));
    }
    for (name, value) in packed {
        headers.push((name, value.into_bytes()));
    }

    Ok(Parts { headers, body })
}

/// Parses the `headers` attribute, which the SNS publisher percent-encodes as a whole.
fn parse_headers(value: &str) -> serde_json::Result<BTreeMap<String, String>> {
    if value.starts_with('%') {
        serde_json::from_slice(&decode_header(PACKED_ATTRIBUTE, value.as_bytes()))
    } else {
        serde_json::from_str(value)
    }
}
