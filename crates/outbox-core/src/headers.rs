//! Reads headers from the JSON that producers write.

use std::fmt;

use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The maximum number of headers. It bounds memory, because a parsed header is many times larger than its JSON.
const MAX_HEADERS: usize = 65_536;

/// JSON that cannot be read as headers. The message never quotes the JSON.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "headers must be a JSON object of valid Unicode with at most {MAX_HEADERS} members: line {line}, column {column}"
)]
pub struct InvalidHeaders {
    line: usize,
    column: usize,
}

/// Returns the members of a JSON object as headers, in their written order.
///
/// Strings are unescaped, `null` members are omitted, and all other values keep their exact JSON text. `null` and `[]`,
/// which PHP and Lua write for an empty map, mean no headers.
///
/// # Errors
/// Fails on any other top-level value, on invalid Unicode, and on more than 65,536 headers.
pub fn parse_headers(json: &[u8]) -> Result<Vec<(String, String)>, InvalidHeaders> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let parsed = parser.deserialize_any(Members).and_then(|headers| parser.end().map(|()| headers));
    parsed.map_err(|error| InvalidHeaders { line: error.line(), column: error.column() })
}

struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, String)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    /// Accepts `[]` as no headers. A non-empty array is rejected by the parser, because its elements are left unread.
    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, _: A) -> Result<Self::Value, A::Error> {
        Ok(Vec::new())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut headers = Vec::new();
        while let Some((name, value)) = members.next_entry::<String, &RawValue>()? {
            match value.get() {
                "null" => {}
                _ if headers.len() == MAX_HEADERS => return Err(A::Error::custom("too many headers")),
                text if text.starts_with('"') => {
                    headers.push((name, serde_json::from_str(text).map_err(A::Error::custom)?))
                }
                text => headers.push((name, text.to_owned())),
            }
        }
        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use super::parse_headers;

    #[test]
    fn non_string_header_values_keep_their_exact_json_text() {
        let json =
            br#"{"a": 1.10, "b": true, "c": null, "d": {"id": [1]}, "e": "\u00fc", "f": 123456789012345678901234e999}"#;
        let found: Vec<_> =
            parse_headers(json).unwrap().iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(found, ["a=1.10", "b=true", r#"d={"id": [1]}"#, "e=ü", "f=123456789012345678901234e999"]);
        for empty in ["[ ]", "null", "{}"] {
            assert_eq!(parse_headers(empty.as_bytes()).unwrap(), []);
        }
    }

    #[test]
    fn invalid_headers_are_rejected_without_quoting_input() {
        let many = format!(r#"{{{}"a":1}}"#, r#""a":1,"#.repeat(super::MAX_HEADERS));
        for json in [r#"["s3cret"]"#, r#""s3cret""#, "7", r#"{"a":"\ud800"}"#, &many] {
            assert!(!parse_headers(json.as_bytes()).unwrap_err().to_string().contains("s3cret"));
        }
    }
}
