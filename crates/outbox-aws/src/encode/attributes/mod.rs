//! Encodes headers as message attributes. SQS allows at most ten, restricts their names and rejects empty values.
//! SNS has the same rules for names and values, and discards a raw delivery to SQS that has more than ten attributes:
//! <https://docs.aws.amazon.com/sns/latest/dg/sns-message-attributes.html>.
//!
//! A header that cannot have an attribute of its own is packed into a JSON object in the attribute `headers`. An SNS
//! filter policy, which selects messages by their attributes, cannot see packed headers, and SNS discards a message
//! that no filter matches. So on SNS, an event is rejected if a header that a filter may read finds no room. A route
//! that sets headers has chosen those that filters read, and its events are not rejected.
//!
//! A message has four kinds of header:
//! - Content headers give the body's type and encoding. They are never packed.
//! - System headers come from the message format.
//! - Route headers are added by the route's configuration. If a message packs any header, it also packs all of
//!   these, including those that have an attribute.
//! - Event headers are added by the producer.
//!
//! The last two kinds are custom headers.
//!
//! The emulators do not enforce the rules of AWS, so the unit tests of this module cover them.

use std::collections::BTreeMap;

use outbox_core::PublishError;
use outbox_core::wire::{Message, RENAMED_PREFIX, encode_header};

use super::body::{escape_json, is_valid_xml_char};
use crate::error::rejected;

/// The maximum number of attributes per message. All limits in this module come from
/// <https://docs.aws.amazon.com/AWSSimpleQueueService/latest/SQSDeveloperGuide/sqs-message-metadata.html>.
pub(crate) const MAX_ATTRIBUTES: usize = 10;
const MAX_NAME_BYTES: usize = 256;
const RESERVED_PREFIXES: [&str; 2] = ["aws.", "amazon."];
/// The name of the data type that all attributes have.
pub const STRING: &str = "String";

/// The attribute that holds the event's custom headers as one JSON object when they do not all fit as attributes.
pub(crate) const PACKED_ATTRIBUTE: &str = "headers";
const CONTENT_TYPE: &str = "content-type";
/// The attribute that marks a body as encoded in [`BASE64`].
pub(crate) const CONTENT_ENCODING: &str = "content-encoding";
pub(crate) const BASE64: &str = "base64";
/// The headers that tracing tools expect as attributes.
const TRACE_CONTEXT: [&str; 2] = ["traceparent", "tracestate"];
/// How the names of tracing headers start, in lower case: those of W3C, Zipkin, Jaeger and tracing vendors.
const TRACING_PREFIXES: [&str; 12] = [
    "traceparent",
    "tracestate",
    "ce-traceparent",
    "ce-tracestate",
    "baggage",
    "x-b3-",
    "uber-trace-id",
    "x-amzn-trace-id",
    "x-datadog-",
    "sentry-trace",
    "elastic-apm-traceparent",
    "newrelic",
];
/// Zipkin's single tracing header.
const B3: &str = "b3";
/// The system headers with the event's time.
const TIMES: [&str; 2] = ["created-at", "ce-time"];
/// A system header with the same value as `ce-subject`.
const PARTITION_KEY: &str = "ce-partitionkey";
/// The system headers that identify an event, which consumers and filter policies depend on.
const IDENTIFYING: [&str; 12] = [
    "event-id",
    "event-type",
    "aggregate-type",
    "aggregate-id",
    "id",
    "eventType",
    "ce-specversion",
    "ce-id",
    "ce-source",
    "ce-type",
    "ce-subject",
    "ce-aggregatetype",
];

/// An attribute name and value that are valid in SQS and SNS.
pub type Attribute = (String, String);

/// A header's name and its value before encoding.
type Header<'a> = (&'a str, &'a str);

/// Returns a message's attributes: the system headers, the content headers, and then the custom headers.
/// `route_header_names` says which of the custom headers are route headers.
///
/// If every header can be an attribute, nothing is packed. Otherwise [`Layout`] decides which are.
///
/// # Errors
/// Returns `Rejected` if packing would hide a header from filter policies.
pub(crate) fn attributes(
    message: &Message<'_>,
    route_header_names: &[String],
    rules: Rules,
) -> Result<Vec<Attribute>, PublishError> {
    let system = system_headers(message);
    let content = content_headers(message, rules);
    let custom: Vec<Header<'_>> = message.event_headers().collect();

    let all_can_be_attributes = custom.iter().all(|header| rules.can_be_attribute(*header));
    if all_can_be_attributes && system.len() + content.len() + custom.len() <= MAX_ATTRIBUTES {
        let headers = system.into_iter().chain(content).chain(custom);
        return Ok(headers.map(|header| rules.encode(header)).collect());
    }

    let (route_headers, event_headers): (Vec<_>, Vec<_>) =
        custom.into_iter().partition(|(name, _)| route_header_names.iter().any(|route| route == name));

    // Reserve one attribute for the `headers` JSON object.
    let room = MAX_ATTRIBUTES - 1 - content.len();
    let layout = Layout::new(system, route_headers, event_headers, room, rules);
    if rules.must_be_filterable && route_header_names.is_empty() {
        layout.check_filters_miss_nothing()?;
    }

    let headers = layout.system.into_iter().chain(content).chain(layout.custom);
    let mut attributes: Vec<Attribute> = headers.map(|header| rules.encode(header)).collect();
    attributes.push(rules.pack(&layout.packed)?);
    Ok(attributes)
}

