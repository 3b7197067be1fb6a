//! Decodes messages into events for consumers; the inverse of [`Format::render`]. All input is treated as untrusted.
//!
//! Decoding removes the headers that belong to the format, and those that remain are the event's own. A CloudEvent may
//! be in binary or structured mode.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::cloudevents::is_structured;
use super::{
    AGGREGATE_ID_HEADER, AGGREGATE_TYPE_HEADER, CREATED_AT_HEADER, EVENT_ID_HEADER, EVENT_TYPE_HEADER, Format,
    Received, Unreadable, restore_names, text_or_hex,
};
use crate::events::headers::{add_headers, find_header};
use crate::events::timestamp::parse_rfc3339;
use crate::{EventId, Headers};

/// The content type prefix of a CloudEvents batch, which is not one message.
const BATCH_CONTENT_TYPE: &str = "application/cloudevents-batch";

/// The members that the relay writes in a structured-mode CloudEvent.
const OWN_MEMBERS: [&str; 13] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "partitionkey",
    "aggregatetype",
    "traceparent",
    "tracestate",
    "datacontenttype",
    "data",
    "data_base64",
];

/// Decodes the headers and body of a message into an event. This is the implementation of [`Format::read`].
pub(super) fn read_message(
    format: &Format,
    headers: BTreeMap<String, Vec<u8>>,
    body: Bytes,
    attribute_prefix: &str,
) -> Result<Received, Unreadable> {
    let mut headers = RemainingHeaders(headers);
    let content_type = headers.take("content-type")?.filter(|text| !text.is_empty());
    // On Pub/Sub, it also stands under a second spelling.
    headers.0.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));

    let mut event = match format {
        Format::Plain => read_plain(headers, content_type, body),
        Format::CloudEvents(_) => match content_type.as_deref() {
            Some(text) if is_batch(text) => {
                Err(Unreadable::new("the body", "is a batch of CloudEvents; expected one event per message"))
            }
            Some(text) if is_structured(text) => read_structured(headers, &body, attribute_prefix),
            _ => read_binary(headers, content_type, body, attribute_prefix),
        },
        // The error tells the caller how to read this format instead.
        Format::Debezium => Err(Unreadable::new(
            "the format `debezium`",
            "does not identify the aggregate: read its headers `id` and `eventType`, and the message's key",
        )),
    }?;

    restore_names(&mut event.headers);
    Ok(event)
}

fn is_batch(content_type: &str) -> bool {
    content_type.get(..BATCH_CONTENT_TYPE.len()).is_some_and(|start| start.eq_ignore_ascii_case(BATCH_CONTENT_TYPE))
}

fn read_plain(
    mut headers: RemainingHeaders,
    content_type: Option<String>,
    body: Bytes,
) -> Result<Received, Unreadable> {
    Ok(Received {
        event_id: headers.take_named(EVENT_ID_HEADER)?.require_event_id()?,
        event_type: headers.take_named(EVENT_TYPE_HEADER)?.require_text()?,
        aggregate_type: headers.take_named(AGGREGATE_TYPE_HEADER)?.require_text()?,
        aggregate_id: headers.take_named(AGGREGATE_ID_HEADER)?.require_text()?,
        created_at: Some(headers.take_named(CREATED_AT_HEADER)?.require_time()?),
        headers: headers.into_event_headers(),
        content_type: content_type.unwrap_or_default(),
        payload: body,
    })
}

/// Reads a CloudEvent whose body holds both the attributes and the payload.
fn read_structured(mut headers: RemainingHeaders, body: &Bytes, prefix: &str) -> Result<Received, Unreadable> {
    let attributes: Attributes<'_> = serde_json::from_slice(body).map_err(not_a_cloudevent)?;
    add_headers(&mut headers.0, other_attributes(body, prefix)?);

    let content_type = attributes.structured_content_type();
    let payload = attributes.structured_payload(body)?;
    attributes.into_event(Location::Body, headers, content_type, payload)
}

