//! Reverses the encoding of a message's attributes and body.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_core::wire::{Format, Received, Unreadable, decode_header};

use crate::encode::CLOUDEVENTS_PREFIX;
use crate::encode::attributes::{BASE64, CONTENT_ENCODING, HEADERS};

/// Decodes a message from its string attributes and its body.
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid attribute or other part.
pub fn decode(format: &Format, mut attributes: BTreeMap<&str, &str>, body: &str) -> Result<Received, Unreadable> {
    let mut body = body.as_bytes().to_vec();
    if attributes.get(CONTENT_ENCODING) == Some(&BASE64) {
        attributes.remove(CONTENT_ENCODING);
        let decoded = STANDARD.decode(body);
        body = decoded.map_err(|error| Unreadable::new("the body", "is not valid base64").with_source(error))?;
    }
    // Values in the `headers` JSON object are stored verbatim, whereas attribute values are percent-encoded.
    let rest = attributes.remove(HEADERS).map(parse_headers).transpose();
    let rest = rest.map_err(|error| {
        Unreadable::new("the attribute `headers`", "is not a JSON object of strings").with_source(error)
    })?;
    let attributes =
        attributes.into_iter().map(|(name, value)| (name.to_owned(), decode_header(name, value.as_bytes())));
    let rest = rest.into_iter().flatten().map(|(name, value)| (name, value.into_bytes()));
    format.read(attributes.chain(rest), body.into(), CLOUDEVENTS_PREFIX)
}

/// Parses the `headers` attribute, which the SNS publisher percent-encodes as a whole.
fn parse_headers(value: &str) -> serde_json::Result<BTreeMap<String, String>> {
    if value.starts_with('%') {
        serde_json::from_slice(&decode_header(HEADERS, value.as_bytes()))
    } else {
        serde_json::from_str(value)
    }
}
