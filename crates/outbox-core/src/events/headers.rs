//! An event's headers, and how they are read from the JSON that producers write.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;

use serde::de::{Deserializer as _, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The maximum number of headers. It bounds memory, because a parsed header is many times larger than its JSON.
const MAX_HEADERS: usize = 65_536;

/// String headers sent with every delivery of an event.
///
/// The map is case-sensitive, but transports are not. Look headers up with
/// [`Envelope::header`](crate::Envelope::header) or [`Received::header`](crate::wire::Received::header).
pub type Headers = BTreeMap<String, String>;

/// Looks up a header case-insensitively, preferring an exact match. Returns its name as stored, and its value.
pub(crate) fn find_header<'h, V>(headers: &'h BTreeMap<String, V>, name: &str) -> Option<(&'h String, &'h V)> {
    if let Some(exact) = headers.get_key_value(name) {
        return Some(exact);
    }

    headers.iter().find(|(stored, _)| stored.eq_ignore_ascii_case(name))
}

/// Adds headers without replacing any. One whose name is taken gets the first free name of `name-1`, `name-2` and so on.
pub fn add_headers<V>(headers: &mut BTreeMap<String, V>, more: impl IntoIterator<Item = (String, V)>) {
    // Remembering each name's last number avoids a search from 1 for every repetition.
    let mut last_numbers = BTreeMap::<String, usize>::new();

    for (name, value) in more {
        let mut free_name = name.clone();
        while headers.contains_key(&free_name) {
            let number = last_numbers.entry(name.clone()).or_default();
            *number += 1;
            free_name = format!("{name}-{number}");
        }
        headers.insert(free_name, value);
    }
}

/// Collects a message's headers. A repeated name keeps its last value, and the earlier values get numbered names.
pub(crate) fn collect_headers<V>(pairs: impl IntoIterator<Item = (String, V)>) -> BTreeMap<String, V> {
    let mut headers = BTreeMap::new();
    let mut earlier = Vec::new();
    for (name, value) in pairs {
        match headers.entry(name) {
            Entry::Vacant(entry) => {
                entry.insert(value);
            }
            Entry::Occupied(mut entry) => earlier.push((entry.key().clone(), entry.insert(value))),
        }
    }

    add_headers(&mut headers, earlier);
    headers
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
    let headers = parser.deserialize_any(HeadersVisitor).map_err(InvalidHeaders::at)?;
    parser.end().map_err(InvalidHeaders::at)?;

    Ok(headers)
}

/// JSON that cannot be read as headers. The message never quotes the JSON.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "headers must be a JSON object of valid Unicode with at most {MAX_HEADERS} members: line {line}, column {column}"
)]
pub struct InvalidHeaders {
    line: usize,
    column: usize,
}

impl InvalidHeaders {
    /// Keeps only the position of the parser's error, because its message may quote the JSON.
    fn at(error: serde_json::Error) -> Self {
        Self { line: error.line(), column: error.column() }
    }
}

struct HeadersVisitor;

impl<'de> Visitor<'de> for HeadersVisitor {
    type Value = Vec<(String, String)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// Accepts `null` as no headers.
    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    /// Accepts `[]` as no headers. A non-empty array is rejected by the parser, because its elements are left unread.
    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<Self::Value, A::Error> {
        Ok(Vec::new())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut headers = Vec::new();
        while let Some((name, value)) = members.next_entry::<String, &RawValue>()? {
            let json = value.get();
            if json == "null" {
                continue;
            }
            if headers.len() == MAX_HEADERS {
                return Err(A::Error::custom("too many headers"));
            }

            let is_string = json.starts_with('"');
            let text = if is_string { serde_json::from_str(json).map_err(A::Error::custom)? } else { json.to_owned() };
            headers.push((name, text));
        }

        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use super::{collect_headers, parse_headers};

    #[test]
    fn repeated_name_keeps_its_last_value_and_numbers_the_others() {
        let pairs = [("tag", "a"), ("tag", "b"), ("tag-2", "other"), ("tag", "b"), ("tag", "c")];
        let headers = collect_headers(pairs.map(|(name, value)| (name.to_owned(), value)));
        let found: Vec<_> = headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(found, ["tag=c", "tag-1=a", "tag-2=other", "tag-3=b", "tag-4=b"]);
    }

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