/// Returns the attributes in a structured-mode body that the relay does not write, as the headers of binary mode.
fn other_attributes(body: &[u8], prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Unreadable> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(body).map_err(not_a_cloudevent)?;

    let mut others = Vec::new();
    for (name, value) in members {
        let json = value.get();
        if json != "null" && !OWN_MEMBERS.contains(&name.as_str()) {
            let text: String = serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
            others.push((format!("{prefix}{name}"), text.into_bytes()));
        }
    }
    Ok(others)
}

fn not_a_cloudevent(error: serde_json::Error) -> Unreadable {
    Unreadable::new("the body", "is not a JSON CloudEvent").with_source(error)
}

/// Reads a CloudEvent whose headers hold the attributes, and whose body is the payload.
fn read_binary(
    mut headers: RemainingHeaders,
    content_type: Option<String>,
    body: Bytes,
    prefix: &str,
) -> Result<Received, Unreadable> {
    let attributes = Attributes::take_from(&mut headers, prefix)?;

    let content_type = content_type.or_else(|| attributes.datacontenttype.clone());
    attributes.into_event(Location::Headers { prefix }, headers, content_type, body)
}

/// The message headers that have not been consumed yet.
struct RemainingHeaders(BTreeMap<String, Vec<u8>>);

impl RemainingHeaders {
    /// Removes a header and returns its value. The lookup is case-insensitive and prefers an exact match.
    fn take(&mut self, name: &str) -> Result<Option<String>, Unreadable> {
        let stored_name = find_header(&self.0, name).map(|(stored_name, _)| stored_name.clone());
        let Some(value) = stored_name.and_then(|stored_name| self.0.remove(&stored_name)) else { return Ok(None) };

        match String::from_utf8(value) {
            Ok(text) => Ok(Some(text)),
            Err(error) => {
                Err(Unreadable::new(describe_header(name), "is not valid UTF-8").with_source(error.utf8_error()))
            }
        }
    }

    /// Like [`take`](Self::take), but keeps the header's name for error messages.
    fn take_named(&mut self, name: &str) -> Result<NamedValue, Unreadable> {
        let value = self.take(name)?;
        Ok(NamedValue { description: describe_header(name), value })
    }

    /// Returns the remaining headers as the event's own. A value that is not UTF-8 becomes hexadecimal.
    fn into_event_headers(self) -> Headers {
        self.0.into_iter().map(|(name, value)| (name, utf8_or_hex(value))).collect()
    }
}

/// The attributes that the relay writes, taken from the headers or the body, and the structured-mode payload.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Attributes<'a> {
    specversion: Option<String>,
    id: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    subject: Option<String>,
    aggregatetype: Option<String>,
    time: Option<String>,
    traceparent: Option<String>,
    tracestate: Option<String>,
    datacontenttype: Option<String>,
    #[serde(borrow, deserialize_with = "deserialize_with_null")]
    data: Option<&'a RawValue>,
    data_base64: Option<String>,
}

