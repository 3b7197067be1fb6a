//! Decodes the messages that a subscriber could not: other producers' messages, and redriven ones.
//!
//! - A message is the relay's *own* if it has the headers that an outbox relay publishes, and *foreign* otherwise.
//! - The *mapping* is the configuration that says where a foreign message has each field of an event.
//! - To *unpack* a message is to remove its protocol's own encoding, such as an envelope.
//!
//! The first of these that can read the unpacked message decides:
//!
//! 1. The subscriber's format, for an own message.
//! 2. [`foreign`], for any other CloudEvent if that is the format, and for a message that the mapping fits.
//! 3. The user's mapping [`function`].

mod advice;
mod aggregate_type;
mod cloudevent;
mod debezium;
mod decoded;
mod fields;
mod foreign;
pub(super) mod function;
pub(super) mod id;
mod json;
mod lookup;
mod message;
mod reason;
#[cfg(test)]
mod tests;

use std::fmt;

use outbox_core::mapping::{MessageMapping, Part};
use outbox_core::wire::{Format, Received, Unreadable, text_or_hex};
use outbox_core::{Decoding, Delivery, InvalidEvent, Payload};

use self::aggregate_type::HandledAggregateTypes;
use self::cloudevent::Parsing;
pub(super) use self::decoded::{Decoded, EventField, Variant};
use self::foreign::ForeignReader;
use self::message::{RawMessage, is_lost_entry, is_tombstone};
use self::reason::Reason;

/// Decodes the messages of one subscription.
pub(super) struct Decoder {
    pub(super) subscription: Option<String>,
    /// The subscriber's format, and how to unpack its messages. `None` if the subscriber does not say.
    decoding: Option<Decoding>,
    /// Whether to skip messages with a null body.
    skips_tombstones: bool,
    mapping: Option<Box<MessageMapping>>,
    /// Gets the messages that neither the format nor `mapping` can read.
    fallback_function: Option<function::Mapping>,
}

impl Decoder {
    pub(super) fn new(
        subscription: Option<String>,
        mut decoding: Option<Decoding>,
        fallback_function: Option<function::Mapping>,
    ) -> Self {
        let configured_mapping = decoding.as_mut().and_then(|decoding| decoding.mapping.take());
        let skips_tombstones = configured_mapping.as_ref().is_some_and(|mapping| mapping.skip_tombstones);
        let mapping = effective_mapping(configured_mapping, decoding.as_ref().map(|decoding| &decoding.format));

        Self { subscription, decoding, skips_tombstones, mapping, fallback_function }
    }

    /// Whether the mapping replaces the format even for own messages.
    pub(super) fn maps_always(&self) -> bool {
        self.mapping.as_ref().is_some_and(|mapping| mapping.always)
    }

    /// Whether the mapping must also see own messages, either to map them or to read their `mapping.event_id`.
    ///
    /// A stream processor may make several messages from one event, and copy its headers to each. They then look like
    /// the same own message, and only the ID that the mapping finds tells them apart.
    pub(super) fn mapping_reads_own_messages(&self) -> bool {
        self.mapping.as_ref().is_some_and(|mapping| mapping.always || mapping.event_id.is_some())
    }

    /// Turns an event back into a message if the mapping must see it. This is for subscribers that return only the
    /// decoded event. The event stays attached, as it does with a subscriber that keeps the original.
    pub(super) fn rebuild_message_for_mapping(&self, delivery: Delivery) -> Delivery {
        match delivery {
            Delivery::Event(event) if self.mapping_reads_own_messages() => {
                Delivery::Undecodable(rebuild_message(event))
            }
            other => other,
        }
    }

