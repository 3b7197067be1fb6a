//! CloudEvents 1.0 encoding: the attributes of an event, in binary and structured content modes.
//!
//! Binary mode sends the attributes as headers, and structured mode sends them in one JSON object with the payload.
//!
//! The relay may forward an event that it received as another producer's CloudEvent. Its original attributes are stored
//! as headers with the prefix `ce-`, and are sent in place of generated ones.
//!
//! <https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/spec.md>
//!
//! CloudEvents forbids control characters and Unicode noncharacters in attributes. In values that contain them, these
//! characters and `%` are percent-encoded on every protocol.
//!
//! A binary payload whose content type starts with `application/cloudevents` always uses structured mode, so that
//! consumers do not mistake it for the enclosing event.
//!
//! RabbitMQ uses the 1.0.2 AMQP binding. NATS uses the subsequent draft binding, because 1.0.2 defines only structured
//! mode.

use std::borrow::Cow;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::value::RawValue;

use super::source::{DEFAULT_SOURCE, InvalidSource, check_source};
use super::{FORWARDED_HEADER, FormatHeader, Message, all_headers, is_reserved, percent_encode};
use crate::{Envelope, Payload, rfc3339_micros};

/// The content type of the structured mode.
pub const STRUCTURED_CONTENT_TYPE: &str = "application/cloudevents+json";

/// The prefix of the headers in which a forwarded event stores its original attributes. HTTP and NATS use it too.
const STORED_PREFIX: &str = "ce-";

/// The prefix of attributes in AMQP headers.
const AMQP_PREFIX: &str = "cloudEvents:";

/// Enough for the attributes of most structured events, so that the buffer need not grow.
const USUAL_ATTRIBUTE_BYTES: usize = 512;

/// The settings of [`Format::CloudEvents`](super::Format::CloudEvents).
///
/// | Attribute | Value |
/// |---|---|
/// | `specversion` | `1.0` |
/// | `id` | the event id |
/// | `source` | as set, [`DEFAULT_SOURCE`] by default |
/// | `type` | the event type |
/// | `subject`, `partitionkey` | the aggregate id |
/// | `aggregatetype` | the aggregate type |
/// | `time` | when the inserting transaction began; omitted outside the RFC 3339 range of years 0 to 9999 |
/// | `traceparent`, `tracestate` | the event's headers of these names, in any case |
/// | `datacontenttype` | the content type of the payload; in binary mode it is the content type of the message |
///
/// # Characters
/// CloudEvents forbids control characters and Unicode noncharacters in attributes. If a value contains one, those
/// characters and every `%` are percent-encoded. Other values are unchanged, even if they contain `%`. Both modes
/// produce the same value. A consumer therefore cannot distinguish the literal text `a%0Ab` from an encoded line feed.
///
/// # Event headers
/// These are sent alongside the attributes, including `traceparent`. A header whose name starts with the protocol's
/// attribute prefix, in any case and followed by `-`, `_` or `:`, is [renamed](super::rename), because consumers would
/// read it as an attribute.
///
/// # Other producers' CloudEvents
/// An event with [`FORWARDED_HEADER`] keeps the attributes with which it was received, and gets no generated ones. The
/// only exception is `partitionkey`. It is added if it is missing and the next consumer would otherwise derive another
/// aggregate ID, which would change the event's order.
///
/// # Structured mode
/// A JSON payload is validated without building a tree and embedded in `data` byte for byte. Other payloads go in
/// `data_base64`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloudEvents {
    mode: CloudEventsMode,
    source: String,
}

impl CloudEvents {
    /// Creates settings with a `source`: a URI reference (RFC 3986) that identifies this system, preferably absolute.
    ///
    /// # Errors
    /// Returns [`InvalidSource`] if it is empty, too long or not a URI reference.
    pub fn new(mode: CloudEventsMode, source: impl Into<String>) -> Result<Self, InvalidSource> {
        let source = source.into();
        check_source(&source)?;
        Ok(Self { mode, source })
    }

    /// Sets the mode.
    pub(super) const fn with_mode(mut self, mode: CloudEventsMode) -> Self {
        self.mode = mode;
        self
    }

    /// The CloudEvents content mode.
    #[must_use]
    pub const fn mode(&self) -> CloudEventsMode {
        self.mode
    }

