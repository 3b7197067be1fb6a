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
use super::message::{self, Key, RawMessage, header};
use super::{Decoded, EventField};
use crate::source::order::FormerAggregate;

/// The prefix of the headers that hold the attributes of a decoded event.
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
    /// Structured mode is recognized by its body, because NATS and SQS producers often send no content type.
    pub(super) fn detect(message: &'a RawMessage) -> Option<Self> {
        let is_structured =
            header(message, "content-type").is_some_and(|kind| kind.starts_with("application/cloudevents"));

        match prefix(message) {
            Some(prefix) if !is_structured => Some(Self::from_headers(message, prefix)),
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
                let text = string(value).unwrap_or_else(|| value.get().to_owned());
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
    /// Its aggregate ID is the key by which the broker has ordered it, or else its subject or source.
    pub(super) fn read(&self, format: &Format, aggregate_type: &str, parsing: Parsing) -> Result<Decoded, Unreadable> {
        let source = self.required("source")?;
        let event_id = self.event_id(source)?;

        let message_key = message::key(self.message);
        let key = self.attribute("partitionkey").or(message_key.as_ref().map(Key::as_str));
        let aggregate_id = key.or(self.attribute("subject")).unwrap_or(source);

        let mut headers = self.headers_in_relay_form(event_id, aggregate_type, aggregate_id);
        if parsing == Parsing::Lenient {
            // The format would reject an invalid time. It is parsed below instead.
            headers.retain(|name, _| !name.eq_ignore_ascii_case("ce-time"));
        }
        let mut event = format.read(headers, self.data()?, DEFAULT_PREFIX)?;
        event.created_at = self.attribute("time").and_then(parse_time);

        // Restore the producer's own values of the attributes that the relay's form has replaced.
        event.headers.extend(self.prefixed_attributes());

        Ok(Decoded {
            former_aggregate: self.former_aggregate(source, &event.aggregate_id, message_key.as_ref()),
            delivery: Delivery::Event(event),
            // The producer has chosen the ID, and may have given it to other events too. Then the aggregate or the type
            // tells them apart, and nothing else in the message is needed for that.
            compared_fields: EventField::ALL,
            variant: None,
        })
    }

    /// Returns the headers that an outbox relay would have published for this event, in binary mode.
    fn headers_in_relay_form(&self, event_id: EventId, aggregate_type: &str, aggregate_id: &str) -> Headers {
        let mut headers = self.message.headers.clone();
        headers.extend(self.prefixed_attributes());
        headers.insert("ce-id".to_owned(), event_id.to_string());
        headers.insert("ce-subject".to_owned(), hash_if_long_or_blank(aggregate_id));
        headers.insert("ce-aggregatetype".to_owned(), aggregate_type.to_owned());

        // In structured mode, the message's content type is that of the whole JSON object, and not that of the data.
        if self.structured_body.is_some() {
            headers.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));
            headers.insert("ce-datacontenttype".to_owned(), self.structured_content_type().to_owned());
        }
        headers
    }

    fn required(&self, name: &str) -> Result<&str, Unreadable> {
        self.attribute(name).ok_or_else(|| Unreadable::new(format!("the attribute `{name}`"), "is missing"))
    }

    /// Derives a UUID from the attributes `source` and `id`, which together identify a CloudEvent.
    fn event_id(&self, source: &str) -> Result<EventId, Unreadable> {
        let id = self.required("id")?;

        // Debezium builds the ID from a position in the database's log, which is the same for every row of a snapshot
        // (operation `r`). Such rows are identified by their position in the broker instead.
        let is_snapshot_row = self.attribute("iodebeziumop") == Some("r") && id.starts_with("name:");
        if is_snapshot_row { Ok(derived_from_position(self.message)) } else { Ok(derived_id(source, id)) }
    }

    fn prefixed_attributes(&self) -> impl Iterator<Item = (String, String)> {
        self.attributes.iter().map(|(name, value)| (format!("{DEFAULT_PREFIX}{name}"), value.clone()))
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

    /// Returns the aggregate ID that earlier releases gave the event, or `None` if that is the same as `aggregate_id`.
    /// A consumer that is upgraded keeps the former ID for a while, so that no events are reordered.
    fn former_aggregate(&self, source: &str, aggregate_id: &str, key: Option<&Key<'_>>) -> Option<FormerAggregate> {
        let subject = self.attribute("subject");

        // Releases up to 0.1.4 ignored a binary key.
        if matches!(key, Some(Key::Binary { .. })) && self.attribute("partitionkey").is_none() {
            return Some(FormerAggregate::OfBinaryKey(hash_if_long_or_blank(subject.unwrap_or(source))));
        }

        // Releases up to 0.1.3 preferred the subject to any key.
        let former = hash_if_long_or_blank(subject?);
        if former == aggregate_id { None } else { Some(FormerAggregate::OfTextKey(former)) }
    }
}

/// Whether to read CloudEvents that break the specification, for example with an invalid `time`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Parsing {
    Lenient,
    Strict,
}

/// Returns the prefix of a binary-mode CloudEvent's attributes.
pub(super) fn prefix(message: &RawMessage) -> Option<&'static str> {
    PREFIXES.into_iter().find(|prefix| header(message, &format!("{prefix}specversion")).is_some())
}

/// Returns the message with its field `data` as the body, which is where Dapr puts a CloudEvent in a Redis stream.
pub(super) fn from_data_field(message: &RawMessage) -> Option<RawMessage> {
    if !message.body.is_empty() || prefix(message).is_some() {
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
        let decoded = string(encoded).and_then(|text| STANDARD.decode(text).ok());
        return decoded.ok_or_else(|| Unreadable::new("`data_base64` in the body", "is not valid base64"));
    }

    let Some(data) = members.get("data") else { return Ok(Vec::new()) };
    match string(data) {
        // Data that is not JSON, such as XML, is sent as a JSON string.
        Some(text) if !is_json(content_type) => Ok(text.into_bytes()),
        _ => Ok(data.get().as_bytes().to_vec()),
    }
}

fn is_json(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type.trim_end().to_ascii_lowercase().ends_with("json")
}

/// Returns the content of a JSON string.
fn string(value: &RawValue) -> Option<String> {
    serde_json::from_str(value.get()).ok()
}

fn is_null(value: &RawValue) -> bool {
    value.get() == "null"
}