    /// Returns what to store: the event, or else the message with the reason that it is undecodable. Returns `None` if
    /// the message is skipped, as a tombstone or by the mapping function.
    ///
    /// `handled_aggregate_types` takes an event type, and returns the aggregate types for which that has a handler.
    pub(super) fn decode<'a>(
        &self,
        mut raw: RawMessage,
        handled_aggregate_types: impl Fn(&str) -> Vec<&'a str>,
    ) -> Option<Decoded> {
        // If an event is attached, the subscriber has already decoded this as an own message. With `mapping.always`,
        // that event is discarded.
        let attached_event = raw.event.take();
        if !self.maps_always()
            && let Some(own_event) = attached_event
        {
            return Some(self.keep_own(*own_event, &raw));
        }

        match self.try_decode(&raw, &handled_aggregate_types) {
            Ok(decoded) => Some(decoded),
            Err(NoEvent::Skipped) => None,
            Err(NoEvent::Undecodable(reason)) => Some(keep_undecodable(raw, reason)),
        }
    }

    fn try_decode(&self, raw: &RawMessage, handled: HandledAggregateTypes<'_, '_>) -> Result<Decoded, NoEvent> {
        if self.skips_tombstones && is_tombstone(raw) {
            return Err(NoEvent::Skipped);
        }

        // The mapping function expects an unpacked message too, so it gets no chance if this fails.
        let unpacked = self.unpacked_copy(raw).map_err(|error| NoEvent::Undecodable(error.into()))?;

        let decoded = match self.read_by_settings(&unpacked, raw, handled) {
            Ok(decoded) => decoded,
            Err(reason) => self.read_by_function(&unpacked, reason)?,
        };
        make_storable(decoded).map_err(NoEvent::Undecodable)
    }

    /// Returns a copy of the message that names its subscription, and is unpacked if there is anything to unpack.
    fn unpacked_copy(&self, raw: &RawMessage) -> Result<RawMessage, Unreadable> {
        let mut copy = raw.clone();
        if copy.origin.subscription.is_none() {
            copy.origin.subscription.clone_from(&self.subscription);
        }

        match &self.decoding {
            Some(decoding) if !is_lost_entry(raw) => unpack(decoding, copy),
            _ => Ok(copy),
        }
    }

    /// Reads a message with the format and the mapping: as an own message, or else as a foreign one.
    fn read_by_settings(
        &self,
        unpacked: &RawMessage,
        raw: &RawMessage,
        handled: HandledAggregateTypes<'_, '_>,
    ) -> Result<Decoded, Reason> {
        let Some(Decoding { format, .. }) = &self.decoding else {
            return Err(Reason::NoDecoding.or_subscribers_reason(raw));
        };

        // Redis has deleted the entry, and only its ID is left.
        if is_lost_entry(raw) {
            return Err(Reason::LostEntry.or_subscribers_reason(raw));
        }

        let why_not_kept = match read_own(format, unpacked) {
            Ok(event) if !self.maps_always() => return Ok(self.keep_own(event, raw)),
            Ok(_) => Reason::MapsAlways,
            Err(error) => Reason::Unreadable(error).or_subscribers_reason(raw),
        };

        let mapping = self.mapping.as_deref();
        let reader = ForeignReader { format, mapping, cloudevent_parsing: self.cloudevent_parsing(), handled };
        let decoded = reader.read(unpacked, why_not_kept)?;
        Ok(with_binary_headers(decoded, unpacked))
    }

    /// Passes a message to the mapping function, if there is one. `reason` is why the settings could not read it.
    fn read_by_function(&self, unpacked: &RawMessage, reason: Reason) -> Result<Decoded, NoEvent> {
        let Some(fallback) = &self.fallback_function else { return Err(NoEvent::Undecodable(reason)) };

        match function::call(fallback, unpacked) {
            Ok(Some(decoded)) => Ok(decoded),
            Ok(None) => Err(NoEvent::Skipped),
            Err(error) => Err(NoEvent::Undecodable(reason.with_function_error(error))),
        }
    }

    /// Keeps the event of an own message as it is. Its headers may have been copied to several messages, so the ID that
    /// the mapping finds is kept too, to tell them apart.
    fn keep_own(&self, event: Received, raw: &RawMessage) -> Decoded {
        let mut decoded = Decoded::from(Delivery::Event(event));
        decoded.variant = self.mapped_id(raw).map(Variant::MappedId);
        decoded
    }

    /// Returns the value of `mapping.event_id` in a message, if it has one. A position does not count: a producer's
    /// retry has another, and would look like a different event.
    fn mapped_id(&self, raw: &RawMessage) -> Option<String> {
        let field = self.mapping.as_ref()?.event_id.as_ref()?;
        let unpacked = unpack(self.decoding.as_ref()?, raw.clone()).ok()?;

        // A body that is too large or too deeply nested would be too costly to search.
        json::check_limits(&unpacked.body).ok()?;

        let found = lookup::find(field, &unpacked)?;
        if found.selected_by.part == Part::Position { None } else { Some(found.text()) }
    }

    /// Decides whether CloudEvents that break the specification are read here, or left to the mapping function.
    const fn cloudevent_parsing(&self) -> Parsing {
        // A user with only a function may have given such events IDs in it. They must go on getting those IDs, or a
        // redelivery would not be recognized as a duplicate.
        let has_only_function = self.fallback_function.is_some() && self.mapping.is_none();
        if has_only_function { Parsing::Strict } else { Parsing::Lenient }
    }
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoder").field("decoding", &self.decoding).finish_non_exhaustive()
    }
}

