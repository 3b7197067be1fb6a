//! Suggests the setting that would read an undecodable message. The advice becomes part of its dead letter's reason.

use outbox_core::wire::Format;

use super::cloudevent::{self, CloudEvent};
use super::debezium;
use super::message::{RawMessage, header};
use super::reason::Reason;

/// Adds the setting that would most likely read the message to `reason`.
pub(super) fn with_advice(reason: Reason, format: &Format, message: &RawMessage) -> Reason {
    match likely_format(message) {
        Some(likely) if likely == format.as_str() => reason,
        Some(likely) => Reason::NeedsFormat { cause: Box::new(reason), likely },
        None => Reason::NeedsMapping { cause: Box::new(reason) },
    }
}

/// Returns the name of the format that the message appears to have.
fn likely_format(message: &RawMessage) -> Option<&'static str> {
    let from_dapr = cloudevent::with_data_header_as_body(message);

    if CloudEvent::detect(from_dapr.as_ref().unwrap_or(message)).is_some() {
        Some("cloudevents")
    } else if header(message, "event-id").is_some() {
        Some("plain")
    } else if header(message, "id").is_some() && debezium::aggregate_type(message).is_some() {
        Some("debezium")
    } else {
        None
    }
}
