//! Decodes a message from the stream's JSON API, which can return one that the client cannot parse. No I/O.
//!
//! The client drops its connection at a header that is not UTF-8, which other clients can send.

use async_nats::header::{HeaderName, HeaderValue};
use async_nats::{HeaderMap, Message};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::pull::Pulled;
use crate::response::ApiError;

/// The header under which a line is kept if it has no valid name.
const UNNAMED: &str = "outbox-invalid-header";

/// The response to `$JS.API.STREAM.MSG.GET`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StoredResponse {
    pub(super) error: Option<ApiError>,
    pub(super) message: Option<Stored>,
}

/// A message as the API returns it, with its header block and body in Base64.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    pub(super) seq: u64,
    subject: String,
    hdrs: String,
    data: String,
}

impl Stored {
    /// Returns `None` if the Base64 is invalid.
    pub(super) fn decode(self) -> Option<Pulled> {
        let block = STANDARD.decode(self.hdrs).ok()?;
        let payload = STANDARD.decode(self.data).ok()?;
        let (headers, has_valid_headers) = parse_headers(&block);

        let message = Message {
            length: self.subject.len() + block.len() + payload.len(),
            subject: self.subject.into(),
            reply: None,
            payload: payload.into(),
            headers: Some(headers),
            status: None,
            description: None,
        };

        // No consumer has delivered this message, so it has no place among deliveries.
        Some(Pulled {
            message,
            stream_seq: self.seq,
            consumer_seq: 0,
            is_first_delivery: false,
            remaining: 0,
            has_valid_headers,
        })
    }
}

/// Returns the headers and whether all were valid. Invalid ones are kept, percent-encoded.
fn parse_headers(block: &[u8]) -> (HeaderMap, bool) {
    let mut lines = block.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let version = lines.next().unwrap_or_default();
    let mut is_valid = block.is_empty() || version.trim_ascii() == b"NATS/1.0";

    let mut headers = HeaderMap::new();
    for line in lines.filter(|line| !line.is_empty()) {
        let (name, raw_value) = match split_header(line) {
            Some(header) => header,
            None => {
                is_valid = false;
                (HeaderName::from_static(UNNAMED), line)
            }
        };

        match str::from_utf8(raw_value) {
            // A bare CR becomes a space, as it does in a delivered message.
            Ok(value) => headers.append(name, value),
            Err(_) => {
                is_valid = false;
                headers.append(name, escaped(raw_value));
            }
        }
    }
    (headers, is_valid)
}

/// Splits a line into its name and raw value. Returns `None` if it has no valid name.
fn split_header(line: &[u8]) -> Option<(HeaderName, &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    let name = str::from_utf8(&line[..colon]).ok()?.parse().ok()?;
    Some((name, line[colon + 1..].trim_ascii()))
}

/// Percent-encodes every byte that is not printable ASCII.
fn escaped(value: &[u8]) -> HeaderValue {
    let mut text = String::new();
    for &byte in value {
        match byte {
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    HeaderValue::from_lossy(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_headers_are_reported_and_kept() {
        for (block, name, value, is_valid) in [
            (&b"NATS/1.0\r\ncity: Z\xc3\xbcrich \r\n\r\n"[..], "city", "Zürich", true),
            (b"NATS/1.0\r\ncity: Z\xfcrich\r\n\r\n", "city", "Z%FCrich", false),
            (b"NATS/1.0\r\nnote: a\rb\r\n\r\n", "note", "a b", true),
            (b"NATS/1.0\r\ncaf\xe9: 1\r\n\r\n", UNNAMED, "caf%E9: 1", false),
            (b"HTTP/1.1\r\na: b\r\n\r\n", "a", "b", false),
        ] {
            let (headers, found) = parse_headers(block);
            assert_eq!((headers.get(name).map(HeaderValue::as_str), found), (Some(value), is_valid), "{headers:?}");
        }
    }

    #[test]
    fn random_headers_are_valid_only_if_they_are_text() {
        const BYTES: &[u8] = b"a: \r\n\t%\0\xc3\xa9";
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..outbox_fixtures::tier::workload(2_000, 7_000, 20_000) {
            let mut block = b"NATS/1.0\r\n".to_vec();
            block.extend((0..rng.usize(..12)).map(|_| BYTES[rng.usize(..BYTES.len())]));
            assert!(!parse_headers(&block).1 || str::from_utf8(&block).is_ok(), "{block:?}");
        }
    }
}
