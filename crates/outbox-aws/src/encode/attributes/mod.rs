//! Encodes headers as message attributes. SQS allows at most ten, restricts their names and rejects empty values.
//! SNS has the same rules for names and values, and discards a raw delivery to SQS that has more than ten attributes:
//! <https://docs.aws.amazon.com/sns/latest/dg/sns-message-attributes.html>.
//!
//! The emulators do not enforce these rules, so the unit tests of this module cover them.

use std::collections::BTreeMap;

use outbox_core::PublishError;
use outbox_core::wire::{Message, encode_header};

use super::body::{escape_json, is_xml};
use crate::error::rejected;

/// The maximum number of attributes per message. All limits in this module come from
/// <https://docs.aws.amazon.com/AWSSimpleQueueService/latest/SQSDeveloperGuide/sqs-message-metadata.html>.
pub(crate) const MAX_ATTRIBUTES: usize = 10;
const MAX_NAME_BYTES: usize = 256;
const RESERVED_PREFIXES: [&str; 2] = ["aws.", "amazon."];
/// The data type of all attributes.
pub const STRING: &str = "String";

/// The attribute that holds the event's custom headers as one JSON object when they do not all fit as attributes.
pub(crate) const HEADERS: &str = "headers";
const CONTENT_TYPE: &str = "content-type";
/// The attribute that marks a body as encoded in [`BASE64`].
pub(crate) const CONTENT_ENCODING: &str = "content-encoding";
pub(crate) const BASE64: &str = "base64";
/// Tracing tools expect these headers as attributes, so they are kept out of [`HEADERS`] if there is room.
const TRACE_CONTEXT: [&str; 2] = ["traceparent", "tracestate"];
/// Repeats `ce-subject`, so filter policies do not need it.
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

/// Returns a message's attributes, with the format's system headers first. `of_route` names the custom headers that
/// the route has set.
///
/// If any custom header does not fit, the custom headers move together into [`HEADERS`]. If the system headers alone
/// exceed the limit, the last of them move there too. The content type and encoding always remain attributes.
///
/// A filter policy cannot see into [`HEADERS`], so with `filtered` only the custom headers that do not fit move there,
/// starting with the trace context.
///
/// The route's headers exist for a consumer that does not read [`HEADERS`], so they are also attributes. They take the
/// room of any header that is not [`IDENTIFYING`].
///
/// # Errors
/// Returns `Rejected` if the headers cannot be serialized as JSON, which does not happen for strings.
pub(crate) fn attributes(
    message: &Message<'_>,
    of_route: &[String],
    base64: bool,
    filtered: bool,
) -> Result<Vec<Attribute>, PublishError> {
    let rules = Rules { base64, filtered };

    // SQS rejects empty values, so an empty system header is represented by omitting its attribute.
    let is_present = |(_, value): &Header<'_>| !value.is_empty();
    let encoding = base64.then_some((CONTENT_ENCODING, BASE64));
    let body: Vec<_> =
        [(CONTENT_TYPE, &*message.content_type)].into_iter().filter(is_present).chain(encoding).collect();
    let mut system: Vec<_> =
        message.system.iter().map(|(name, value)| (&**name, &**value)).filter(is_present).collect();
    let mut own = message.own.clone();

    let all_fit = own.iter().all(|header| rules.fits(*header));
    if all_fit && system.len() + body.len() + own.len() <= MAX_ATTRIBUTES {
        return Ok(system.into_iter().chain(body).chain(own).map(|header| rules.attribute(header)).collect());
    }

    if filtered {
        system.sort_by_key(|(name, _)| *name == PARTITION_KEY);
        own.sort_by_key(|(name, _)| is_trace(name));
    }
    // Reserve one attribute for the `headers` JSON object.
    let room = MAX_ATTRIBUTES - 1 - body.len();
    let mut packed: BTreeMap<&str, &str> = system.split_off(room.min(system.len())).into_iter().collect();

    let (mut separate, of_event): (Vec<_>, Vec<_>) =
        own.into_iter().partition(|(name, _)| of_route.iter().any(|route| route == name));
    packed.extend(separate.iter().copied());
    separate.retain(|header| rules.fits(*header));
    while system.len() + separate.len() > room
        && let Some(last) = system.iter().rposition(|(name, _)| !IDENTIFYING.contains(name))
    {
        let (name, value) = system.remove(last);
        packed.insert(name, value);
    }
    separate.truncate(room - system.len());

    for (name, value) in of_event {
        let has_room = system.len() + separate.len() < room;
        if has_room && rules.fits((name, value)) && (filtered || is_trace(name)) {
            separate.push((name, value));
        } else {
            packed.insert(name, value);
        }
    }

    let headers = system.into_iter().chain(body).chain(separate);
    let mut attributes: Vec<Attribute> = headers.map(|header| rules.attribute(header)).collect();
    attributes.push(rules.pack(&packed)?);
    Ok(attributes)
}

/// Decides whether and how one message's headers become attributes.
#[derive(Clone, Copy)]
struct Rules {
    base64: bool,
    filtered: bool,
}

impl Rules {
    fn carries(self, c: char) -> bool {
        if self.filtered { is_filterable(c) } else { is_xml(c) }
    }

    fn attribute(self, (name, value): Header<'_>) -> Attribute {
        (name.to_owned(), encode_header(name, value, |c| self.carries(c)).into_owned())
    }

    /// Whether a custom header can be an attribute of its own.
    fn fits(self, (name, value): Header<'_>) -> bool {
        // A custom `content-encoding` header must not clash with, or be mistaken for, the attribute of that name that
        // marks a base64 body.
        let is_coding =
            name.eq_ignore_ascii_case(CONTENT_ENCODING) && (self.base64 || value.eq_ignore_ascii_case(BASE64));
        let reserved = name.eq_ignore_ascii_case(HEADERS) || is_coding;

        // W3C headers are not percent-encoded, so they can contain characters that would break a filter policy.
        let is_carried = !self.filtered || encode_header(name, value, is_filterable).chars().all(is_filterable);

        !reserved && !value.is_empty() && is_legal_name(name) && is_carried
    }

    /// Returns the attribute [`HEADERS`].
    fn pack(self, headers: &BTreeMap<&str, &str>) -> Result<Attribute, PublishError> {
        let json = serde_json::to_string(headers)
            .map_err(|error| rejected("the headers could not be written as JSON".to_owned()).with_source(error))?;
        let mut json = escape_json(&json);

        if self.filtered {
            // The encoded `{` tells the decoder that the object is percent-encoded.
            json = encode_header(HEADERS, &json, |c| c != '{' && is_filterable(c)).into_owned();
        }
        Ok((HEADERS.to_owned(), json))
    }
}

fn is_trace(name: &str) -> bool {
    TRACE_CONTEXT.iter().any(|trace| name.eq_ignore_ascii_case(trace))
}

/// Whether a JSON string can contain the character unescaped. SNS requires that of the attribute values of a message
/// that it filters, and otherwise does not deliver the message to the subscription.
fn is_filterable(c: char) -> bool {
    is_xml(c) && c >= ' ' && c != '"' && c != '\\'
}

/// Returns the size that SQS counts for the attributes: their names, types and values.
pub(crate) fn bytes(attributes: &[Attribute]) -> usize {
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
