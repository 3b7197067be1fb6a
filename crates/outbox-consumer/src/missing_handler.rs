//! Chooses the error for an event that this version of the consumer has no handler for.
//!
//! During a rolling deploy, another version may have one. The `TypeRecord` lists the event types of all versions.
//!
//! Otherwise the event becomes a dead letter. No handler may ever come, so it must not block its aggregate by default.

use outbox_core::{Envelope, ErrorKind, PublishError};
use outbox_pg::inbox::HandledType;
use outbox_relay::WAITING_FOR_HANDLER;

use crate::admission::TypeRecord;

const NO_HANDLER: &str = "this version of the consumer has no handler for the event";

/// Returns the error that makes the relay wait for another version, dead-letter the event or retry it. `max_attempts`
/// is that of the route.
pub(crate) fn missing_handler_error(
    event: &Envelope,
    type_record: &TypeRecord,
    types_of_all_versions: &[HandledType],
    max_attempts: u32,
) -> PublishError {
    if type_record.is_retired((&event.aggregate_type, &event.event_type)) {
        return PublishError::dead_letter("the event's handler is retired");
    }

    let known = types_of_all_versions
        .iter()
        .find(|known| known.aggregate_type == event.aggregate_type && known.event_type == event.event_type);
    match known {
        // Another version that is still running has the handler, so pause this type until that takes the event.
        Some(known) if known.is_live => {
            PublishError::new(ErrorKind::Misconfigured, WAITING_FOR_HANDLER).awaiting_handler()
        }
        // The last version with the handler has stopped, and the wait for it is over.
        Some(_) => PublishError::dead_letter(
            "no running version of the consumer has the handler; restore it and redrive, or `retire` the type",
        ),
        // Nothing is known about other versions, so the event is retried while it has attempts left.
        None if event.attempt < max_attempts => PublishError::new(ErrorKind::Failed, NO_HANDLER),
        None => PublishError::dead_letter(NO_HANDLER),
    }
}