    /// Returns the `source` attribute.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Renders one event. `prefix` is what the protocol puts before an attribute's name in a header.
    pub(super) fn render<'a>(&self, event: &'a Envelope, prefix: &str) -> Message<'a> {
        let mut own = all_headers(event);
        let attributes = if is_forwarded(event) {
            let attributes = received_attributes(event);
            own.retain(|&(name, value)| name != FORWARDED_HEADER && !repeats_attribute(name, value, &attributes));
            attributes
        } else {
            self.generated_attributes(event)
        };

        let payload = &event.payload;
        let mut format_headers: Vec<FormatHeader<'a>> = Vec::new();
        // In binary mode, consumers would mistake a payload that is itself a CloudEvent for the outer event.
        let mut message = if self.mode == CloudEventsMode::Structured || is_structured(payload.content_type()) {
            Message::new(json_envelope(&attributes, payload), STRUCTURED_CONTENT_TYPE)
        } else {
            for (name, value) in attributes {
                format_headers.push((Cow::Owned(format!("{prefix}{name}")), value));
            }
            Message::new(payload.data().clone(), payload.content_type())
        };

        message.own = own;
        message.rename_reserved(|name| is_reserved(name, &format_headers) || attribute_name(name, prefix).is_some());
        message.system = format_headers;
        message
    }

    /// Returns all attributes except `datacontenttype`, in a fixed order.
    fn generated_attributes<'a>(&self, event: &'a Envelope) -> Vec<Attribute<'a>> {
        let mut attributes = vec![
            ("specversion", Cow::Borrowed("1.0")),
            ("id", Cow::Owned(event.event_id.to_string())),
            ("source", Cow::Owned(self.source.clone())),
            ("type", encode_attribute(&event.event_type)),
        ];

        let optional = [
            ("subject", encode_optional(&event.aggregate_id)),
            ("time", encode_time(event.created_at)),
            ("partitionkey", encode_optional(&event.aggregate_id)),
            ("aggregatetype", encode_optional(&event.aggregate_type)),
            ("traceparent", event.header("traceparent").and_then(encode_optional)),
            ("tracestate", event.header("tracestate").and_then(encode_optional)),
        ];
        for (name, value) in optional {
            if let Some(value) = value {
                attributes.push((name, value));
            }
        }

        attributes
    }
}

impl Default for CloudEvents {
    fn default() -> Self {
        Self { mode: CloudEventsMode::default(), source: DEFAULT_SOURCE.to_owned() }
    }
}

/// The CloudEvents content mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CloudEventsMode {
    /// Attributes are sent as headers and the payload as the body. If the payload is itself a CloudEvent, structured
    /// mode is used instead, because consumers would mistake the payload for the outer event.
    #[default]
    Binary,
    /// Attributes and payload in one JSON object.
    Structured,
}

/// An attribute's name, without a protocol's prefix, and its value.
type Attribute<'a> = (&'a str, Cow<'a, str>);

/// Whether this content type marks the body as a structured CloudEvent or a batch of CloudEvents.
pub(super) fn is_structured(content_type: &str) -> bool {
    const START: &str = "application/cloudevents";
    content_type.trim_ascii_start().get(..START.len()).is_some_and(|start| start.eq_ignore_ascii_case(START))
}

/// Whether the event was received as another producer's CloudEvent.
///
/// The header holds the ID of the event that was received. A handler may copy the headers to a new event, which must
/// not pass for the original, so the ID has to match.
fn is_forwarded(event: &Envelope) -> bool {
    // This project writes the header itself, so its name is looked up exactly. `Envelope::header` would ignore case.
    event.headers.get(FORWARDED_HEADER).is_some_and(|id| *id == event.event_id.to_string())
}

/// Whether a header of a forwarded event only holds an attribute that is sent anyway.
///
/// The event also keeps the headers of the original message. If that came through AMQP, it has attributes under both
/// prefixes.
fn repeats_attribute(header: &str, value: &str, attributes: &[Attribute<'_>]) -> bool {
    let Some(name) = attribute_name(header, STORED_PREFIX).or(attribute_name(header, AMQP_PREFIX)) else {
        return false;
    };

    let value = encode_attribute(value);
    name.eq_ignore_ascii_case("datacontenttype")
        || attributes.iter().any(|(sent_name, sent_value)| sent_name.eq_ignore_ascii_case(name) && *sent_value == value)
}

/// Returns the attributes of another producer's CloudEvent except `datacontenttype`, the required ones first. Names
/// that would need escaping are not valid attributes, and stay headers.
fn received_attributes(event: &Envelope) -> Vec<Attribute<'_>> {
    let mut attributes = Vec::new();
    for (header, value) in &event.headers {
        let Some(name) = header.strip_prefix(STORED_PREFIX) else { continue };
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        let describes_data = matches!(name, "data" | "data_base64" | "datacontenttype");
        if !name.is_empty() && is_plain && !describes_data {
            attributes.push((name, encode_attribute(value)));
        }
    }

    if needs_partition_key(event) {
        attributes.push(("partitionkey", encode_attribute(&event.aggregate_id)));
    }

    attributes.sort_by_key(|(name, _)| if is_required(name) { 0 } else { 1 });
    attributes
}