impl Attributes<'_> {
    /// Removes the attributes from the headers of a binary-mode message.
    fn take_from(headers: &mut RemainingHeaders, prefix: &str) -> Result<Self, Unreadable> {
        let mut take = |name: &str| headers.take(&format!("{prefix}{name}"));

        // Discard these two attributes so that they are not returned as the event's own headers.
        take("source")?;
        take("partitionkey")?;

        Ok(Self {
            specversion: take("specversion")?,
            id: take("id")?,
            kind: take("type")?,
            subject: take("subject")?,
            aggregatetype: take("aggregatetype")?,
            time: take("time")?,
            traceparent: take("traceparent")?,
            tracestate: take("tracestate")?,
            datacontenttype: take("datacontenttype")?,
            data: None,
            data_base64: None,
        })
    }

    /// Returns the content type of a structured-mode payload.
    fn structured_content_type(&self) -> Option<String> {
        match &self.datacontenttype {
            Some(declared) => Some(declared.clone()),
            None if self.data.is_some() => Some("application/json".to_owned()),
            None => None,
        }
    }

    /// Returns the payload of a structured-mode message. The attributes must have been parsed from `body`.
    fn structured_payload(&self, body: &Bytes) -> Result<Bytes, Unreadable> {
        match (self.data, &self.data_base64) {
            // `json` borrows from `body`, so `slice_ref` does not copy it.
            (Some(json), None) => Ok(body.slice_ref(json.get().as_bytes())),
            (None, Some(base64)) => match STANDARD.decode(base64) {
                Ok(bytes) => Ok(bytes.into()),
                Err(error) => {
                    Err(Unreadable::new("`data_base64` in the body", "is not valid base64").with_source(error))
                }
            },
            (None, None) => Ok(Bytes::new()),
            (Some(_), Some(_)) => Err(Unreadable::new("the body", "has both `data` and `data_base64`")),
        }
    }

    fn into_event(
        self,
        location: Location<'_>,
        remaining: RemainingHeaders,
        content_type: Option<String>,
        payload: Bytes,
    ) -> Result<Received, Unreadable> {
        let version = location.named("specversion", self.specversion).require_text()?;
        if version != "1.0" {
            return Err(Unreadable::new(location.describe("specversion"), "is not 1.0"));
        }

        let mut headers = remaining.into_event_headers();
        // The relay also sends the trace context as headers, but other producers may send only the attributes.
        for (name, value) in [("traceparent", self.traceparent), ("tracestate", self.tracestate)] {
            if let Some(value) = value
                && find_header(&headers, name).is_none()
            {
                headers.insert(name.to_owned(), value);
            }
        }

        Ok(Received {
            event_id: location.named("id", self.id).require_event_id()?,
            event_type: location.named("type", self.kind).require_text()?,
            aggregate_type: location.named("aggregatetype", self.aggregatetype).require_text()?,
            aggregate_id: location.named("subject", self.subject).require_text()?,
            created_at: location.named("time", self.time).optional_time()?,
            headers,
            content_type: content_type.unwrap_or_default(),
            payload,
        })
    }
}

/// Deserializes `"data": null` as the JSON payload `null` rather than as a missing payload.
fn deserialize_with_null<'de: 'a, 'a, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'a RawValue>, D::Error> {
    <&'a RawValue>::deserialize(deserializer).map(Some)
}

/// Where a message has its CloudEvents attributes.
#[derive(Clone, Copy)]
enum Location<'a> {
    Headers { prefix: &'a str },
    Body,
}

impl Location<'_> {
    fn named(self, attribute: &str, value: Option<String>) -> NamedValue {
        NamedValue { description: self.describe(attribute), value }
    }

    fn describe(self, attribute: &str) -> String {
        match self {
            Self::Headers { prefix } => describe_header(&format!("{prefix}{attribute}")),
            Self::Body => format!("the attribute `{attribute}` in the body"),
        }
    }
}

/// The value of a header or attribute, if the message has it. Where a value is required, an empty one counts as
/// missing.
struct NamedValue {
    /// Names the header or attribute in error messages.
    description: String,
    value: Option<String>,
}

impl NamedValue {
    fn require_text(self) -> Result<String, Unreadable> {
        match self.value {
            Some(text) if !text.is_empty() => Ok(text),
            _ => Err(Unreadable::new(self.description, "is missing")),
        }
    }

    fn require_event_id(self) -> Result<EventId, Unreadable> {
        let description = self.description.clone();
        let text = self.require_text()?;
        text.parse::<EventId>().map_err(|error| Unreadable::new(description, "is not a UUID").with_source(error))
    }

    fn require_time(self) -> Result<SystemTime, Unreadable> {
        let description = self.description.clone();
        let text = self.require_text()?;
        parse_rfc3339(&text).ok_or_else(|| Unreadable::new(description, "is not an RFC 3339 timestamp"))
    }

    fn optional_time(self) -> Result<Option<SystemTime>, Unreadable> {
        if self.value.is_none() {
            return Ok(None);
        }
        self.require_time().map(Some)
    }
}

fn utf8_or_hex(value: Vec<u8>) -> String {
    String::from_utf8(value).unwrap_or_else(|error| text_or_hex(error.as_bytes()).into_owned())
}

fn describe_header(name: &str) -> String {
    format!("the header `{name}`")
}
