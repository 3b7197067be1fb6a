//! Encodes an event as a NATS message. Performs no I/O and does not read the clock.

use std::borrow::Cow;

use async_nats::Subject;
use async_nats::header::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use outbox_core::wire::{
    self, Format, PLAIN_HEADERS, RENAMED_PREFIX, encode_ascii_header, is_plain_in_http, percent_decode, percent_encode,
};
use outbox_core::{Envelope, PublishError, SendKey, TopicTemplate};

use crate::config::NatsConfig;
use crate::error::rejected;

/// The header prefix for attributes in the CloudEvents NATS binding:
/// <https://github.com/cloudevents/spec/blob/main/cloudevents/bindings/nats-protocol-binding.md>.
pub(crate) const ATTRIBUTE_PREFIX: &str = "ce-";
/// The content type header of the CloudEvents binding. It is sent in addition to `content-type`, which other consumers
/// read.
const DATA_CONTENT_TYPE: &str = "ce-datacontenttype";
/// The header that a stream uses for deduplication. It holds the send key.
const MESSAGE_ID: &str = "Nats-Msg-Id";
/// The header that names the only stream allowed to store the message.
const EXPECTED_STREAM: &str = "Nats-Expected-Stream";
/// The headers that most messages have besides `PLAIN_HEADERS`.
const COMMON_HEADERS: &[&str] = &["content-type", MESSAGE_ID, EXPECTED_STREAM];
/// A header whose name contains this text, in any case, is reserved for the server. Checking only the prefix is not
/// enough, because older servers matched header names by suffix.
const CONTROL_HEADER_MARKER: &str = "nats-";
/// JetStream stores the length of a message's headers in 16 bits, and rejects longer headers with error 10097.
pub(crate) const MAX_HEADER_BYTES: usize = 65_535;
/// The size of the `NATS/1.0` version line and the empty line after the headers, each with its CRLF.
const HEADER_OVERHEAD_BYTES: usize = 12;
/// The size of the colon, space and CRLF in each header line.
const PER_HEADER_BYTES: usize = 4;
/// The number of characters of a header name or subject that an error message quotes.
const MAX_EXCERPT_CHARS: usize = 40;

/// Encodes events with the settings of one publisher.
#[derive(Debug, Clone)]
pub(crate) struct Encoder {
    topic: TopicTemplate,
    format: Format,
    expected_stream: Option<String>,
    max_message_bytes: usize,
}

impl Encoder {
    pub(crate) fn new(topic: TopicTemplate, config: &NatsConfig) -> Self {
        Self {
            topic,
            format: config.format.clone(),
            expected_stream: config.expected_stream.clone(),
            max_message_bytes: config.max_message_bytes,
        }
    }

    pub(crate) fn topic(&self) -> &TopicTemplate {
        &self.topic
    }

    /// Encodes one event.
    ///
    /// # Errors
    /// Returns `Rejected` if the subject cannot be rendered or is reserved, a header name is empty, the body
    /// exceeds `max_message_bytes` or the headers exceed 64 KiB. The error states the actual and allowed sizes.
    pub(crate) fn encode(&self, event: &Envelope) -> Result<Message, PublishError> {
        let subject = self.subject(event)?;

        let mut rendered = self.format.render(event, ATTRIBUTE_PREFIX);
        rendered.rename_reserved(|name| has_control_marker(name) || decode_name(name) != name);
        let body_bytes = rendered.body.len();
        if body_bytes > self.max_message_bytes {
            let allowed = self.max_message_bytes;
            return Err(rejected(format!("the body has {body_bytes} bytes, max_message_bytes allows {allowed}")));
        }

        let headers = self.headers(event.send_key(&subject), &rendered)?;
        if headers.encoded_len > MAX_HEADER_BYTES {
            return Err(rejected(format!(
                "the headers take {} bytes (body: {body_bytes}), JetStream allows {MAX_HEADER_BYTES}",
                headers.encoded_len
            )));
        }

        Ok(Message {
            subject: subject.into(),
            headers: headers.map,
            header_bytes: headers.encoded_len,
            body: rendered.body,
        })
    }

    fn subject(&self, event: &Envelope) -> Result<String, PublishError> {
        let subject = self.topic.render(event).map_err(|error| rejected(error.to_string()).with_source(error))?;

        // The operator may choose a reserved subject in the template, but event data must not lead to one.
        if is_reserved(&subject) && !is_reserved(self.topic.as_str()) {
            let excerpt = excerpt(&subject);
            return Err(rejected(format!("event data gives the subject {excerpt} a prefix reserved for the server")));
        }
        Ok(subject)
    }

