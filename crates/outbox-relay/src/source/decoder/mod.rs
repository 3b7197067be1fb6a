//! Decodes the messages that a subscriber could not: other producers' messages, and redriven ones.
//!
//! - A message with the headers that an outbox relay publishes is read by `own`, and any other by `foreign`.
//! - `unpack` first removes the protocol's own encoding, such as an envelope.
//!
//! An unpacked message is read with the subscription's format and mapping. If they do not fit, it goes to the user's
//! fallback function. If that fails too, the message is stored as it arrived, in a placeholder. A `Decoded` holds
//! either result: the event, or the message with the reason that it has none.
//!
//! Some rules for foreign messages:
//!
//! - A placeholder keeps its event ID after the mapping is corrected. If the mapping found none, that ID comes from the
//!   position, so a producer's retry is handled again.
//! - On NATS and SQS, a mapping reads header values percent-decoded. With the format `plain`, the event keeps them as
//!   they were sent, unless they came in an SNS envelope.
//! - If several aggregate types have a CloudEvent's `type`, the attribute `aggregatetype` or a mapping must decide.
//! - A CloudEvent without `data` fits a Rust type whose fields all have defaults.
//! - A route with a CloudEvents format sends the attributes on unchanged, as strings. It adds a missing `partitionkey`
//!   if the message key or a mapping chose the aggregate.
//! - With `format=cloudevents`, any other message is mapped only if the mapping has an `event_type`.
//!
//! A message has no known aggregate if it is a Debezium record without a key, or a CloudEvent without a key or
//! `subject`. If a CloudEvent's `source` is its aggregate, map `aggregate_id` to that.

mod advice;
mod aggregate_type;
mod cloudevent;
mod debezium;
mod decoded;
mod fields;
mod foreign;
pub(super) mod function;
mod headers;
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
mod triage;

use std::fmt;

use outbox_core::unstable::has_unknown_aggregate;
use outbox_core::wire::text_or_hex;
use outbox_core::{Decoding, Delivery, Envelope, Headers, InvalidEvent, NewEvent, Payload};
use outbox_pg::unstable::LocalQueue;

use self::aggregate_type::AggregateTypesFor;
pub(super) use self::decoded::{Decoded, EventField, Variant};
use self::function::{FallbackFunction, call_fallback};
use self::message::{RawMessage, has_lost_properties, is_lost_entry, is_tombstone};
use self::own::OwnMessages;
use self::reason::Reason;
use self::settings::Settings;
use self::triage::{Triage, triage};

/// Decodes the messages of one subscription.
pub(super) struct Decoder {
    pub(super) subscription: Option<String>,
    /// `None` if the subscriber does not say how its messages are decoded.
    settings: Option<Settings>,
    /// Reads only the ID and the aggregate of a message that `settings` cannot read. `None` without a mapping.
    locator: Option<Settings>,
    fallback: Option<FallbackFunction>,
}

impl Decoder {
    pub(super) fn new(
        subscription: Option<String>,
        decoding: Option<Decoding>,
        fallback: Option<FallbackFunction>,
    ) -> Self {
        let settings = decoding.map(|decoding| Settings::new(decoding, fallback.as_ref()));
        let locator = settings.as_ref().and_then(Settings::locator);
        Self { subscription, settings, locator, fallback }
    }

    /// Returns whether and how the mapping applies to own messages.
    pub(super) const fn own_messages(&self) -> &OwnMessages {
        match &self.settings {
            Some(settings) => &settings.own_messages,
            None => &OwnMessages::Keep,
        }
    }

    /// Returns what to store for a delivery, or `None` if it is skipped, as a tombstone or by the fallback function.
    ///
    /// If the message names no aggregate type, `aggregate_types_for` looks up the candidates by its event type.
    pub(super) fn decode(&self, delivery: Delivery, aggregate_types_for: AggregateTypesFor<'_, '_>) -> Option<Decoded> {
        let original = match triage(delivery, self.settings.as_ref()) {
            // The subscriber has already decoded an own message.
            Triage::Done(mut decoded) => {
                if let Delivery::Event(event) = &mut decoded.delivery {
                    headers::rename_unstorable(&mut event.headers);
                }
                return Some(decoded);
            }
            Triage::Unread(original) => original,
        };

        let skips_tombstones = self.settings.as_ref().is_some_and(|settings| settings.skips_tombstones);
        if skips_tombstones && is_tombstone(&original) {
            return None;
        }

        // Read a copy, because a dead letter must keep the message as it arrived.
        match self.read(original.clone(), aggregate_types_for) {
            Ok(decoded) => Some(Decoded { message_hash: Some(id::message_hash(&original)), ..decoded }),
            Err(NoEvent::Skipped) => None,
            Err(NoEvent::Undecodable(reason)) => Some(keep_undecodable(original, reason)),
        }
    }

