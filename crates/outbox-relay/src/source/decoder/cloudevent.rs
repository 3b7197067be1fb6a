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
use outbox_core::wire::{Format, Received, Unreadable};
use outbox_core::{Delivery, EventId, Headers, parse_rfc3339};
use serde_json::value::RawValue;

use super::id::{derived_from_position, derived_id, hash_if_long_or_blank};
use super::message::{self, Key, RawMessage, header};
use super::{Decoded, EventField};
use crate::source::order::FormerAggregate;

/// The prefix of the headers that hold the attributes of a decoded event, whatever prefix its message had.
pub(super) const DEFAULT_PREFIX: &str = "ce-";

/// The header prefixes of the HTTP and NATS, Kafka and AMQP bindings.
const PREFIXES: [&str; 4] = ["ce-", "ce_", "cloudEvents:", "cloudEvents_"];

/// The members of a JSON object, unparsed.
type Members<'a> = BTreeMap<String, &'a RawValue>;

/// A message that claims to be a CloudEvent.
///
/// In *binary mode*, its attributes are headers and its data is the body. In *structured mode*, the body is a JSON
/// object with both.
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
    pub(super) fn read(&self, format: &Format, aggregate_type: &str, parsing: Parsing) -> Result<Decoded, Unreadable> {
        let source = self.required("source")?;
        let event_id = self.event_id(source)?;
        let message_key = message::key(self.message);
        let aggregate_id = self.aggregate_id(source, message_key.as_ref());

        let headers = self.headers_in_relay_form(event_id, aggregate_type, aggregate_id);
        let mut event = self.read_relay_form(format, headers, parsing)?;

        // Restore the producer's own values of the attributes that the relay's form has replaced.
        event.headers.extend(self.prefixed_attributes());

        let former_aggregate = self.former_aggregate(source, &event.aggregate_id, message_key.as_ref());
        let mut decoded = Decoded::from(Delivery::Event(event));
        decoded.former_aggregate = former_aggregate;

        // The producer may have given the same ID to different events. Two events with one ID are therefore duplicates
        // only if their aggregate IDs and types are equal too.
        decoded.compared_fields = EventField::ALL;
        Ok(decoded)
    }

    /// Returns the first that exists of `partitionkey`, the message's key at the broker, `subject` and `source`.
    fn aggregate_id<'s>(&'s self, source: &'s str, message_key: Option<&'s Key<'_>>) -> &'s str {
        self.attribute("partitionkey").or(message_key.map(Key::as_str)).or(self.attribute("subject")).unwrap_or(source)
    }

    /// Returns the headers that an outbox relay would have published for this event, in binary mode.
    fn headers_in_relay_form(&self, event_id: EventId, aggregate_type: &str, aggregate_id: &str) -> Headers {
        let mut headers = self.message.headers.clone();
        headers.extend(self.prefixed_attributes());
        headers.insert(header_name("id"), event_id.to_string());
        headers.insert(header_name("subject"), hash_if_long_or_blank(aggregate_id));
        headers.insert(header_name("aggregatetype"), aggregate_type.to_owned());

        // In structured mode, the message's content type is that of the whole JSON object, and not that of the data.
        if self.structured_body.is_some() {
            headers.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));
            headers.insert(header_name("datacontenttype"), self.structured_content_type().to_owned());
        }
        headers
    }

    /// Lets the format read the converted headers and the data.
    fn read_relay_form(&self, format: &Format, mut headers: Headers, parsing: Parsing) -> Result<Received, Unreadable> {
        // The format rejects an invalid `time`. That is what strict parsing wants, so only lenient parsing hides it.
        if parsing == Parsing::Lenient {
            headers.retain(|name, _| !is_time_header(name));
        }
        let mut event = format.read(headers, self.data()?, DEFAULT_PREFIX)?;

        // In both cases, the event's time is parsed here.
        event.created_at = self.attribute("time").and_then(parse_time);
        Ok(event)
    }

    fn required(&self, name: &str) -> Result<&str, Unreadable> {
        self.attribute(name).ok_or_else(|| Unreadable::new(format!("the attribute `{name}`"), "is missing"))
    }

    /// Derives a UUID from the attributes `source` and `id`, which together identify a CloudEvent.
    fn event_id(&self, source: &str) -> Result<EventId, Unreadable> {
        let id = self.required("id")?;

        // Debezium builds an ID such as `name:shop;lsn:26406072;txId:732` from a position in the database's log. That
        // is the same for every row of a snapshot (operation `r`), so those use their position in the broker instead.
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

    /// Returns the aggregate ID that earlier releases gave the event, if they chose it by another rule. A consumer that
    /// is upgraded keeps the former ID for a while, so that no events are reordered.
    ///
    /// The variant says which kind of key has replaced the former ID, because a consumer changes over to each kind
    /// separately.
    fn former_aggregate(
        &self,
        source: &str,
        aggregate_id: &str,
        message_key: Option<&Key<'_>>,
    ) -> Option<FormerAggregate> {
        let subject = self.attribute("subject");

        // Releases up to 0.1.4 ignored a binary key, and used the subject or the source.
        let is_ordered_by_binary_key =
            matches!(message_key, Some(Key::Binary { .. })) && self.attribute("partitionkey").is_none();
        if is_ordered_by_binary_key {
            return Some(FormerAggregate::ReplacedByBinaryKey(hash_if_long_or_blank(subject.unwrap_or(source))));
        }

        // Releases up to 0.1.3 preferred the subject to any key. That matters only if there is one, and it differs.
        match subject.map(hash_if_long_or_blank) {
            Some(former_id) if former_id != aggregate_id => Some(FormerAggregate::ReplacedByTextKey(former_id)),
            _ => None,
        }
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

/// Returns the message with its field `data` as the body, which is where Dapr puts a CloudEvent in a Redis stream.
pub(super) fn from_data_field(message: &RawMessage) -> Option<RawMessage> {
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
