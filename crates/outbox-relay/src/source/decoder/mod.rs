//! Decodes the messages that a subscriber could not: other producers' messages, and redriven ones.
//!
//! - A message is the relay's *own* if it has the headers that an outbox relay publishes.
//! - The *mapping* is the configuration that says where any other message has each field of an event.
//! - To *unpack* a message is to remove its protocol's own encoding, such as an envelope.
//!
//! An unpacked message is read with the subscription's *settings*, which are its format and its mapping. If they do not
//! fit, it goes to the user's *fallback* function. If that fails too, the message is stored as it arrived, and becomes
//! a dead letter. A `Decoded` holds either result: the event, or the message with the reason that it has none.

mod advice;
mod aggregate_type;
mod cloudevent;
mod debezium;
mod decoded;
mod fields;
mod foreign;
pub(super) mod function;
pub(super) mod id;
mod identity;
mod json;
mod lookup;
mod message;
mod own;
mod payload;
mod reason;
mod settings;
#[cfg(test)]
mod tests;

use std::fmt;

use outbox_core::wire::text_or_hex;
use outbox_core::{Decoding, Delivery, InvalidEvent, Payload};

use self::aggregate_type::HandledAggregateTypes;
pub(super) use self::decoded::{Decoded, EventField, Variant};
use self::function::Mapping as FallbackFunction;
use self::message::{RawMessage, is_lost_entry, is_tombstone};
use self::own::OwnMessages;
use self::reason::Reason;
use self::settings::Settings;

/// Decodes the messages of one subscription.
pub(super) struct Decoder {
    pub(super) subscription: Option<String>,
    /// `None` if the subscriber does not say how its messages are decoded.
    settings: Option<Settings>,
    fallback: Option<FallbackFunction>,
}

impl Decoder {
    pub(super) fn new(
        subscription: Option<String>,
        decoding: Option<Decoding>,
        fallback: Option<FallbackFunction>,
    ) -> Self {
        let settings = decoding.map(|decoding| Settings::new(decoding, fallback.as_ref()));
        Self { subscription, settings, fallback }
    }

    /// Whether the mapping builds the events even of own messages.
    pub(super) fn remaps_own_messages(&self) -> bool {
        matches!(self.own_messages(), OwnMessages::Remap)
    }

    /// Whether the mapping must see own messages at all, to build their events or just to read an ID from them.
    pub(super) fn mapping_reads_own_messages(&self) -> bool {
        matches!(self.own_messages(), OwnMessages::Remap | OwnMessages::KeepWithMappedId(_))
    }

    const fn own_messages(&self) -> &OwnMessages {
        match &self.settings {
            Some(settings) => &settings.own_messages,
            None => &OwnMessages::Keep,
        }
    }

    /// Like [`decode`](Self::decode), for anything that a subscriber returns.
    pub(super) fn decode_delivery<'a>(
        &self,
        delivery: Delivery,
        handled_aggregate_types: impl Fn(&str) -> Vec<&'a str>,
    ) -> Option<Decoded> {
        match delivery {
            Delivery::Undecodable(raw) => self.decode(raw, handled_aggregate_types),
            // The mapping needs a message, but this subscriber returns only the event that it has decoded.
            Delivery::Event(event) if self.mapping_reads_own_messages() => {
                self.decode(own::rebuild_message(event), handled_aggregate_types)
            }
            Delivery::Event(event) => Some(own::keep(event, None)),
        }
    }

    /// Returns what to store for a message, or `None` if it is skipped, as a tombstone or by the fallback function.
    ///
    /// `handled_aggregate_types` takes an event type, and returns the aggregate types for which that has a handler. It
    /// supplies the aggregate type of a message that names none.
    pub(super) fn decode<'a>(
        &self,
        mut raw: RawMessage,
        handled_aggregate_types: impl Fn(&str) -> Vec<&'a str>,
    ) -> Option<Decoded> {
        // A subscriber that has decoded an own message attaches its event. That is kept, unless it must be remapped.
        let attached_event = raw.event.take();
        if !self.remaps_own_messages()
            && let Some(event) = attached_event
        {
            return Some(match &self.settings {
                Some(settings) => settings.keep_decoded(*event, raw),
                None => own::keep(*event, None),
            });
        }

        match self.try_decode(&raw, &handled_aggregate_types) {
            Ok(decoded) => Some(decoded),
            Err(NoEvent::Skipped) => None,
            Err(NoEvent::Undecodable(reason)) => Some(keep_undecodable(raw, reason)),
        }
    }

    fn try_decode(
        &self,
        raw: &RawMessage,
        handled_aggregate_types: HandledAggregateTypes<'_, '_>,
    ) -> Result<Decoded, NoEvent> {
        let skips_tombstones = self.settings.as_ref().is_some_and(|settings| settings.skips_tombstones);
        if skips_tombstones && is_tombstone(raw) {
            return Err(NoEvent::Skipped);
        }

        // Work on a copy, because a dead letter must keep the message as it arrived.
        let mut message = raw.clone();
        if message.origin.subscription.is_none() {
            message.origin.subscription.clone_from(&self.subscription);
        }

        let decoded = match &self.settings {
            None => self.fall_back(&message, Reason::from_subscriber(raw).unwrap_or(Reason::NoDecoding))?,
            // Redis has deleted the entry and left only its ID, so there is nothing to unpack or to read.
            Some(_) if is_lost_entry(raw) => {
                self.fall_back(&message, Reason::from_subscriber(raw).unwrap_or(Reason::LostEntry))?
            }
            Some(settings) => self.unpack_and_read(settings, message, handled_aggregate_types)?,
        };
        make_storable(decoded).map_err(NoEvent::Undecodable)
    }

    fn unpack_and_read(
        &self,
        settings: &Settings,
        message: RawMessage,
        handled_aggregate_types: HandledAggregateTypes<'_, '_>,
    ) -> Result<Decoded, NoEvent> {
        // The fallback function expects an unpacked message too, so it gets no chance if this fails.
        let unpacked = settings.unpack(message).map_err(|error| NoEvent::Undecodable(error.into()))?;

        match settings.read(&unpacked, handled_aggregate_types) {
            Ok(decoded) => Ok(decoded),
            Err(reason) => self.fall_back(&unpacked, reason),
        }
    }

    /// Passes a message to the fallback function, if there is one. `reason` is why the settings could not read it.
    fn fall_back(&self, message: &RawMessage, reason: Reason) -> Result<Decoded, NoEvent> {
        let Some(fallback) = &self.fallback else { return Err(NoEvent::Undecodable(reason)) };

        match function::call(fallback, message) {
            Ok(Some(decoded)) => Ok(decoded),
            Ok(None) => Err(NoEvent::Skipped),
            Err(error) => Err(NoEvent::Undecodable(reason.with_function_error(error))),
        }
    }
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoder").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// Why a message has not become an event.
enum NoEvent {
    Skipped,
    Undecodable(Reason),
}

/// Drops or escapes the headers that the consumer's database cannot store. Fails if the database would still reject the
/// event, so that the dead letter keeps the original message.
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
