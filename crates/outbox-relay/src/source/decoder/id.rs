//! Event IDs for other producers' messages. They are stored, so the algorithm must not change.

use outbox_core::wire::{FORWARDED_HEADER, Received};
use outbox_core::{EventId, MAX_NAME_BYTES};
use outbox_pg::inbox::EventIdentity;
use sha2::{Digest as _, Sha256};
use uuid::{Builder, Uuid};

use super::message::RawMessage;

/// The header that keeps a producer's ID if the event has another. Change data capture uses the same one.
pub(in crate::source) const ID_HEADER: &str = "outbox-id";

/// The headers in which RabbitMQ counts a message's deliveries.
const DELIVERY_HEADERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];

/// Hashes the topic, key, headers and body. No mapping can tell two messages apart in which all of these are equal.
pub(super) fn message_hash(message: &RawMessage) -> u128 {
    let topic = message.origin.topic.as_deref().unwrap_or_default();
    let key = message.origin.key.as_deref().unwrap_or_default();

    let mut parts: Vec<&[u8]> = vec![topic.as_bytes(), key, &message.body];
    for (name, value) in &message.headers {
        if !DELIVERY_HEADERS.contains(&name.as_str()) {
            parts.extend([name.as_bytes(), value.as_bytes()]);
        }
    }
    for (name, value) in &message.binary_headers {
        parts.extend([name.as_bytes(), &value[..]]);
    }
    EventIdentity::hash_message(parts)
}

/// Identifies a message by its position. The body is included because a recreated topic repeats positions.
pub(super) fn derived_from_position(message: &RawMessage) -> EventId {
    let Some(position) = &message.origin.position else { return EventId::from_uuid(Uuid::now_v7()) };

    let topic = message.origin.topic.as_deref().unwrap_or_default();
    hashed(&[topic.as_bytes(), position.as_bytes(), &message.body])
}

/// Like [`derived_from_position`], but also distinct between brokers. `scope` stands for the broker's address.
pub(super) fn derived_from_scoped_position(scope: Option<&str>, message: &RawMessage) -> EventId {
    let scope = scope.or(message.origin.server()).unwrap_or_default();
    let key = message.origin.key.as_deref().unwrap_or_default();
    hashed(&[scope.as_bytes(), key, derived_from_position(message).as_uuid().as_bytes()])
}

/// Returns `name`, or its hash if the table would not accept it as an aggregate ID.
pub(super) fn hash_if_long_or_blank(name: &str) -> String {
    if name.len() > MAX_NAME_BYTES || name.trim().is_empty() {
        derived_id("", name).to_string()
    } else {
        name.to_owned()
    }
}

/// Derives an event ID from an ID of any form that is unique within `source`. The result is the same in every release.
#[must_use]
pub fn derived_id(source: &str, id: &str) -> EventId {
    hashed(&[source.as_bytes(), id.as_bytes()])
}

/// Gives a decoded event another ID.
pub(in crate::source) fn replace_id(event: &mut Received, id: EventId) {
    event.event_id = id;

    // This header marks a received CloudEvent, and counts only while its value is the event's ID.
    if let Some(forwarded) = event.headers.get_mut(FORWARDED_HEADER) {
        *forwarded = id.to_string();
    }
}

/// Returns a UUID made from the first 16 bytes of the parts' SHA-256.
fn hashed(parts: &[&[u8]]) -> EventId {
    let mut hash = Sha256::new();
    for part in parts {
        // The length keeps `["ab", "c"]` apart from `["a", "bc"]`.
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let digest = hash.finalize();

    let first_bytes = std::array::from_fn(|at| digest[at]);
    EventId::from_uuid(Builder::from_custom_bytes(first_bytes).into_uuid())
}
