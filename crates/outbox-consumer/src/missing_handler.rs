//! Chooses the error for an event that this version of the consumer has no handler for.
//!
//! During a rolling deploy, another version may have one. The `TypeRecord` lists the event types of all versions.

use outbox_core::{Envelope, ErrorKind, PublishError};
use outbox_pg::inbox::HandledType;
use outbox_relay::WAITING_FOR_HANDLER;

use crate::admission::TypeRecord;

/// Returns the error that makes the relay wait for another version, dead-letter the event or retry it.
pub(crate) fn missing_handler_error(
    event: &Envelope,
    type_record: &TypeRecord,
    types_of_all_versions: &[HandledType],
) -> PublishError {
    if type_record.is_retired((&event.aggregate_type, &event.event_type)) {
        return PublishError::new(ErrorKind::Rejected, "the event's handler is retired");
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
        Some(_) => PublishError::new(
            ErrorKind::Rejected,
            "no running version of the consumer has the handler; restore it and redrive, or `retire` the type",
        ),
        // Nothing is known about other versions, so this is an ordinary failure, which is retried.
        None => PublishError::new(ErrorKind::Failed, "this version of the consumer has no handler for the event"),
    }
}
