//! Reads a foreign message as a CloudEvent or with a mapping.
//!
//! A mapping searches untrusted JSON, so a body must pass `json::check_limits`, which bounds its size and depth, before
//! it is mapped.

use outbox_core::Delivery;
use outbox_core::mapping::MessageMapping;
use outbox_core::unstable::ANY_AGGREGATE;
use outbox_core::wire::{FORWARDED_HEADER, Format, Received};

use super::advice::with_advice;
use super::aggregate_type::{self, AggregateTypesFor};
use super::cloudevent::{self, CloudEvent, Parsing};
use super::decoded::Decoded;
use super::fields::MappedReader;
use super::message::{self, RawMessage};
use super::reason::Reason;
use super::{debezium, json};

/// The settings with which one subscription reads foreign messages.
pub(super) struct ForeignReader<'f, 'a> {
    pub(super) format: &'f Format,
    pub(super) mapping: Option<&'f MessageMapping>,
    pub(super) cloudevent_parsing: Parsing,
    pub(super) aggregate_types_for: AggregateTypesFor<'f, 'a>,
}

impl ForeignReader<'_, '_> {
    /// Reads a message. If no setting applies to it, the error is `why_foreign`, with advice on what to configure.
    pub(super) fn read(&self, message: &RawMessage, why_foreign: Reason) -> Result<Decoded, Reason> {
        if self.mapping.is_some() {
            json::check_limits(&message.body)?;
        }

        if self.expects_cloudevents() {
            // In a Redis stream, Dapr puts the CloudEvent in the field `data` instead of the body.
            let from_dapr = match self.cloudevent_parsing {
                Parsing::Lenient => cloudevent::with_data_header_as_body(message),
                Parsing::Strict => None,
            };
            if let Some(cloudevent) = CloudEvent::detect(from_dapr.as_ref().unwrap_or(message)) {
                return self.read_cloudevent(&cloudevent);
            }
        }

        let Some(mapping) = self.mapping_for_other_messages() else {
            return Err(with_advice(why_foreign, self.format, message));
        };
        if *self.format == Format::Debezium {
            return self.read_debezium_record(mapping, message);
        }
        MappedReader { mapping, message, cloudevent: None, default_aggregate_type: None }.read(self.aggregate_types_for)
    }

    const fn expects_cloudevents(&self) -> bool {
        matches!(self.format, Format::CloudEvents(_))
    }

    /// Returns the mapping, if it applies to messages that are not CloudEvents.
    fn mapping_for_other_messages(&self) -> Option<&MessageMapping> {
        let mapping = self.mapping?;

        // With CloudEvents as the format, a mapping that names no event type just replaces some of their fields.
        let is_only_for_cloudevents = self.expects_cloudevents() && mapping.event_type.is_none();
        if is_only_for_cloudevents { None } else { Some(mapping) }
    }

    fn read_debezium_record(&self, mapping: &MessageMapping, record: &RawMessage) -> Result<Decoded, Reason> {
        // Removing Kafka Connect's JSON wrapper gives a new body, which must be checked too.
        let message = &debezium::without_converter_wrapper(record);
        json::check_limits(&message.body)?;

        let default_aggregate_type = debezium::aggregate_type(message);
        MappedReader { mapping, message, cloudevent: None, default_aggregate_type }.read(self.aggregate_types_for)
    }

    fn read_cloudevent(&self, cloudevent: &CloudEvent<'_>) -> Result<Decoded, Reason> {
        let mut decoded = match self.mapping {
            Some(mapping) => self.read_mapped_cloudevent(mapping, cloudevent)?,
            None => self.read_unmapped_cloudevent(cloudevent)?,
        };

        if let Delivery::Event(event) = &mut decoded.delivery {
            mark_as_received_cloudevent(event);

            // The source is only a placeholder for the aggregate, unless a mapping or the message's key has named it.
            let is_mapped = self.mapping.is_some_and(|mapping| mapping.aggregate_id.is_some());
            let is_named = is_mapped || message::key(cloudevent.message).is_some();
            if is_named && cloudevent.attribute("source") == Some(event.aggregate_id.as_str()) {
                event.headers.entry("ce-partitionkey".to_owned()).or_insert_with(|| event.aggregate_id.clone());
            }
        }
        Ok(decoded)
    }

    fn read_unmapped_cloudevent(&self, cloudevent: &CloudEvent<'_>) -> Result<Decoded, Reason> {
        let aggregate_type = match cloudevent.attribute("aggregatetype") {
            Some(declared) => declared,
            None => aggregate_type::choose_by_handler(
                cloudevent.attribute("type").unwrap_or_default(),
                self.aggregate_types_for,
            )?,
        };
        Ok(cloudevent.read(self.format, aggregate_type, self.cloudevent_parsing)?)
    }

    /// Reads a CloudEvent, and then replaces the fields that the mapping names.
    fn read_mapped_cloudevent(&self, mapping: &MessageMapping, cloudevent: &CloudEvent<'_>) -> Result<Decoded, Reason> {
        // The first reading needs some aggregate type. Any will do, because the second chooses it again.
        let declared_type = cloudevent.attribute("aggregatetype");
        let unmapped = cloudevent.read(self.format, declared_type.unwrap_or(ANY_AGGREGATE), self.cloudevent_parsing)?;
        let Delivery::Event(event) = &unmapped.delivery else { return Ok(unmapped) };

        let message = cloudevent.message;
        let reader = MappedReader { mapping, message, cloudevent: Some(event), default_aggregate_type: declared_type };
        reader.read(self.aggregate_types_for)
    }
}

/// Tells publishers that the event's `ce-` headers are the attributes of a received CloudEvent. The mark is the event's
/// ID, so that it has no effect on another event to which the headers are copied.
fn mark_as_received_cloudevent(event: &mut Received) {
    event.headers.insert(FORWARDED_HEADER.to_owned(), event.event_id.to_string());
}
