//! Reverses the encoding of a message's attributes and body.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_core::Headers;
use outbox_core::wire::{Format, Received, Unreadable, decode_header};

use crate::encode::CLOUDEVENTS_PREFIX;
use crate::encode::attributes::{BASE64, CONTENT_ENCODING, HEADERS};

/// Decodes a message from its string attributes and its body.
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid attribute or other part.
pub fn decode(format: &Format, attributes: BTreeMap<&str, &str>, body: &str) -> Result<Received, Unreadable> {
    let (headers, body) = parts(attributes, body)?;
    format.read(headers, body.into(), CLOUDEVENTS_PREFIX)
}

/// Returns the headers and body that [`decode`] reads. An attribute that the relay cannot have encoded is unchanged,
/// because the message may come from another producer.
///
/// # Errors
/// Returns [`Unreadable`] if the body is declared as base64 but is not.
pub fn unpack(attributes: &BTreeMap<&str, &str>, body: &str) -> Result<(Headers, Vec<u8>), Unreadable> {
    let is_encoded = |&(name, value): &(&str, &str)| {
        if name == HEADERS {
            parse_headers(value).is_ok()
        } else {
            String::from_utf8(decode_header(name, value.as_bytes())).is_ok()
        }
    };
    let (encoded, foreign): (BTreeMap<_, _>, BTreeMap<_, _>) =
        attributes.iter().map(|(name, value)| (*name, *value)).partition(is_encoded);
    let (headers, body) = parts(encoded, body)?;
    let headers = headers.into_iter().filter_map(|(name, value)| Some((name, String::from_utf8(value).ok()?)));
    let foreign = foreign.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
    Ok((foreign.chain(headers).collect(), body))
}

/// Decoded headers, and the decoded body.
type Parts = (Vec<(String, Vec<u8>)>, Vec<u8>);

fn parts(mut attributes: BTreeMap<&str, &str>, body: &str) -> Result<Parts, Unreadable> {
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
    Ok((attributes.chain(rest).collect(), body))
}

/// Parses the `headers` attribute, which the SNS publisher percent-encodes as a whole.
fn parse_headers(value: &str) -> serde_json::Result<BTreeMap<String, String>> {
    if value.starts_with('%') {
        serde_json::from_slice(&decode_header(HEADERS, value.as_bytes()))
    } else {
        serde_json::from_str(value)
    }
}