/// Returns the format's headers. SQS rejects empty values, so an empty one is represented by omitting its attribute.
fn system_headers<'a>(message: &'a Message<'_>) -> Vec<Header<'a>> {
    let non_empty = message.system.iter().filter(|(_, value)| !value.is_empty());
    non_empty.map(|(name, value)| (name.as_ref(), value.as_ref())).collect()
}

/// Returns the headers that describe the body.
fn content_headers<'a>(message: &'a Message<'_>, rules: Rules) -> Vec<Header<'a>> {
    let mut headers = Vec::new();
    if !message.content_type.is_empty() {
        headers.push((CONTENT_TYPE, &*message.content_type));
    }
    if rules.base64 {
        headers.push((CONTENT_ENCODING, BASE64));
    }
    headers
}

/// Decides which headers of a message get attributes of their own, and which go into [`PACKED_ATTRIBUTE`].
struct Layout<'a> {
    rules: Rules,
    /// The number of attributes that `system` and `custom` can take together. They never hold more.
    room: usize,
    /// The system headers that are attributes.
    system: Vec<Header<'a>>,
    /// The custom headers that are attributes.
    custom: Vec<Header<'a>>,
    /// The content of [`PACKED_ATTRIBUTE`].
    packed: BTreeMap<&'a str, &'a str>,
}

impl<'a> Layout<'a> {
    /// Fills `room` in three steps. In each, the headers get attributes in order until the room runs out.
    /// 1. System headers come first.
    /// 2. Route headers follow. They displace system headers that do not identify the event, such as `created-at`.
    /// 3. Event headers get what is left. On SNS, they displace the system headers that [give way](gives_way).
    fn new(
        mut system: Vec<Header<'a>>,
        mut route_headers: Vec<Header<'a>>,
        mut event_headers: Vec<Header<'a>>,
        room: usize,
        rules: Rules,
    ) -> Self {
        // The last headers are the first to be packed, so put those last that a filter policy does not need.
        if rules.must_be_filterable {
            move_to_end(&mut system, gives_way);
            move_to_end(&mut system, |name| name == PARTITION_KEY);
            move_to_end(&mut route_headers, is_trace_context);
            move_to_end(&mut event_headers, gives_way);
        }

        let mut layout = Self { rules, room, system: Vec::new(), custom: Vec::new(), packed: BTreeMap::new() };
        layout.add_system_headers(system);
        layout.add_route_headers(route_headers);
        layout.add_event_headers(event_headers);
        layout
    }

    /// Makes attributes of the first system headers. Packs those beyond `room`, even if they identify the event.
    fn add_system_headers(&mut self, mut headers: Vec<Header<'a>>) {
        let excess = headers.split_off(self.room.min(headers.len()));
        self.packed.extend(excess);
        self.system = headers;
    }

    /// Makes attributes of as many route headers as possible, because a route sets them for consumers that do not read
    /// [`PACKED_ATTRIBUTE`]. Also packs all of them, so a consumer that does read it finds them there either way.
    fn add_route_headers(&mut self, mut headers: Vec<Header<'a>>) {
        self.packed.extend(headers.iter().copied());
        headers.retain(|header| self.rules.can_be_attribute(*header));

        self.make_room_for(headers.len(), |name| !IDENTIFYING.contains(&name));
        headers.truncate(self.room - self.system.len());
        self.custom = headers;
    }

    /// Packs the system headers that `can_pack` selects, from the last, until `count` more attributes fit.
    fn make_room_for(&mut self, count: usize, can_pack: impl Fn(&str) -> bool) {
        for index in (0..self.system.len()).rev() {
            let (name, value) = self.system[index];
            let lacks_room = self.system.len() + self.custom.len() + count > self.room;
            if lacks_room && can_pack(name) {
                self.system.remove(index);
                self.packed.insert(name, value);
            }
        }
    }

    /// Gives the remaining room to the event headers that need an attribute, and packs the others. If the message must
    /// be filterable, all of them need one, because a filter policy may read any. Otherwise only the trace context
    /// does.
    fn add_event_headers(&mut self, headers: Vec<Header<'a>>) {
        if self.rules.must_be_filterable {
            let count = headers.iter().filter(|header| self.rules.filter_may_read(**header)).count();
            self.make_room_for(count, gives_way);
        }

        for (name, value) in headers {
            let has_room = self.system.len() + self.custom.len() < self.room;
            let needs_attribute = self.rules.must_be_filterable || is_trace_context(name);

            if has_room && needs_attribute && self.rules.can_be_attribute((name, value)) {
                self.custom.push((name, value));
            } else {
                self.packed.insert(name, value);
            }
        }
    }

