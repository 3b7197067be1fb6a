//! Finds the event ID of another producer's message, as the configured mapping says.
//!
//! Other producers' IDs are not always unique, so this module also says what else a duplicate must match in. That
//! depends on where the ID comes from.

use outbox_core::EventId;
use outbox_core::mapping::{MessageMapping, Part};
use outbox_core::wire::Received;

use super::decoded::{EventField, Variant};
use super::id;
use super::lookup::{self, MissingField};
use super::message::{RawMessage, exchange_as_topic, exchange_for_position_id};

/// An event ID, and where it comes from.
pub(super) struct Identity {
    pub(super) event_id: EventId,
    id_source: IdSource,
}

impl Identity {
    /// `cloudevent` is the event as it was read without the mapping, if the message is a CloudEvent.
    pub(super) fn read(
        mapping: &MessageMapping,
        message: &RawMessage,
        cloudevent: Option<&Received>,
    ) -> Result<Self, MissingField> {
        let Some(field) = &mapping.event_id else {
            return Ok(match cloudevent {
                Some(event) => Self { event_id: event.event_id, id_source: IdSource::Producer },
                None => Self::from_position(mapping, message),
            });
        };

        let found = lookup::require("event_id", field, message)?;
        if *found.part() == Part::Position {
            return Ok(Self::from_position(mapping, message));
        }

        let text = found.text();
        if let Ok(event_id) = text.parse::<EventId>() {
            return Ok(Self { event_id, id_source: IdSource::Producer });
        }

        // An ID such as `42` is unique only within some scope, which is the topic by default. Both are hashed to a
        // UUID.
        let scope = mapping.id_scope.as_deref().or(message.origin.topic.as_deref()).unwrap_or_default();
        Ok(Self { event_id: id::derived_id(scope, &text), id_source: IdSource::Hashed { original: text } })
    }

    fn from_position(mapping: &MessageMapping, message: &RawMessage) -> Self {
        let event_id = id::derived_from_scoped_position(mapping.id_scope.as_deref(), message);
        Self { event_id, id_source: IdSource::Position }
    }

    /// Returns the producer's ID, if that is not a UUID and was hashed into one.
    pub(super) fn original_id(&self) -> Option<&str> {
        match &self.id_source {
            IdSource::Hashed { original } => Some(original),
            IdSource::Position | IdSource::Producer => None,
        }
    }

    /// Returns the fields to compare between two events with this ID. They are different events if they differ in at
    /// least one.
    pub(super) const fn compared_fields(&self, type_source: TypeSource) -> &'static [EventField] {
        match (&self.id_source, type_source) {
            // The ID is not the producer's.
            (IdSource::Position, _) => &[],
            (_, TypeSource::Message) => &[EventField::AggregateId, EventField::EventType],
            // One event can arrive through several topics or subscriptions and get a type from each, so another type
            // does not make it another event.
            (_, TypeSource::TopicOrConstant) => &[EventField::AggregateId],
        }
    }

    /// Returns the message's RabbitMQ exchange, if that must be compared too.
    ///
    /// A derived ID includes the topic. But a RabbitMQ message without a routing key has an empty topic, so messages
    /// from different exchanges can get the same ID.
    pub(super) fn compared_exchange(&self, mapping: &MessageMapping, message: &RawMessage) -> Option<Variant> {
        let exchange = match self.id_source {
            IdSource::Hashed { .. } if mapping.id_scope.is_none() => exchange_as_topic(message)?,
            // The same, except that a message without a message ID gets a random position, which is already unique.
            IdSource::Position => exchange_for_position_id(message)?,
            // These IDs do not depend on the topic.
            IdSource::Hashed { .. } | IdSource::Producer => return None,
        };
        Some(Variant::Exchange(exchange.to_owned()))
    }
}

enum IdSource {
    /// The message's position in the broker, such as its offset.
    Position,
    /// The producer's UUID, or a CloudEvent's ID.
    Producer,
    /// The hash of a producer's ID that is not a UUID.
    Hashed { original: String },
}

/// Where an event's type comes from.
#[derive(Clone, Copy)]
pub(super) enum TypeSource {
    /// The message names it, for example in a header or in its body.
    Message,
    /// It is the message's topic, or a constant in the mapping.
    TopicOrConstant,
}
