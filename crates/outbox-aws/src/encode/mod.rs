//! Encodes an event as an SQS or SNS message. Performs no I/O and does not read the clock.
//!
//! Both services accept only text, so a binary body is sent as base64. Headers become message attributes. On a FIFO
//! queue or topic, the aggregate ID becomes the message group, within which the service keeps order.

pub(crate) mod attributes;
mod body;

use std::collections::HashMap;

use aws_smithy_types::error::operation::BuildError;
use outbox_core::unstable::route_headers;
use outbox_core::wire::{self, Format};
use outbox_core::{Envelope, Payload, PublishError};
use sha2::{Digest, Sha256};

use self::attributes::Rules;
pub use self::attributes::{Attribute, STRING};
use self::body::{Body, Content, body};
use crate::error::{Service, rejected};

/// The prefix of CloudEvents attribute names, as in the HTTP and NATS bindings.
pub(crate) const CLOUDEVENTS_PREFIX: &str = "ce-";
/// The maximum length of a `MessageGroupId`, which must be printable ASCII without spaces:
/// <https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_SendMessage.html>.
const MAX_GROUP_BYTES: usize = 128;
/// The prefix of a hashed group ID, used when the aggregate ID is not a valid `MessageGroupId`.
const HASHED_GROUP: &str = "sha256-";

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the payload is empty, the message exceeds `max_message_bytes`, or a header that SNS filters
/// may read has no room among the attributes.
pub fn encode(event: &Envelope, encoding: &Encoding<'_>) -> Result<Message, PublishError> {
    let rendered = encoding.format.render(event, CLOUDEVENTS_PREFIX);
    if rendered.body.is_empty() {
        let service = encoding.service.name.to_ascii_uppercase();
        return Err(rejected(format!("the payload is empty; {service} does not accept empty messages")));
    }

    let route_header_names = route_headers(event);
    let max_bytes = encoding.max_message_bytes;

    // Reject an oversized event before encoding its body, which would copy a potentially huge payload. The attributes
    // are built here only to state their size in the error.
    if rendered.body.len() > max_bytes {
        let rules = Rules { base64: false, must_be_filterable: encoding.is_filtered };
        let attributes = attributes::attributes(&rendered, route_header_names, rules)?;
        return Err(too_large(rendered.body.len(), attributes::size_in_bytes(&attributes), max_bytes));
    }

    let encoded = body(&rendered.body, content_kind(event, &rendered, encoding.format));
    let rules = Rules { base64: matches!(encoded, Body::Base64(_)), must_be_filterable: encoding.is_filtered };
    let attributes = attributes::attributes(&rendered, route_header_names, rules)?;
    let body = encoded.into_string();

    let attribute_bytes = attributes::size_in_bytes(&attributes);
    let bytes = body.len() + attribute_bytes;
    if bytes > max_bytes {
        return Err(too_large(body.len(), attribute_bytes, max_bytes));
    }

    let group_id = group_key(event, encoding).map(group_id);
    let deduplication_id = encoding.is_fifo.then(|| event.send_key(encoding.destination).to_string());
    Ok(Message { body, attributes, group_id, deduplication_id, bytes })
}

/// Returns the attributes of an event whose body is text.
#[must_use]
pub fn attributes_of(event: &Envelope, format: &Format, is_filtered: bool) -> Vec<Attribute> {
    let rendered = format.render(event, CLOUDEVENTS_PREFIX);
    let rules = Rules { base64: false, must_be_filterable: is_filtered };
    attributes::attributes(&rendered, route_headers(event), rules).unwrap_or_default()
}

/// The settings that determine how events are encoded.
#[derive(Debug, Clone, Copy)]
pub struct Encoding<'a> {
    /// The service that receives the messages.
    pub service: &'a Service,
    /// The queue or topic, for the send key. SNS passes a message's deduplication ID on to the queues that subscribe.
    pub destination: &'a str,
    /// The message format.
    pub format: &'a Format,
    /// The maximum size of a message.
    pub max_message_bytes: usize,
    /// Whether the destination is a FIFO queue or topic.
    pub is_fifo: bool,
    /// The header whose value is the message group ID of a standard queue or topic.
    pub tenant_header: Option<&'a str>,
    /// Whether SNS filter policies must be able to match the attributes.
    pub is_filtered: bool,
}