    /// Returns the placeholder with which an undecodable message waits in its aggregate, or `None` if that is unknown.
    pub(super) fn placeholder(
        &self,
        message: &RawMessage,
        aggregate_types_for: AggregateTypesFor<'_, '_>,
    ) -> Option<Decoded> {
        let locator = self.locator.as_ref()?;
        self.settings_for(message).ok()?;

        let unpacked = locator.unpack(message.clone()).ok()?;
        let mut decoded = locator.read(&unpacked, headers::with_percent_sign(message), aggregate_types_for).ok()?;
        let Delivery::Event(event) = &mut decoded.delivery else { return None };

        let payload = Payload::raw_json("null");
        InvalidEvent::check(&event.aggregate_type, &event.aggregate_id, &event.event_type, &payload, &Headers::new())
            .ok()?;
        let names = NewEvent::new(&event.aggregate_type, &event.aggregate_id, &event.event_type, payload);
        if has_unknown_aggregate(&Envelope::new(0, event.event_id, names).with_headers(event.headers.clone()), false) {
            return None;
        }

        LocalQueue::make_waiting_message(event, message);
        Some(Decoded { message_hash: Some(id::message_hash(message)), ..decoded })
    }

    /// Reads a message with the settings, or else with the fallback function.
    fn read(
        &self,
        mut message: RawMessage,
        aggregate_types_for: AggregateTypesFor<'_, '_>,
    ) -> Result<Decoded, NoEvent> {
        if message.origin.subscription.is_none() {
            message.origin.subscription.clone_from(&self.subscription);
        }

        let decoded = match self.settings_for(&message) {
            Ok(settings) => self.unpack_and_read(settings, message, aggregate_types_for)?,
            Err(reason @ Reason::LostProperties) => self.fall_back(&message, reason)?,
            // If the subscriber has said why it could not decode the message, that reason is preferred.
            Err(reason) => self.fall_back(&message, Reason::from_subscriber(&message).unwrap_or(reason))?,
        };
        make_storable(decoded).map_err(NoEvent::Undecodable)
    }

    /// Returns the settings with which to read a message, or why none apply.
    fn settings_for(&self, message: &RawMessage) -> Result<&Settings, Reason> {
        let Some(settings) = &self.settings else { return Err(Reason::NoDecoding) };

        // Redis has deleted the entry and left only its ID, so there is nothing to unpack or to read.
        if is_lost_entry(message) {
            return Err(Reason::LostEntry);
        }
        if has_lost_properties(message) {
            return Err(Reason::LostProperties);
        }
        Ok(settings)
    }

    fn unpack_and_read(
        &self,
        settings: &Settings,
        message: RawMessage,
        aggregate_types_for: AggregateTypesFor<'_, '_>,
    ) -> Result<Decoded, NoEvent> {
        let as_sent = headers::with_percent_sign(&message);

        // The fallback function expects an unpacked message too, so it gets no chance if this fails.
        let unpacked = settings.unpack(message).map_err(|error| NoEvent::Undecodable(error.into()))?;

        match settings.read(&unpacked, as_sent, aggregate_types_for) {
            Ok(decoded) => Ok(decoded),
            Err(reason) => self.fall_back(&unpacked, reason),
        }
    }

    /// Passes a message to the fallback function, if there is one. `reason` is why the settings could not read it.
    fn fall_back(&self, message: &RawMessage, reason: Reason) -> Result<Decoded, NoEvent> {
        let Some(fallback) = &self.fallback else { return Err(NoEvent::Undecodable(reason)) };

        match call_fallback(fallback, message) {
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

/// Renames or escapes the headers that the consumer's database cannot store. Fails if the database would still reject the
/// event, so that the dead letter keeps the original message.
fn make_storable(mut decoded: Decoded) -> Result<Decoded, Reason> {
    let Delivery::Event(event) = &mut decoded.delivery else { return Ok(decoded) };

    headers::rename_unstorable(&mut event.headers);
    for value in event.headers.values_mut().filter(|value| value.contains('\0')) {
        *value = text_or_hex(value.as_bytes()).into_owned();
    }

    // An empty stand-in is enough to check the content type.
    let payload = Payload::bytes("", &event.content_type);
    InvalidEvent::check(&event.aggregate_type, &event.aggregate_id, &event.event_type, &payload, &event.headers)?;
    Ok(decoded)
}

/// Keeps a message as it arrived, with the reason that it is undecodable.
fn keep_undecodable(mut original: RawMessage, reason: Reason) -> Decoded {
    let reason = if is_tombstone(&original) { Reason::Tombstone { cause: Box::new(reason) } } else { reason };
    original.reason = reason.to_string();
    Delivery::Undecodable(original).into()
}