    /// Encodes the event's custom headers, those of the format, and those that control JetStream.
    fn headers(&self, send_key: SendKey, rendered: &wire::Message<'_>) -> Result<Headers, PublishError> {
        let wire::Message { own: custom_headers, system: format_headers, .. } = rendered;

        let mut headers = Headers::default();
        for (name, value) in custom_headers {
            headers.add(&encode_name(name), value)?;
        }
        for (name, value) in &rendered.renamed {
            headers.add(&without_control_marker(name), value)?;
        }

        let is_cloudevents = matches!(self.format, Format::CloudEvents(_));
        for (name, value) in format_headers {
            if is_cloudevents {
                headers.add_attribute(name, value)?;
            } else {
                headers.add(name, value)?;
            }
        }

        headers.add("content-type", &rendered.content_type)?;
        // CloudEvents has its attributes in headers in binary mode, and in the body in structured mode.
        let is_binary_mode = is_cloudevents && !format_headers.is_empty();
        if is_binary_mode {
            headers.add_attribute(DATA_CONTENT_TYPE, &rendered.content_type)?;
        }

        headers.add(MESSAGE_ID, &send_key.to_string())?;
        if let Some(stream) = &self.expected_stream {
            headers.add(EXPECTED_STREAM, stream)?;
        }
        Ok(headers)
    }
}

/// A message ready to be sent.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Message {
    pub(crate) subject: Subject,
    pub(crate) headers: HeaderMap,
    /// The encoded size of the headers.
    pub(crate) header_bytes: usize,
    pub(crate) body: Bytes,
}

impl Message {
    /// The size that the server compares with `max_payload`.
    pub(crate) fn encoded_len(&self) -> usize {
        self.header_bytes + self.body.len()
    }
}

/// Whether the subject is reserved for server APIs or reply inboxes.
fn is_reserved(subject: &str) -> bool {
    subject.starts_with('$') || subject.starts_with("_INBOX")
}

/// The headers of a message, with their encoded size.
#[derive(Debug)]
struct Headers {
    map: HeaderMap,
    encoded_len: usize,
}

impl Default for Headers {
    fn default() -> Self {
        Self { map: HeaderMap::new(), encoded_len: HEADER_OVERHEAD_BYTES }
    }
}

impl Headers {
    fn add(&mut self, name: &str, value: &str) -> Result<(), PublishError> {
        self.add_encoded(name, &encode_ascii_header(name, value))
    }

    /// Adds a CloudEvents attribute, percent-encoded as in the HTTP binding. Other headers keep spaces and quotes.
    fn add_attribute(&mut self, name: &str, value: &str) -> Result<(), PublishError> {
        self.add_encoded(name, &percent_encode(value, is_plain_in_http))
    }

    /// Adds a header whose value is already encoded. Uses `parse`, because the client's other conversions panic on
    /// invalid input.
    fn add_encoded(&mut self, name: &str, value: &str) -> Result<(), PublishError> {
        let key = header_name(name)?;
        let parsed: HeaderValue = value.parse().map_err(|_| invalid_header(name, "its value"))?;

        self.map.insert(key, parsed);
        self.encoded_len += name.len() + value.len() + PER_HEADER_BYTES;
        Ok(())
    }
}

/// Whether a custom header is sent without percent-encoding. It is public so that the relay can warn about other
/// headers.
#[doc(hidden)]
#[must_use]
pub fn is_sent_unchanged(name: &str, value: &str) -> bool {
    encode_name(name) == name && encode_ascii_header(name, value) == value
}

fn has_control_marker(name: &str) -> bool {
    name.to_ascii_lowercase().contains(CONTROL_HEADER_MARKER)
}

/// Percent-encodes the hyphens of a renamed header that the server would still take for its own.
fn without_control_marker(renamed: &str) -> Cow<'_, str> {
    match renamed.strip_prefix(RENAMED_PREFIX) {
        Some(name) if has_control_marker(name) => Cow::Owned(format!("{RENAMED_PREFIX}{}", name.replace('-', "%2D"))),
        _ => Cow::Borrowed(renamed),
    }
}

/// Percent-encodes a name that NATS forbids. Any other is unchanged, even if it contains `%`.
fn encode_name(name: &str) -> Cow<'_, str> {
    let is_allowed = |c: char| c.is_ascii_graphic() && c != ':';
    if name.chars().all(is_allowed) { Cow::Borrowed(name) } else { percent_encode(name, is_allowed) }
}

/// Reverses [`encode_name`]. A name that it cannot have encoded is unchanged, and so is a renamed header's.
pub(crate) fn decode_name(name: &str) -> Cow<'_, str> {
    if !name.contains('%') || name.starts_with(RENAMED_PREFIX) {
        return Cow::Borrowed(name);
    }

    match String::from_utf8(percent_decode(name.as_bytes())) {
        Ok(decoded) if encode_name(&decoded) == name => Cow::Owned(decoded),
        _ => Cow::Borrowed(name),
    }
}

fn header_name(name: &str) -> Result<HeaderName, PublishError> {
    // A name that is a constant needs neither validation nor an allocation.
    if let Some(common) = PLAIN_HEADERS.iter().chain(COMMON_HEADERS).find(|common| **common == name) {
        return Ok(HeaderName::from_static(common));
    }

    if name.is_empty() {
        return Err(rejected("a header has an empty name (0 bytes), which NATS does not allow".to_owned()));
    }
    name.parse().map_err(|_| invalid_header(name, "its name"))
}

fn invalid_header(name: &str, part: &str) -> PublishError {
    rejected(format!("the header {} is invalid: {part}", excerpt(name)))
}

fn excerpt(text: &str) -> String {
    let cut: String = text.chars().take(MAX_EXCERPT_CHARS).collect();
    let more = if cut.len() < text.len() { "..." } else { "" };
    format!("`{}{more}`", cut.escape_debug())
}

#[cfg(test)]
mod tests;
