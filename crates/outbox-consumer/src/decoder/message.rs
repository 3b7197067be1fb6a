//! A message in another producer's format.

use std::fmt;

use bytes::Bytes;
use outbox_core::{EventId, Headers, Origin};
use sha2::{Digest as _, Sha256};
use uuid::{Builder, Uuid};

/// The argument of a [mapping](crate::ConsumerBuilder::with_mapping).
pub struct Message {
    pub(super) headers: Headers,
    pub(super) body: Bytes,
    pub(super) origin: Origin,
}

impl Message {
    /// Returns the body, which is empty for a Kafka tombstone.
    #[must_use]
    pub const fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the headers whose values are text.
    #[must_use]
    pub const fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Looks up a header case-insensitively.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns the Kafka topic, NATS subject, RabbitMQ routing key, Redis stream or SQS queue name.
    #[must_use]
    pub fn topic(&self) -> Option<&str> {
        self.origin.topic.as_deref()
    }

    /// Returns the Kafka key or SQS message group.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.origin.key.as_deref()
    }

    /// Identifies the message by its position. The body is included because a recreated topic repeats positions.
    pub(super) fn id(&self) -> EventId {
        match &self.origin.position {
            Some(position) => hashed(&[self.topic().unwrap_or_default().as_bytes(), position.as_bytes(), &self.body]),
            None => EventId::from_uuid(Uuid::now_v7()),
        }
    }
}

/// Shows the length of the body, never its content.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message").field("topic", &self.topic()).field("bytes", &self.body.len()).finish_non_exhaustive()
    }
}

/// Derives an event ID from an ID of any form that is unique within `source`. The result is the same in every release.
#[must_use]
pub fn derived_id(source: &str, id: &str) -> EventId {
    hashed(&[source.as_bytes(), id.as_bytes()])
}

fn hashed(parts: &[&[u8]]) -> EventId {
    let add = |hash: Sha256, part: &&[u8]| hash.chain_update((part.len() as u64).to_be_bytes()).chain_update(part);
    let digest = parts.iter().fold(Sha256::new(), add).finalize();
    EventId::from_uuid(Builder::from_custom_bytes(std::array::from_fn(|at| digest[at])).into_uuid())
}
