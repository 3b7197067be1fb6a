//! A placeholder in the path of the endpoint's URL, such as `{aggregate_id}`, and the percent-encoding of its value.
//!
//! The topic templates of the brokers have the same placeholders, so a `TopicTemplate` that consists of one does the
//! parsing and rendering. It percent-encodes the ASCII characters. This module then encodes all others.

use outbox_core::wire::percent_encode;
use outbox_core::{Envelope, TopicSyntax, TopicTemplate};

/// The printable ASCII characters that RFC 3986 does not allow unescaped in every part of a URL, apart from `/`.
const ESCAPED_CHARS: &[char] = &[
    '!', '"', '#', '$', '&', '\'', '(', ')', '*', '+', ',', ':', ';', '<', '=', '>', '?', '@', '[', '\\', ']', '^',
    '`', '{', '|', '}',
];

#[derive(Clone)]
pub(super) struct Placeholder(TopicTemplate);

impl Placeholder {
    /// Parses a placeholder, including its braces. `max_bytes` limits the length of its value.
    pub(super) fn parse(text: &str, max_bytes: usize) -> Result<Self, String> {
        // A template always encodes whitespace, control characters and `%`. Of the other characters, it encodes only
        // its separator and its wildcards, so pass the characters to escape as wildcards.
        let syntax = TopicSyntax::new(max_bytes).with_separator('/').with_wildcards(ESCAPED_CHARS);
        TopicTemplate::parse(text, syntax).map(Self).map_err(|error| error.to_string())
    }

    /// Returns the placeholder as it is written.
    pub(super) fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns the placeholder's value for an event, in the form that a URL needs.
    pub(super) fn render_percent_encoded(&self, event: &Envelope) -> Result<String, String> {
        let value = self.0.render(event).map_err(|error| error.to_string())?;
        Ok(encode_non_ascii(&value))
    }
}

/// Percent-encodes the non-ASCII characters of a rendered value.
fn encode_non_ascii(value: &str) -> String {
    // Each `%` already starts an escape. `percent_encode` would escape it again, so give it only the text in between.
    let pieces: Vec<_> = value.split('%').map(|piece| percent_encode(piece, |c| c.is_ascii())).collect();
    pieces.join("%")
}