    fn check_filters_miss_nothing(&self) -> Result<(), PublishError> {
        let hidden = self.packed.iter().find(|&(&name, &value)| self.rules.filter_may_read((name, value)));
        let Some((name, _)) = hidden else { return Ok(()) };

        Err(rejected(format!(
            "the header `{name}` does not fit into SNS's {MAX_ATTRIBUTES} attributes, so a filter policy could drop the \
             event; write fewer headers, or list those that filters read in the route's `headers`"
        )))
    }
}

/// Decides whether and how one message's headers become attributes.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    /// Whether the body is encoded in base64.
    pub(crate) base64: bool,
    /// Whether filter policies must be able to match the attributes, which is so on SNS and not on SQS.
    pub(crate) must_be_filterable: bool,
}

impl Rules {
    /// Whether an attribute value can contain the character without percent-encoding. SQS accepts only the characters
    /// that are valid in XML.
    fn allows_unencoded(self, c: char) -> bool {
        if self.must_be_filterable { is_filterable_char(c) } else { is_valid_xml_char(c) }
    }

    fn encode(self, (name, value): Header<'_>) -> Attribute {
        (name.to_owned(), encode_header(name, value, |c| self.allows_unencoded(c)).into_owned())
    }

    /// Whether a custom header can be an attribute of its own.
    fn can_be_attribute(self, (name, value): Header<'_>) -> bool {
        // The attribute `content-encoding: base64` tells the decoder that the body is encoded. A custom header of that
        // name would clash with it if the body is encoded, and would be mistaken for it if its value is `base64`.
        let clashes_with_marker =
            name.eq_ignore_ascii_case(CONTENT_ENCODING) && (self.base64 || value.eq_ignore_ascii_case(BASE64));
        let is_reserved = name.eq_ignore_ascii_case(PACKED_ATTRIBUTE) || clashes_with_marker;

        let breaks_filters = self.must_be_filterable && !is_filterable_once_encoded(name, value);

        is_legal_name(name) && !is_reserved && !value.is_empty() && !breaks_filters
    }

    /// Whether a filter policy may depend on the header. None can depend on a header that never is an attribute.
    fn filter_may_read(self, (name, value): Header<'_>) -> bool {
        !gives_way(name) && self.can_be_attribute((name, value))
    }

    /// Returns the attribute [`PACKED_ATTRIBUTE`].
    fn pack(self, headers: &BTreeMap<&str, &str>) -> Result<Attribute, PublishError> {
        let json = serde_json::to_string(headers)
            .map_err(|error| rejected("the headers could not be written as JSON".to_owned()).with_source(error))?;
        let mut json = escape_json(&json);

        if self.must_be_filterable {
            // JSON contains quotes, which SNS cannot filter, so percent-encode the whole object. Encode `{` too: the
            // value then starts with `%`, which tells the decoder that it is encoded.
            json = encode_header(PACKED_ATTRIBUTE, &json, |c| c != '{' && is_filterable_char(c)).into_owned();
        }
        Ok((PACKED_ATTRIBUTE.to_owned(), json))
    }
}

/// Moves the headers whose names match to the end, and otherwise keeps the order.
fn move_to_end(headers: &mut [Header<'_>], matches: impl Fn(&str) -> bool) {
    // The sort is stable, and `false` sorts first.
    headers.sort_by_key(|(name, _)| matches(name));
}

/// Whether a header is packed to make room for those that select subscriptions. It then traces the event, gives its
/// time, repeats another header or is renamed.
fn gives_way(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_tracing = name == B3 || TRACING_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    is_tracing || TIMES.contains(&name.as_str()) || name == PARTITION_KEY || name.starts_with(RENAMED_PREFIX)
}

fn is_trace_context(name: &str) -> bool {
    TRACE_CONTEXT.iter().any(|trace| name.eq_ignore_ascii_case(trace))
}

/// Whether a JSON string can contain the character unescaped. SNS requires that of the attribute values of a message
/// that it filters, and otherwise does not deliver the message to the subscription.
fn is_filterable_char(c: char) -> bool {
    is_valid_xml_char(c) && c >= ' ' && c != '"' && c != '\\'
}

/// Whether a header's encoded value is filterable. `encode_header` leaves the W3C headers `baggage` and `tracestate` as
/// they are, so even their encoded values can contain characters that would break a filter policy.
fn is_filterable_once_encoded(name: &str, value: &str) -> bool {
    let encoded = encode_header(name, value, is_filterable_char);
    encoded.chars().all(is_filterable_char)
}

/// Returns the size that SQS counts for the attributes: their names, types and values.
pub(crate) fn size_in_bytes(attributes: &[Attribute]) -> usize {
    attributes.iter().map(|(name, value)| name.len() + STRING.len() + value.len()).sum()
}

/// Whether `name` is a valid SQS attribute name.
fn is_legal_name(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
        && !name.starts_with('.')
        && !name.ends_with('.')
        && !name.contains("..")
        && !RESERVED_PREFIXES.iter().any(|prefix| lower.starts_with(prefix))
}

#[cfg(test)]
mod tests;
