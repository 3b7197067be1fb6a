//! Decodes the messages that a subscriber could not: other producers' messages, and redriven ones.

mod cloudevent;
pub(super) mod id;
#[cfg(test)]
mod tests;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use outbox_core::wire::{Format, Received};
use outbox_core::{Decoding, Delivery, Event as _, InvalidEvent, NewEvent, Payload, Undecodable};

use self::cloudevent::CloudEvent;
use crate::HandlerError;

const NEEDS_MAPPING: &str = "; other producers' messages need a Rust consumer's `with_mapping`";

/// Stands for the aggregate type of a CloudEvent that has none and that no handler matches.
const ANY_AGGREGATE: &str = "*";

/// Turns another producer's message, without its protocol's own encoding, into an event. `None` skips the message, and
/// an error dead-letters it.
pub type Mapping = Box<dyn Fn(&Undecodable) -> Result<Option<NewEvent>, HandlerError> + Send + Sync>;

/// A message that is ready to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Decoded {
    pub(super) delivery: Delivery,
    /// The subject of a CloudEvent whose aggregate is its key. A queue that releases before 0.1.4 have filled is ordered
    /// by subject until it is safe to switch.
    pub(super) subject: Option<String>,
}

impl Decoded {
    pub(super) fn into_delivery(mut self, by_key: bool) -> Delivery {
        if let (Delivery::Event(event), Some(subject), false) = (&mut self.delivery, self.subject, by_key) {
            event.aggregate_id = subject;
        }
        self.delivery
    }
}

impl From<Delivery> for Decoded {
    fn from(delivery: Delivery) -> Self {
        Self { delivery, subject: None }
    }
}

pub(super) struct Decoder {
    pub(super) decoding: Option<Decoding>,
    pub(super) mapping: Option<Mapping>,
}

impl Decoder {
    /// Returns the event, the message with the reason that it is undecodable, or `None` if the mapping skips it.
    /// `aggregate_types` returns those for which an event type has a handler.
    pub(super) fn decode<'a>(
        &self,
        mut raw: Undecodable,
        aggregate_types: impl Fn(&str) -> Vec<&'a str>,
    ) -> Option<Decoded> {
        match self.read(&raw, aggregate_types).transpose()?.and_then(storable) {
            Ok(decoded) => Some(decoded),
            Err(reason) => {
                raw.reason = reason;
                Some(Delivery::Undecodable(raw).into())
            }
        }
    }

    fn read<'a>(
        &self,
        raw: &Undecodable,
        aggregate_types: impl Fn(&str) -> Vec<&'a str>,
    ) -> Result<Option<Decoded>, String> {
        let mut message = raw.clone();
        // A redriven message has no reason from the subscriber.
        let or_known = |reason: String| if raw.reason.is_empty() { reason } else { raw.reason.clone() };
        let reason = match &self.decoding {
            None => or_known("the subscriber cannot decode a stored message; add a mapping".to_owned()),
            Some(Decoding { format, unpack, .. }) => {
                (message.headers, message.body) =
                    unpack(message.headers, message.body).map_err(|error| error.to_string())?;
                let prefix = cloudevent::prefix(&message).unwrap_or("ce-");
                let own = format.read(message.headers.clone(), message.body.clone(), prefix);
                let own = own.map(|event| Delivery::Event(event).into());
                match own.or_else(|error| foreign(format, &message, &or_known(error.to_string()), aggregate_types)) {
                    Ok(event) => return Ok(Some(event)),
                    Err(reason) => reason,
                }
            }
        };
        let Some(mapping) = &self.mapping else { return Err(reason) };
        let mapped = catch_unwind(AssertUnwindSafe(|| mapping(&message))).unwrap_or_else(|_| Err("it panicked".into()));
        let reason = reason.trim_end_matches(NEEDS_MAPPING);
        let mapped = mapped.map_err(|error| format!("the mapping failed: {error} (without it, {reason})"))?;
        let Some(event) = mapped else { return Ok(None) };
        let event_id = event.event_id().unwrap_or_else(|| id::of_position(&message));
        Ok(Some(Delivery::Event(Received::new(event_id, event)).into()))
    }
}

/// Reads another producer's CloudEvent. For any other message, adds its likely format to `reason`.
fn foreign<'a>(
    format: &Format,
    message: &Undecodable,
    reason: &str,
    aggregate_types: impl Fn(&str) -> Vec<&'a str>,
) -> Result<Decoded, String> {
    let likely = |name| {
        format!(
            "{reason}; the message looks like the format `{name}`: set `format` in the subscriber's URL, or its `with_format`"
        )
    };
    match (CloudEvent::detect(message), format) {
        (Some(event), Format::CloudEvents(_)) => {
            let declared = event.attribute("aggregatetype").map(|name| vec![name]);
            let candidates = declared.unwrap_or_else(|| aggregate_types(event.attribute("type").unwrap_or_default()));
            if candidates.len() > 1 {
                let names = candidates.join("`, `");
                return Err(format!(
                    "the attribute `aggregatetype` is missing, and `type` has handlers for `{names}`; add a mapping"
                ));
            }
            event.read(format, candidates.first().unwrap_or(&ANY_AGGREGATE)).map_err(|error| error.to_string())
        }
        (Some(_), _) => Err(likely("cloudevents")),
        (None, _) if header(message, "event-id").is_none() => Err(format!("{reason}{NEEDS_MAPPING}")),
        (None, Format::Plain) => Err(reason.to_owned()),
        (None, _) => Err(likely("plain")),
    }
}

fn header<'a>(message: &'a Undecodable, name: &str) -> Option<&'a str> {
    message.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}

/// Refuses an event that the table would reject, so that the dead letter keeps the original message.
fn storable(decoded: Decoded) -> Result<Decoded, String> {
    let Delivery::Event(event) = &decoded.delivery else { return Ok(decoded) };
    let payload = Payload::bytes("", &event.content_type);
    match InvalidEvent::check(&event.aggregate_type, &event.aggregate_id, &event.event_type, &payload, &event.headers) {
        Ok(()) => Ok(decoded),
        Err(error) => Err(format!("the decoded event is invalid: {error}")),
    }
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoder").field("decoding", &self.decoding).finish_non_exhaustive()
    }
}
