//! Reads other producers' CloudEvents.
//!
//! `Format::read` understands only the CloudEvents that an outbox relay publishes: their ID is a UUID, their subject is
//! the aggregate ID, and an extension names the aggregate type. This module converts any valid CloudEvent to that form,
//! with its attributes as headers, and then lets the format read it.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use outbox_core::wire::{Format, Unreadable};
use outbox_core::{Delivery, EventId, Headers, parse_rfc3339};
use serde_json::value::RawValue;

use super::id::{derived_from_position, derived_id, hash_if_long_or_blank};
use super::message::{self, RawMessage, header};
use super::{Decoded, EventField};

/// The prefix of the headers that hold the attributes of a decoded event, whatever prefix its message had.
pub(super) const DEFAULT_PREFIX: &str = "ce-";

/// The header prefixes of the HTTP and NATS, Kafka and AMQP bindings.
const PREFIXES: [&str; 4] = ["ce-", "ce_", "cloudEvents:", "cloudEvents_"];

/// The members of a JSON object, unparsed.
type Members<'a> = BTreeMap<String, &'a RawValue>;

/// A message that claims to be a CloudEvent.
///
/// In binary mode, its attributes are headers and its data is the body. In structured mode, the body is a JSON object
/// with both.
pub(super) struct CloudEvent<'a> {
    pub(super) message: &'a RawMessage,
    /// All attributes as text.
    attributes: Headers,
    /// `None` in binary mode.
    structured_body: Option<Members<'a>>,
}

impl<'a> CloudEvent<'a> {
    /// Returns `None` if the message is not a CloudEvent.
    ///
    /// A content type that declares structured mode takes precedence over attributes in the headers. With neither, the
    /// body decides, because NATS and SQS producers often send no content type.
    pub(super) fn detect(message: &'a RawMessage) -> Option<Self> {
        let declares_structured =
            header(message, "content-type").is_some_and(|kind| kind.starts_with("application/cloudevents"));

        match binary_mode_prefix(message) {
            Some(prefix) if !declares_structured => Some(Self::from_headers(message, prefix)),
            _ => Self::from_body(message),
        }
    }

    fn from_headers(message: &'a RawMessage, prefix: &str) -> Self {
        let prefix = prefix.to_ascii_lowercase();

        let mut attributes = Headers::new();
        for (name, value) in &message.headers {
            if let Some(attribute) = name.to_ascii_lowercase().strip_prefix(&prefix) {
                attributes.insert(attribute.to_owned(), value.clone());
            }
        }

        Self { message, attributes, structured_body: None }
    }

    fn from_body(message: &'a RawMessage) -> Option<Self> {
        let members: Members<'a> = serde_json::from_slice(&message.body).ok()?;
        if !members.contains_key("specversion") {
            return None;
        }

        let mut attributes = Headers::new();
        for (name, value) in &members {
            let is_data = matches!(name.as_str(), "data" | "data_base64");
            if !is_data && !is_null(value) {
                let text = as_json_string(value).unwrap_or_else(|| value.get().to_owned());
                attributes.insert(name.clone(), text);
            }
        }

        Some(Self { message, attributes, structured_body: Some(members) })
    }

    pub(super) fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Decodes the event. Its headers then include every attribute, with the prefix `ce-`.
    ///
    /// The format reads a copy of the attributes that is changed to suit it, and removes those that it knows. The
    /// producer's own values are then added to the result.
    pub(super) fn read(&self, format: &Format, aggregate_type: &str, parsing: Parsing) -> Result<Decoded, Unreadable> {
        let source = self.required("source")?;
        let event_id = self.event_id(source)?;

        let mut headers = self.binary_mode_headers();
        if parsing == Parsing::Lenient {
            // Drop the time, so that the format cannot reject an invalid one.
            headers.retain(|name, _| !is_time_header(name));
        }

        // The format takes the event's ID and aggregate from these three attributes, so it must see the relay's values.
        headers.insert(header_name("id"), event_id.to_string());
        headers.insert(header_name("subject"), self.aggregate_id(source));
        headers.insert(header_name("aggregatetype"), aggregate_type.to_owned());

        let mut event = format.read(headers, self.data()?, DEFAULT_PREFIX)?;
        event.headers.extend(self.prefixed_attributes());
        event.created_at = self.attribute("time").and_then(parse_time);

        Ok(Decoded {
            delivery: Delivery::Event(event),
            // Nothing outside the event's own fields tells it apart from others with the same ID.
            variant: None,
            payload_hash: None,
            // The producer may have given one ID to different events, so a duplicate must match in these fields too.
            compared_fields: &[EventField::AggregateId, EventField::EventType],
            message_hash: None,
        })
    }

    /// Returns the first that exists of `partitionkey`, the message's key, `subject` and `source`.
    fn aggregate_id(&self, source: &str) -> String {
        let message_key = message::key(self.message);
        let key = self.attribute("partitionkey").or(message_key.as_deref());
        hash_if_long_or_blank(key.or(self.attribute("subject")).unwrap_or(source))
    }

