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

/// An attribute name and value that are valid in SQS and SNS.
pub type Attribute = (String, String);

/// Returns a message's attributes, with the format's system headers first.
///
/// If any custom header does not fit, the custom headers move together into [`HEADERS`]. If the system headers alone
/// exceed the limit, the last of them move there too. The content type and encoding always remain attributes.
///
/// A filter policy cannot see into [`HEADERS`], so with `filtered` only the custom headers that do not fit move there,
/// starting with the trace context.
///
/// # Errors
/// Returns `Rejected` if the headers cannot be serialized as JSON, which does not happen for strings.
pub(crate) fn attributes(message: &Message<'_>, base64: bool, filtered: bool) -> Result<Vec<Attribute>, PublishError> {
    let carries: fn(char) -> bool = if filtered { is_filterable } else { is_xml };
    let attribute = |(name, value): (&str, &str)| (name.to_owned(), encode_header(name, value, carries).into_owned());
    let encoding = base64.then_some((CONTENT_ENCODING, BASE64));
    // SQS rejects empty values, so an empty system header is represented by omitting its attribute.
    let present = |(_, value): &(&str, &str)| !value.is_empty();
    let body = [(CONTENT_TYPE, &*message.content_type)].into_iter().filter(present).chain(encoding);
    let body: Vec<Attribute> = body.map(attribute).collect();
    let system = message.system.iter().map(|(name, value)| (&**name, &**value)).filter(present);
    let mut system: Vec<(&str, &str)> = system.collect();
    let fits = |name: &str, value: &str| {
        // A custom `content-encoding` header must not clash with, or be mistaken for, the attribute of that name that
        // marks a base64 body.
        let is_coding = name.eq_ignore_ascii_case(CONTENT_ENCODING) && (base64 || value.eq_ignore_ascii_case(BASE64));
        let reserved = name.eq_ignore_ascii_case(HEADERS) || is_coding;
        // W3C headers are not percent-encoded, so they can contain characters that would break a filter policy.
        let is_carried = !filtered || encode_header(name, value, carries).chars().all(carries);
        !reserved && !value.is_empty() && is_legal_name(name) && is_carried
    };
    let all_fit = message.own.iter().all(|(name, value)| fits(name, value));
    if all_fit && system.len() + body.len() + message.own.len() <= MAX_ATTRIBUTES {
        let own = message.own.iter().copied().map(attribute);
        return Ok(system.into_iter().map(attribute).chain(body).chain(own).collect());
    }
    let is_trace = |name: &str| TRACE_CONTEXT.iter().any(|trace| name.eq_ignore_ascii_case(trace));
    let mut own = message.own.clone();
    if filtered {
        system.sort_by_key(|(name, _)| *name == PARTITION_KEY);
        own.sort_by_key(|(name, _)| is_trace(name));
    }
    // Reserve one attribute for the `headers` JSON object.
    let room = MAX_ATTRIBUTES - 1 - body.len();
    let mut rest: BTreeMap<&str, &str> = system.split_off(room.min(system.len())).into_iter().collect();
    let mut attributes: Vec<Attribute> = system.into_iter().map(attribute).chain(body).collect();
    for (name, value) in own {
        let has_room = attributes.len() + 1 < MAX_ATTRIBUTES;
        if has_room && fits(name, value) && (filtered || is_trace(name)) {
            attributes.push(attribute((name, value)));
        } else {
            rest.insert(name, value);
        }
    }
    let json = serde_json::to_string(&rest)
        .map_err(|error| rejected("the headers could not be written as JSON".to_owned()).with_source(error))?;
    let json = escape_json(&json);
    // The encoded `{` tells the decoder that the object is percent-encoded.
    let json = if filtered { encode_header(HEADERS, &json, |c| c != '{' && carries(c)).into_owned() } else { json };
    attributes.push((HEADERS.to_owned(), json));
    Ok(attributes)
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