/// A message ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The body, as text or base64.
    pub body: String,
    /// At most ten attributes, all of type [`STRING`].
    pub attributes: Vec<Attribute>,
    /// The `MessageGroupId`: the aggregate in a FIFO destination, and the tenant, if any, in a standard one.
    pub group_id: Option<String>,
    /// The `MessageDeduplicationId`, which is the send key. Set only for a FIFO destination.
    pub deduplication_id: Option<String>,
    /// The size that counts toward the service's limit: the body plus the names, types and values of the attributes.
    pub bytes: usize,
}

impl Message {
    /// Returns the attributes by name, with each value converted to the type of a service's SDK.
    ///
    /// # Errors
    /// Returns the first error of `convert`.
    pub fn attribute_map<Value>(
        &self,
        convert: impl Fn(&str) -> Result<Value, BuildError>,
    ) -> Result<HashMap<String, Value>, BuildError> {
        let mut map = HashMap::with_capacity(self.attributes.len());
        for (name, value) in &self.attributes {
            map.insert(name.clone(), convert(value)?);
        }
        Ok(map)
    }
}

/// Determines whether the body is JSON in which characters that SQS forbids may be replaced by escape sequences, which
/// avoids base64. JSON that the event stores as raw bytes is preserved exactly, because it may be signed.
fn content_kind(event: &Envelope, rendered: &wire::Message<'_>, format: &Format) -> Content {
    let media_type = rendered.content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_json = media_type == "application/json" || media_type.ends_with("+json");

    let body_is_payload = *format == Format::Plain || rendered.body == *event.payload.data();
    let is_raw_bytes = matches!(event.payload, Payload::Bytes { .. }) && body_is_payload;

    if is_json && !is_raw_bytes { Content::Json } else { Content::Opaque }
}

/// Returns the value that selects the message's group: the aggregate ID in a FIFO destination, and the tenant, if any,
/// in a standard one.
fn group_key<'a>(event: &'a Envelope, encoding: &Encoding<'_>) -> Option<&'a str> {
    if encoding.is_fifo {
        return Some(&event.aggregate_id);
    }
    encoding.tenant_header.and_then(|name| event.header(name))
}

/// Returns `key` if it is a valid group ID, and its hash otherwise. The mapping must stay the same across relays and
/// releases.
fn group_id(key: &str) -> String {
    let is_valid = (1..=MAX_GROUP_BYTES).contains(&key.len()) && key.chars().all(|c| c.is_ascii_graphic());
    // An ID that starts with the hash prefix is hashed too, so that it cannot collide with another ID's hash.
    if is_valid && !key.starts_with(HASHED_GROUP) {
        return key.to_owned();
    }

    format!("{HASHED_GROUP}{}", hex::encode(Sha256::digest(key)))
}

fn too_large(body: usize, attributes: usize, max: usize) -> PublishError {
    let sum = body + attributes;
    rejected(format!(
        "the message has {sum} bytes ({body} of body, {attributes} of attributes), max_message_bytes allows {max}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ids_are_valid_and_stable() {
        let check = |aggregate_id: &str, expected: &str| {
            let found = group_id(aggregate_id);
            assert_eq!(found, expected);
            assert!(found.len() <= 128 && found.chars().all(|c| c.is_ascii_graphic()));
        };
        // The hash of a single space, computed independently with `printf ' ' | sha256sum`.
        let hash_of_blank = "sha256-36a9e7f1c95b82ffb99743e0c5c4ce95d83c9a430aac59f84ef3cbfab6145068";
        check("42", "42");
        check("!\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~", "!\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~");
        check(&"x".repeat(128), &"x".repeat(128));
        check(" ", hash_of_blank);
        let hashed = ["", "a b", "a\u{7f}", "\u{fc}", "\u{1f600}", "e\u{301}", "\u{e9}", hash_of_blank];
        let mut seen: Vec<_> = hashed.iter().map(|id| group_id(id)).chain([group_id(&"x".repeat(129))]).collect();
        assert!(seen.iter().all(|id| id.len() == 71 && id.starts_with("sha256-")));
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), hashed.len() + 1, "different ids are different groups");
    }
}
