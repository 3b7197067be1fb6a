//! Serializes keys and values as Kafka Connect's converters do for Debezium's outbox event router.

use std::borrow::Cow;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use outbox_core::Payload;
use serde::Deserialize;

// The key's schema has `optional: false` and the value schemas have `optional: true`, because Debezium's default outbox
// table has a NOT NULL aggregate ID and a nullable payload.
const KEY_SCHEMA: &str = r#"{"type":"string","optional":false}"#;
const JSON_SCHEMA: &str = r#"{"type":"string","optional":true,"name":"io.debezium.data.Json","version":1}"#;
const TEXT_SCHEMA: &str = r#"{"type":"string","optional":true}"#;
const BYTES_SCHEMA: &str = r#"{"type":"bytes","optional":true}"#;

/// The Kafka Connect converter whose output a record key or value reproduces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Converter {
    /// `StringConverter`: the bytes are sent unchanged. The default.
    #[default]
    String,
    /// `JsonConverter` with `schemas.enable=false`: a JSON string.
    Json,
    /// `JsonConverter` with its default settings: an object with `schema` and `payload`.
    JsonWithSchema,
}

impl Converter {
    pub(crate) fn key(self, aggregate_id: &str) -> Cow<'_, str> {
        self.convert(KEY_SCHEMA, aggregate_id)
    }

    /// Converts a payload into a record value. Returns `None` if the payload is to be sent unchanged.
    pub(crate) fn value(self, payload: &Payload) -> Option<Bytes> {
        if self == Self::String {
            return None;
        }

        let (schema, text) = match (payload, std::str::from_utf8(payload.data())) {
            (Payload::Json(_) | Payload::TypedJson { .. }, Ok(json)) => (JSON_SCHEMA, Cow::Borrowed(json)),
            (Payload::Bytes { content_type: Some(media), .. }, Ok(text)) if media.starts_with("text/") => {
                (TEXT_SCHEMA, Cow::Borrowed(text))
            }
            _ => (BYTES_SCHEMA, Cow::Owned(STANDARD.encode(payload.data()))),
        };
        Some(self.convert(schema, &text).into_owned().into())
    }

    fn convert<'a>(self, schema: &str, text: &'a str) -> Cow<'a, str> {
        match self {
            Self::String => text.into(),
            Self::Json => quote(text).into(),
            Self::JsonWithSchema => format!(r#"{{"schema":{schema},"payload":{}}}"#, quote(text)).into(),
        }
    }
}

/// Writes a JSON string as Jackson does. Unlike `serde_json`, Jackson uses uppercase hex digits and escapes characters
/// above U+FFFF. Either difference would change a key's partition.
fn quote(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for c in text.chars() {
        push_escaped(&mut json, c);
    }
    json.push('"');
    json
}

fn push_escaped(json: &mut String, c: char) {
    match c {
        '"' => json.push_str("\\\""),
        '\\' => json.push_str("\\\\"),
        '\u{8}' => json.push_str("\\b"),
        '\t' => json.push_str("\\t"),
        '\n' => json.push_str("\\n"),
        '\u{c}' => json.push_str("\\f"),
        '\r' => json.push_str("\\r"),
        ' '..='\u{ffff}' => json.push(c),
        _ => {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(json, "\\u{unit:04X}"); // writing to a String cannot fail
            }
        }
    }
}

#[cfg(test)]
mod tests;
