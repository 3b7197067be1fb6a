//! Chooses the outcome of a queued event that this version of the consumer has no handler for.
//!
//! During a rolling deploy, another version may have one. The `TypeRecord` lists the event types of all versions.
//!
//! Otherwise the event becomes a dead letter, unless it is ignored. No handler may ever come, so it must not block its
//! aggregate by default.

use outbox_core::{Envelope, ErrorKind, Outcome, PublishError, Receipt};
use outbox_pg::inbox::HandledType;
use outbox_relay::source::Admission as _;

use crate::admission::TypeRecord;
use crate::ignored::find_recorded;
use crate::skipped::nearest;

const WAITING_FOR_HANDLER: &str = "waiting for a version of the consumer that has the handler";

/// Returns the outcome that makes the relay delete the event, wait for another version or dead-letter the event.
/// `recorded` has the types of all versions.
pub(crate) fn outcome_without_handler(event: &Envelope, type_record: &TypeRecord, recorded: &[HandledType]) -> Outcome {
    let Envelope { aggregate_type, event_type, .. } = event;

    // The event was queued before its type was ignored, or has been redriven since.
    if type_record.ignores(aggregate_type, event_type, recorded) {
        type_record.skipped.add(aggregate_type, event_type, type_record.handled());
        return Ok(Receipt::dropped());
    }

    let ignore = format!("`ignore({aggregate_type:?}, {event_type:?})`");
    Err(match find_recorded(recorded, aggregate_type, event_type) {
        // Another version that is still running has the handler, so pause this type until that takes the event.
        Some(known) if known.is_live => {
            PublishError::new(ErrorKind::Misconfigured, WAITING_FOR_HANDLER).awaiting_handler()
        }
        // The last version with the handler has stopped, and the wait for it is over.
        Some(_) => PublishError::dead_letter(format!(
            "no running version of the consumer has the handler; restore it and redrive, or call {ignore}"
        )),
        None => {
            let similar = nearest(type_record.handled(), aggregate_type, event_type);
            PublishError::dead_letter(format!(
                "the consumer has no handler for this type; add one and redrive, or call {ignore}; \
                 the most similar handler is for {similar:?}"
            ))
        }
    })
}
