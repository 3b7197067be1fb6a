//! The result of decoding a message, with the facts that decide its final ID when it is stored.

use outbox_core::Delivery;
use outbox_core::unstable::UNDECODABLE;
use outbox_core::wire::Received;
use outbox_pg::inbox::EventIdentity;
use outbox_pg::unstable::Incoming;

/// A message that is ready to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::source) struct Decoded {
    pub(in crate::source) delivery: Delivery,
    /// What tells this message apart from others with the same event ID, beyond the event's own fields.
    pub(in crate::source) variant: Option<Variant>,
    /// The fields that tell events apart if another producer has given them one ID. It is empty for any other ID. All
    /// fields are then compared, but only with an inbox entry that has a fingerprint.
    pub(in crate::source) compared_fields: &'static [EventField],
    /// The hash of the message, unless the subscriber has decoded it.
    pub(in crate::source) message_hash: Option<u128>,
    /// The hash of the payload, if the message has the relay's own headers and the subscription has a mapping.
    pub(in crate::source) payload_hash: Option<u128>,
}

impl Decoded {
    /// Returns the event and what the inbox compares of it, or `None` if the message is undecodable.
    pub(in crate::source) fn event_and_identity(&self) -> Option<(&Received, EventIdentity)> {
        let Delivery::Event(event) = &self.delivery else { return None };

        let identity = EventIdentity::from(event).with_message(self.message_hash).with_payload(self.payload_hash);
        match self.compared_fields {
            // Placeholders with one ID may have different types, so only the same message is a duplicate.
            _ if event.event_type == UNDECODABLE => Some((event, identity.with_message_as_type())),
            [EventField::AggregateId] => Some((event, identity.without_types())),
            _ => Some((event, identity)),
        }
    }

    pub(in crate::source) fn incoming(&self) -> Incoming<'_> {
        Incoming { delivery: &self.delivery, identity: self.event_and_identity().map(|(_, identity)| identity) }
    }
}

impl From<Delivery> for Decoded {
    fn from(delivery: Delivery) -> Self {
        Self { delivery, variant: None, compared_fields: &[], message_hash: None, payload_hash: None }
    }
}

/// A part of a message's identity that its event ID does not contain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::source) enum Variant {
    /// The ID that the mapping finds in a message with the relay's own headers, which may have been copied.
    MappedId(String),
    /// The exchange of a RabbitMQ message without a routing key. Its event ID is derived from that empty key, so
    /// messages from different exchanges can get the same one.
    Exchange(String),
}

/// A field that is the same in every retry of an event. Two messages that differ in it are different events, even if
/// they have the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::source) enum EventField {
    AggregateId,
    EventType,
}