/// Whether a forwarded event must be given a `partitionkey` to keep its order.
///
/// A consumer takes a foreign CloudEvent's aggregate ID from its `partitionkey` or the message key, or else from its
/// `subject`, or else from its `source`. Most protocols have no message key. So if the aggregate ID came from one, the
/// next consumer could derive a different ID, and so a different order.
fn needs_partition_key(event: &Envelope) -> bool {
    let derived_id = event.header("ce-subject").or(event.header("ce-source"));
    event.header("ce-partitionkey").is_none() && derived_id != Some(event.aggregate_id.as_str())
}

fn is_required(attribute: &str) -> bool {
    matches!(attribute, "specversion" | "id" | "source" | "type")
}

/// Percent-encodes the value if it contains characters that CloudEvents forbids in attributes.
fn encode_attribute(value: &str) -> Cow<'_, str> {
    if value.contains(is_forbidden) { percent_encode(value, |c| !is_forbidden(c)) } else { Cow::Borrowed(value) }
}

/// Encodes an optional attribute, or returns `None` if it is empty, which the specification forbids.
fn encode_optional(value: &str) -> Option<Cow<'_, str>> {
    if value.is_empty() { None } else { Some(encode_attribute(value)) }
}

/// Encodes the attribute `time`, or returns `None` if the year is outside the range of RFC 3339.
fn encode_time<'a>(time: SystemTime) -> Option<Cow<'a, str>> {
    let text = rfc3339_micros(time);

    // Only such a year is written with a sign.
    if text.starts_with(['+', '-']) { None } else { Some(Cow::Owned(text)) }
}

fn is_forbidden(c: char) -> bool {
    // Unicode's noncharacters are this range and the last two code points of each plane.
    let is_noncharacter = matches!(c, '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe;
    c.is_control() || is_noncharacter
}

/// Returns the rest of a header's name if it starts with the attribute prefix, in any case and with any protocol's
/// separator.
fn attribute_name<'h>(header: &'h str, prefix: &str) -> Option<&'h str> {
    const SEPARATORS: [char; 3] = ['-', '_', ':'];

    let stem = prefix.trim_end_matches(SEPARATORS);
    if stem.is_empty() {
        return None;
    }

    let (start, rest) = header.split_at_checked(stem.len())?;
    if start.eq_ignore_ascii_case(stem) { rest.strip_prefix(SEPARATORS) } else { None }
}

/// Serializes the event in the CloudEvents JSON format.
/// <https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/formats/json-format.md>
fn json_envelope(attributes: &[Attribute<'_>], payload: &Payload) -> Vec<u8> {
    let data = payload.data();
    let json = match payload {
        Payload::Json(json) | Payload::TypedJson { data: json, .. } => serde_json::from_slice::<&RawValue>(json).ok(),
        Payload::Bytes { .. } => None,
    };

    // Base64 turns three bytes into four.
    let data_bytes = if json.is_some() { data.len() } else { data.len().div_ceil(3) * 4 };
    let mut out = Vec::with_capacity(data_bytes + USUAL_ATTRIBUTE_BYTES);

    out.push(b'{');
    let content_type = encode_optional(payload.content_type()).map(|value| ("datacontenttype", value));
    for (name, value) in attributes.iter().chain(content_type.as_ref()) {
        push_attribute(&mut out, name, value);
        out.push(b',');
    }

    match json {
        Some(json) => {
            out.extend_from_slice(b"\"data\":");
            out.extend_from_slice(json.get().as_bytes());
        }
        None => {
            out.extend_from_slice(b"\"data_base64\":\"");
            out.extend_from_slice(STANDARD.encode(data).as_bytes());
            out.push(b'"');
        }
    }

    out.push(b'}');
    out
}

/// Appends `"name":"value"`.
fn push_attribute(out: &mut Vec<u8>, name: &str, value: &str) {
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
    out.extend_from_slice(serde_json::Value::from(value).to_string().as_bytes());
}
