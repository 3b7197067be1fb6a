//! Encodes an event as an SQS message. Performs no I/O and does not read the clock.

pub(crate) mod attributes;
mod body;

use std::fmt::Write as _;

use outbox_core::wire::{self, Format};
use outbox_core::{Envelope, Payload, PublishError};
use sha2::{Digest, Sha256};

use self::attributes::Attribute;
use self::body::{Body, Content, body};
use crate::config::SqsConfig;
use crate::error::rejected;

/// The prefix of CloudEvents attribute names, as in the HTTP and NATS bindings.
pub(crate) const CLOUDEVENTS_PREFIX: &str = "ce-";
/// The maximum length of a `MessageGroupId`, which must be printable ASCII without spaces:
/// <https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_SendMessage.html>.
const MAX_GROUP_BYTES: usize = 128;
/// The prefix of a hashed group ID, used when the aggregate ID is not a valid `MessageGroupId`.
const HASHED_GROUP: &str = "sha256-";

/// A message ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) body: String,
    pub(crate) attributes: Vec<Attribute>,
    /// Set only for a FIFO queue.
    pub(crate) fifo: Option<Fifo>,
    /// The message group ID for fair queuing in a standard queue.
    pub(crate) tenant: Option<String>,
    /// The size that SQS counts toward its limit: the body plus the names, types and values of the attributes.
    pub(crate) bytes: usize,
}

/// The message parameters that a FIFO queue requires. They are omitted for a standard queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fifo {
    pub(crate) group_id: String,
    pub(crate) deduplication_id: String,
}

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the payload is empty or the message exceeds `max_message_bytes`.
pub(crate) fn encode(event: &Envelope, config: &SqsConfig) -> Result<Message, PublishError> {
    let rendered = config.format.render(event, CLOUDEVENTS_PREFIX);
    let max = config.max_message_bytes;
    if rendered.body.len() > max {
        // Reject the event before encoding its body, which would copy a potentially huge payload.
        let attributes = attributes::bytes(&attributes::attributes(&rendered, false)?);
        return Err(too_large(rendered.body.len(), attributes, max));
    }
    let (text, base64) = match body(&rendered.body, content(event, &rendered, &config.format))? {
        Body::Text(text) => (text, false),
        Body::Base64(text) => (text, true),
    };
    let attributes = attributes::attributes(&rendered, base64)?;
    let bytes = text.len() + attributes::bytes(&attributes);
    if bytes > max {
        return Err(too_large(text.len(), bytes - text.len(), max));
    }
    let fifo = config
        .is_fifo()
        .then(|| Fifo { group_id: group_id(&event.aggregate_id), deduplication_id: event.event_id.to_string() });
    let tenant = config.tenant_header.as_deref().and_then(|name| event.header(name)).map(group_id);
    Ok(Message { body: text, attributes, fifo, tenant, bytes })
}

/// Determines whether the body may be escaped as JSON. JSON that the event stores as raw bytes is preserved exactly,
/// because it may be signed.
fn content(event: &Envelope, rendered: &wire::Message<'_>, format: &Format) -> Content {
    let essence = rendered.content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_json = essence == "application/json" || essence.ends_with("+json");
    let is_payload = *format == Format::Plain || rendered.body == *event.payload.data();
    let is_opaque = matches!(event.payload, Payload::Bytes { .. }) && is_payload;
    if is_json && !is_opaque { Content::Json } else { Content::Opaque }
}

/// Returns the aggregate ID if it is a valid group ID, and its hash otherwise. The mapping must stay the same across
/// relays and releases.
fn group_id(aggregate_id: &str) -> String {
    let fits =
        (1..=MAX_GROUP_BYTES).contains(&aggregate_id.len()) && aggregate_id.chars().all(|c| c.is_ascii_graphic());
    // An ID that starts with the hash prefix is hashed too, so that it cannot collide with another ID's hash.
    if fits && !aggregate_id.starts_with(HASHED_GROUP) {
        return aggregate_id.to_owned();
    }
    let mut hashed = HASHED_GROUP.to_owned();
    for byte in Sha256::digest(aggregate_id) {
        let _ = write!(hashed, "{byte:02x}"); // writing to a String can't fail
    }
    hashed
}

fn too_large(body: usize, attributes: usize, max: usize) -> PublishError {
    let sum = body + attributes;
    rejected(format!(
        "the message has {sum} bytes ({body} of body, {attributes} of attributes), max_message_bytes allows {max}"
    ))
}

#[cfg(test)]
mod tests;
