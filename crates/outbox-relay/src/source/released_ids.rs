//! Follows the way in which releases up to 0.1.9 keep apart another producer's events that have one ID. No I/O.
//!
//! Their inbox entries have no fingerprint. If they see the ID 7 for order A and for order B, they replace it with IDs
//! that are derived from 7 and A, and from 7 and B. They then do the same for the types. Each such decision is stored
//! as a marker in the inbox, under a derived ID that no event has, which means "7 is shared". They always record 7
//! itself too, so the other IDs matter only if the entry of 7 has no fingerprint.
//!
//! These IDs are stored, so their algorithms must not change.

use std::collections::HashMap;

use outbox_core::EventId;
use outbox_core::wire::Received;
use outbox_pg::unstable::{Known, QueuedEvent};

use super::decoder::EventField;
use super::decoder::id::derived_id;

/// Returns every ID that such a release may give to the event instead of its own.
pub(super) fn replacements(event: &Received) -> [EventId; 3] {
    let replace = |field, id| replacement_id(field, id, &event.aggregate_id, &event.event_type);

    let by_aggregate = replace(EventField::AggregateId, event.event_id);
    [by_aggregate, replace(EventField::EventType, event.event_id), replace(EventField::EventType, by_aggregate)]
}

/// Returns the markers that decide between those IDs.
pub(super) fn markers(event: &Received) -> [EventId; 3] {
    let by_aggregate = aggregate_scoped_id(event.event_id, &event.aggregate_id);
    [
        marker_id(EventField::AggregateId, event.event_id),
        marker_id(EventField::EventType, event.event_id),
        marker_id(EventField::EventType, by_aggregate),
    ]
}

/// Where such a release records an event.
pub(super) struct Placement {
    pub(super) id: EventId,
    /// The IDs to add to the inbox, if the event is the first to show that its ID is shared.
    pub(super) new_records: Vec<EventId>,
}

/// Decides where such a release records `event`. `inbox` has the entries of its ID, replacements and markers.
pub(super) fn place(event: &Received, compared_fields: &[EventField], inbox: &HashMap<EventId, Known>) -> Placement {
    let mut id = event.event_id;
    let mut new_records = Vec::new();

    for &field in compared_fields {
        if !inbox.contains_key(&marker_id(field, id)) {
            // The replacement for a type includes the aggregate too, so it takes no step before it.
            let is_shared_by_types = inbox.contains_key(&marker_id(EventField::EventType, id));
            let Some(queued) = inbox.get(&id).and_then(|known| known.queued.as_ref()) else { continue };
            if is_shared_by_types || !differs(field, event, queued) {
                continue;
            }

            // The queued event keeps the shared ID. Its redelivery gets the replacement, and must count as a duplicate.
            new_records.push(marker_id(field, id));
            new_records.push(replacement_id(field, id, &queued.aggregate_id, &queued.event_type));
        }
        id = replacement_id(field, id, &event.aggregate_id, &event.event_type);
    }

    Placement { id, new_records }
}

fn differs(field: EventField, event: &Received, queued: &QueuedEvent) -> bool {
    match field {
        EventField::AggregateId => !could_have_aggregate(event, &queued.aggregate_id),
        EventField::EventType => queued.event_type != event.event_type,
    }
}

/// Whether a queued event with this aggregate ID may be an earlier delivery of `event`, and so no clash. The same
/// message can get another aggregate ID the second time.
fn could_have_aggregate(event: &Received, queued_aggregate_id: &str) -> bool {
    if queued_aggregate_id == event.aggregate_id {
        return true;
    }

    // Earlier releases took the aggregate ID from other CloudEvent attributes.
    let attributes = ["ce-partitionkey", "ce-subject", "ce-source"];
    if attributes.iter().any(|name| event.header(name) == Some(queued_aggregate_id)) {
        return true;
    }

    // The setting `mapping.unordered` was on for the queued event, and is off now.
    if is_unordered_form(queued_aggregate_id, event.event_id, &event.aggregate_id) {
        return true;
    }

    // It was off, and is on now.
    is_unordered_form(&event.aggregate_id, event.event_id, queued_aggregate_id)
}

/// Whether `mapping.unordered` can give the aggregate ID `candidate` to an event that would otherwise have `usual`.
///
/// That setting gives each event an aggregate of its own: the event ID, combined with the message's key if it has one.
/// Without the setting, that key is the usual aggregate ID.
fn is_unordered_form(candidate: &str, event_id: EventId, usual: &str) -> bool {
    candidate.parse::<EventId>().is_ok_and(|id| id == event_id || id == aggregate_scoped_id(event_id, usual))
}

/// Returns the marker which records that events with different values of `field` share `id`. No aggregate ID or event
/// type is empty, so no event has this ID.
fn marker_id(field: EventField, id: EventId) -> EventId {
    replacement_id(field, id, "", "")
}

/// Returns the ID that replaces the shared `id` of an event.
fn replacement_id(field: EventField, id: EventId, aggregate_id: &str, event_type: &str) -> EventId {
    match field {
        EventField::AggregateId => aggregate_scoped_id(id, aggregate_id),
        EventField::EventType => derived_id(&format!("{id} type {event_type}"), aggregate_id),
    }
}

fn aggregate_scoped_id(id: EventId, aggregate_id: &str) -> EventId {
    derived_id(&id.to_string(), aggregate_id)
}

#[cfg(test)]
mod tests {
    use outbox_core::{NewEvent, Payload};

    use super::*;

    #[test]
    fn redelivery_is_no_clash_after_unordered_has_changed() {
        let id = derived_id("/shop", "1");
        let unordered = |key: &str| derived_id(&id.to_string(), key).to_string();
        for (one, other, is_same) in [
            ("7".to_owned(), unordered("7"), true),
            ("7".to_owned(), id.to_string(), true),
            ("7".to_owned(), unordered("8"), false),
            (unordered("7"), unordered("8"), false),
        ] {
            for (queued, received) in [(&one, &other), (&other, &one)] {
                let event =
                    Received::new(id, NewEvent::new("order", received.as_str(), "placed", Payload::raw_json("1")));
                assert_eq!(could_have_aggregate(&event, queued), is_same, "{queued} {received}");
            }
        }
    }
}
