//! The result of decoding a message, with the facts that decide its final ID when it is stored.

use outbox_core::Delivery;

/// A message that is ready to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::source) struct Decoded {
    pub(in crate::source) delivery: Delivery,
    /// What tells this message apart from others with the same event ID, beyond the event's own fields.
    pub(in crate::source) variant: Option<Variant>,
    /// The fields that tell events apart if another producer has given them one ID.
    pub(in crate::source) compared_fields: &'static [EventField],
}

impl Decoded {
    /// Whether the event's ID depends on what the queue holds.
    pub(in crate::source) const fn is_provisional(&self) -> bool {
        !self.compared_fields.is_empty() || self.variant.is_some()
    }
}

impl From<Delivery> for Decoded {
    fn from(delivery: Delivery) -> Self {
        Self { delivery, variant: None, compared_fields: &[] }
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