    /// Returns the headers that the message would have in binary mode, with the default prefix.
    fn binary_mode_headers(&self) -> Headers {
        let mut headers = self.message.headers.clone();
        headers.extend(self.prefixed_attributes());

        // In structured mode, the message's content type is that of the whole JSON object, and not that of the data.
        if self.structured_body.is_some() {
            headers.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));
            headers.insert(header_name("datacontenttype"), self.structured_content_type().to_owned());
        }
        headers
    }

    fn required(&self, name: &str) -> Result<&str, Unreadable> {
        self.attribute(name).ok_or_else(|| Unreadable::new(format!("the attribute `{name}`"), "is missing"))
    }

    /// Derives a UUID from the attributes `source` and `id`, which together identify a CloudEvent.
    fn event_id(&self, source: &str) -> Result<EventId, Unreadable> {
        let id = self.required("id")?;

        // Debezium gives all rows of a snapshot (operation `r`) the same ID, such as `name:shop;lsn:26406072;txId:732`.
        // Such a row is therefore identified by its message's position in the broker.
        let is_debezium_id = id.starts_with("name:");
        let is_snapshot_row = is_debezium_id && self.attribute("iodebeziumop") == Some("r");
        if is_snapshot_row { Ok(derived_from_position(self.message)) } else { Ok(derived_id(source, id)) }
    }

    fn prefixed_attributes(&self) -> impl Iterator<Item = (String, String)> {
        self.attributes.iter().map(|(name, value)| (header_name(name), value.clone()))
    }

    fn data(&self) -> Result<Bytes, Unreadable> {
        match &self.structured_body {
            Some(members) => Ok(structured_data(members, self.structured_content_type())?.into()),
            None => Ok(self.message.body.clone()),
        }
    }

    /// Returns the content type of the data, in structured mode.
    fn structured_content_type(&self) -> &str {
        self.attribute("datacontenttype").unwrap_or("application/json")
    }
}

/// Whether to read CloudEvents that break the specification, for example with an invalid `time`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Parsing {
    Lenient,
    Strict,
}

/// Returns the name of the header that holds an attribute of a decoded event.
fn header_name(attribute: &str) -> String {
    [DEFAULT_PREFIX, attribute].concat()
}

/// Whether this is the [`header_name`] of the attribute `time`, in any case.
fn is_time_header(name: &str) -> bool {
    name.eq_ignore_ascii_case("ce-time")
}

/// Returns the prefix of the attributes in a message's headers, or `None` if it is not a binary-mode CloudEvent.
pub(super) fn binary_mode_prefix(message: &RawMessage) -> Option<&'static str> {
    PREFIXES.into_iter().find(|prefix| header(message, &format!("{prefix}specversion")).is_some())
}

/// Moves the header `data` into the empty body of a message.
///
/// Dapr puts a CloudEvent in the field `data` of a Redis stream entry, and those fields arrive as headers.
pub(super) fn with_data_header_as_body(message: &RawMessage) -> Option<RawMessage> {
    if !message.body.is_empty() || binary_mode_prefix(message).is_some() {
        return None;
    }

    let mut moved = message.clone();
    moved.body = moved.headers.remove("data")?.into();
    Some(moved)
}

/// Parses RFC 3339, and also accepts the name of the zone in place of `Z`.
fn parse_time(text: &str) -> Option<SystemTime> {
    match text.strip_suffix("GMT").or(text.strip_suffix("UTC")) {
        Some(local) => parse_rfc3339(&format!("{}Z", local.trim_end())),
        None => parse_rfc3339(text),
    }
}

/// Returns the payload of a structured-mode event.
fn structured_data(members: &Members<'_>, content_type: &str) -> Result<Vec<u8>, Unreadable> {
    if let Some(encoded) = members.get("data_base64")
        && !is_null(encoded)
    {
        let decoded = as_json_string(encoded).and_then(|text| STANDARD.decode(text).ok());
        return decoded.ok_or_else(|| Unreadable::new("`data_base64` in the body", "is not valid base64"));
    }

    let Some(data) = members.get("data") else { return Ok(Vec::new()) };
    match as_json_string(data) {
        // Data that is not JSON, such as XML, is sent as a JSON string.
        Some(text) if !is_json(content_type) => Ok(text.into_bytes()),
        _ => Ok(data.get().as_bytes().to_vec()),
    }
}

fn is_json(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type.trim_end().to_ascii_lowercase().ends_with("json")
}

/// Returns the content of a JSON string, or `None` for any other value.
fn as_json_string(value: &RawValue) -> Option<String> {
    serde_json::from_str(value.get()).ok()
}

fn is_null(value: &RawValue) -> bool {
    value.get() == "null"
}