/// Why a message has not become an event.
enum NoEvent {
    Skipped,
    Undecodable(Reason),
}

/// Returns the mapping that reads foreign messages, given the one that the user has `configured`.
fn effective_mapping(configured: Option<Box<MessageMapping>>, format: Option<&Format>) -> Option<Box<MessageMapping>> {
    // A mapping that only skips tombstones is not meant to read anything. It would apply its default fields to every
    // broken message, and turn that into an event.
    let only_skipping = MessageMapping::default().with_skip_tombstones(true);
    let configured = configured.filter(|mapping| **mapping != only_skipping);

    // Debezium's records are always read with a mapping, which has other defaults.
    if format == Some(&Format::Debezium) {
        let mut mapping = configured.unwrap_or_default();
        debezium::add_defaults(&mut mapping);
        return Some(mapping);
    }
    configured
}

/// Returns a message that resembles the one from which `event` was decoded, with the event attached.
fn rebuild_message(event: Received) -> RawMessage {
    let no_failure_reason = "";
    let mut message = RawMessage::new(no_failure_reason, event.headers.clone(), event.payload.clone());

    // The mapping may look for the ID in the header `event-id`, where the message at the broker had it.
    message.headers.insert("event-id".to_owned(), event.event_id.to_string());

    // The mapping may derive an ID from the position, which is unknown. The event ID stands in for it, because that is
    // the same in a redelivery.
    message.origin.position = Some(event.event_id.to_string());

    message.event = Some(Box::new(event));
    message
}

fn unpack(decoding: &Decoding, mut message: RawMessage) -> Result<RawMessage, Unreadable> {
    let (headers, body) = (decoding.unpack)(message.headers, message.body)?;
    message.headers = headers;
    message.body = body;
    Ok(message)
}

/// Reads an own message. Fails for a foreign one.
fn read_own(format: &Format, unpacked: &RawMessage) -> Result<Received, Unreadable> {
    // A CloudEvent's attributes are headers with a prefix, which depends on the protocol. The plain format has none, so
    // its headers need not be searched.
    let prefix = match format {
        Format::Plain => cloudevent::DEFAULT_PREFIX,
        _ => cloudevent::prefix(unpacked).unwrap_or(cloudevent::DEFAULT_PREFIX),
    };
    format.read(unpacked.headers.clone(), unpacked.body.clone(), prefix)
}

/// Adds the message's binary headers to its event, as text or in hexadecimal.
fn with_binary_headers(mut decoded: Decoded, message: &RawMessage) -> Decoded {
    if let Delivery::Event(event) = &mut decoded.delivery {
        for (name, value) in &message.binary_headers {
            event.headers.entry(name.clone()).or_insert_with(|| text_or_hex(value).into_owned());
        }
    }
    decoded
}

/// Drops or escapes the headers that the local queue cannot store. Fails if the queue would still reject the event, so
/// that the dead letter keeps the original message.
fn make_storable(mut decoded: Decoded) -> Result<Decoded, Reason> {
    let Delivery::Event(event) = &mut decoded.delivery else { return Ok(decoded) };

    // The header `outbox-defect` is reserved: it marks a row as unpublishable.
    event.headers.retain(|name, _| !name.is_empty() && !name.contains('\0') && name != "outbox-defect");
    for value in event.headers.values_mut().filter(|value| value.contains('\0')) {
        *value = text_or_hex(value.as_bytes()).into_owned();
    }

    // An empty stand-in is enough to check the content type.
    let payload = Payload::bytes("", &event.content_type);
    InvalidEvent::check(&event.aggregate_type, &event.aggregate_id, &event.event_type, &payload, &event.headers)?;
    Ok(decoded)
}

/// Keeps a message as it arrived, with the reason that it is undecodable.
fn keep_undecodable(mut raw: RawMessage, reason: Reason) -> Decoded {
    let reason = if is_tombstone(&raw) { Reason::Tombstone { cause: Box::new(reason) } } else { reason };
    raw.reason = reason.to_string();
    Delivery::Undecodable(raw).into()
}
