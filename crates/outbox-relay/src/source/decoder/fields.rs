//! Builds an event from another producer's message, as a configured [`MessageMapping`] says.
//!
//! For each field of the event, the mapping names the part of the message that has it, such as a header or the JSON
//! body, or gives a constant. It can list several parts, and the first that has a value is used.
//!
//! For a field that the mapping leaves out, a CloudEvent keeps its own value. Any other message gets a default:
//!
//! | Field | Default |
//! |---|---|
//! | Event ID | The message's position in the broker |
//! | Event type | Its topic |
//! | Aggregate type | The one that the consumer's handler for the event type declares |
//! | Aggregate ID | Its key |
//! | Payload | Its body |

use std::time::SystemTime;

use outbox_core::mapping::{Field, MessageMapping, Part};
use outbox_core::wire::{Received, restore_names};
use outbox_core::{Delivery, EventId, Headers, NewEvent, parse_rfc3339};

use super::aggregate_type::{self, AggregateTypesFor};
use super::identity::{Identity, TypeSource};
use super::lookup;
use super::message::{self, RawMessage};
use super::reason::Reason;
use super::{Decoded, id, payload};

/// Reads one message with a mapping.
pub(super) struct MappedReader<'a> {
    pub(super) mapping: &'a MessageMapping,
    pub(super) message: &'a RawMessage,
    /// The event as it was read without the mapping, if the message is a CloudEvent.
    pub(super) cloudevent: Option<&'a Received>,
    /// The aggregate type that the format has found, as in a Debezium topic.
    pub(super) default_aggregate_type: Option<&'a str>,
}

impl MappedReader<'_> {
    /// Builds the event. `aggregate_types_for` returns the aggregate types for which an event type has a handler.
    pub(super) fn read(&self, aggregate_types_for: AggregateTypesFor<'_, '_>) -> Result<Decoded, Reason> {
        let identity = Identity::read(self.mapping, self.message, self.cloudevent)?;
        let event_type = self.event_type()?;
        let aggregate_type = self.aggregate_type(&event_type.name, aggregate_types_for)?;
        let aggregate_id = self.aggregate_id(identity.event_id)?;
        let payload = payload::read(self.mapping, self.message, self.cloudevent)?;

        let content = NewEvent::new(aggregate_type, aggregate_id, event_type.name, payload);
        let mut event = Received::new(identity.event_id, content);
        event.created_at = self.created_at()?;
        event.headers = self.headers();
        if let Some(original_id) = identity.original_id() {
            event.headers.insert(id::ID_HEADER.to_owned(), id::hash_if_long_or_blank(original_id));
        }

        // Another producer may give one ID to different events. Say what else to compare before this one is dropped as
        // a duplicate.
        let mut decoded = Decoded::from(Delivery::Event(event));
        decoded.compared_fields = identity.compared_fields(event_type.source);
        decoded.variant = identity.compared_exchange(self.mapping, self.message);
        Ok(decoded)
    }

    fn event_type(&self) -> Result<EventType, Reason> {
        if let Some(field) = &self.mapping.event_type {
            let found = lookup::require("event_type", field, self.message)?;
            let source = match found.part() {
                Part::Topic | Part::Value(_) => TypeSource::TopicOrConstant,
                _ => TypeSource::Message,
            };
            return Ok(EventType { name: found.text(), source });
        }

        if let Some(event) = self.cloudevent {
            return Ok(EventType { name: event.event_type.clone(), source: TypeSource::Message });
        }

        let topic_field = Field::from(Part::Topic);
        let topic = lookup::find(&topic_field, self.message).ok_or(Reason::NoTopic)?;
        Ok(EventType { name: topic.text(), source: TypeSource::TopicOrConstant })
    }

    fn aggregate_type(
        &self,
        event_type: &str,
        aggregate_types_for: AggregateTypesFor<'_, '_>,
    ) -> Result<String, Reason> {
        match (&self.mapping.aggregate_type, self.default_aggregate_type) {
            (Some(field), _) => Ok(lookup::require("aggregate_type", field, self.message)?.text()),
            (None, Some(name)) => Ok(name.to_owned()),
            (None, None) => Ok(aggregate_type::choose_by_handler(event_type, aggregate_types_for)?.to_owned()),
        }
    }

    fn aggregate_id(&self, event_id: EventId) -> Result<String, Reason> {
        if self.mapping.unordered {
            return Ok(self.unordered_aggregate_id(event_id));
        }

        match (&self.mapping.aggregate_id, self.cloudevent) {
            (Some(field), _) => {
                let found = lookup::require("aggregate_id", field, self.message)?;
                Ok(id::hash_if_long_or_blank(&found.text()))
            }
            (None, Some(event)) => Ok(event.aggregate_id.clone()),
            (None, None) => {
                let key = message::key(self.message).ok_or(Reason::NoKey)?;
                Ok(id::hash_if_long_or_blank(&key))
            }
        }
    }

    /// Gives the event an aggregate of its own, so that it waits for no other event. That is the event ID, combined
    /// with the key by which the event would otherwise be ordered.
    fn unordered_aggregate_id(&self, event_id: EventId) -> String {
        let message_key = message::key(self.message);
        let message_key = message_key.as_deref();
        let ordering_key = match self.cloudevent {
            // This is the precedence with which an ordered CloudEvent gets its aggregate ID.
            Some(event) => event.header("ce-partitionkey").or(message_key).or(event.header("ce-subject")),
            None => message_key,
        };

        match ordering_key {
            // If a producer gives one ID to messages with different keys, they get different aggregates, and so are not
            // taken for duplicates.
            Some(key) => id::derived_id(&event_id.to_string(), key).to_string(),
            None => event_id.to_string(),
        }
    }

    fn created_at(&self) -> Result<Option<SystemTime>, Reason> {
        let Some(text) = lookup::optional_text(self.mapping.created_at.as_ref(), self.message) else {
            return Ok(self.cloudevent.and_then(|event| event.created_at));
        };

        let time = parse_rfc3339(&text).ok_or(Reason::InvalidCreatedAt)?;
        Ok(Some(time))
    }

    /// Returns the message's headers, except those that the payload already holds.
    fn headers(&self) -> Headers {
        let mut headers = match self.cloudevent {
            Some(event) => event.headers.clone(),
            None => {
                let mut headers = self.message.headers.clone();
                headers.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));
                restore_names(&mut headers);
                headers
            }
        };

        if let Some(payload_header) = payload::whole_header(self.mapping, self.message) {
            headers.retain(|name, _| !name.eq_ignore_ascii_case(payload_header));
        }
        headers
    }
}

struct EventType {
    name: String,
    source: TypeSource,
}
