//! Keeps events of different aggregates that another producer has given the same ID.
//!
//! Such an ID is *shared*. Each of its events gets an ID derived from it and the aggregate, so a redelivery is still a
//! duplicate. The inbox records a marker for the shared ID, so later batches and other replicas do the same.

use std::collections::{HashMap, HashSet};

use outbox_core::wire::{FORWARDED_HEADER, Received};
use outbox_core::{Delivery, EventId, StoreError};
use outbox_pg::inbox::LocalQueue;
use sqlx::PgConnection;

use super::decoder::Decoded;
use super::decoder::id::derived_id;

/// Replaces the shared IDs in `batch`, and returns whether it had any. `tx` must hold the queue's lock, and go on to
/// store the batch.
pub(super) async fn separate(
    queue: &LocalQueue,
    tx: &mut PgConnection,
    batch: &mut [Decoded],
) -> Result<bool, StoreError> {
    let mut events: Vec<&mut Received> = Vec::new();
    for message in batch {
        if let (true, Delivery::Event(event)) = (message.may_clash, &mut message.delivery) {
            events.push(event);
        }
    }
    let ids: Vec<EventId> = events.iter().map(|event| event.event_id).collect();
    let known = queue.known(tx, &ids).await?;
    let markers: Vec<EventId> = known.keys().copied().map(marker).collect();
    let marked = queue.known(tx, &markers).await?;

    let mut shared = visible_clashes(&events, &known);
    shared.extend(known.keys().copied().filter(|id| marked.contains_key(&marker(*id))));
    if shared.is_empty() {
        return Ok(false);
    }
    let mut records = Vec::new();
    for &id in &shared {
        records.extend([id, marker(id)]);
        // The queued event keeps the shared ID, but its redelivery will have the derived one.
        if let Some(Some(aggregate_id)) = known.get(&id) {
            records.push(within_aggregate(id, aggregate_id));
        }
    }
    queue.record(tx, &records).await?;
    for event in events.into_iter().filter(|event| shared.contains(&event.event_id)) {
        event.event_id = within_aggregate(event.event_id, &event.aggregate_id);
        if let Some(forwarded) = event.headers.get_mut(FORWARDED_HEADER) {
            *forwarded = event.event_id.to_string();
        }
    }
    Ok(true)
}

/// Returns the IDs that have several aggregates in the batch and the queue together.
fn visible_clashes(events: &[&mut Received], known: &HashMap<EventId, Option<String>>) -> HashSet<EventId> {
    let mut first_aggregates = HashMap::new();
    let mut shared = HashSet::new();
    for event in events {
        let aggregate_id = event.aggregate_id.as_str();
        let first = *first_aggregates.entry(event.event_id).or_insert(aggregate_id);
        let queued = known.get(&event.event_id).and_then(Option::as_deref);
        if first != aggregate_id || queued.is_some_and(|queued| !could_have_aggregate(event, queued)) {
            shared.insert(event.event_id);
        }
    }
    shared
}

/// Whether this very event may have been queued under `queued`: by an earlier release, or before `unordered` changed.
fn could_have_aggregate(event: &Received, queued: &str) -> bool {
    let is_unordered_form = |unordered: &str, key: &str| {
        unordered.parse::<EventId>().is_ok_and(|id| id == event.event_id || id == within_aggregate(event.event_id, key))
    };
    queued == event.aggregate_id
        || ["ce-partitionkey", "ce-subject", "ce-source"].iter().any(|name| event.header(name) == Some(queued))
        || is_unordered_form(queued, &event.aggregate_id)
        || is_unordered_form(&event.aggregate_id, queued)
}

fn within_aggregate(id: EventId, aggregate_id: &str) -> EventId {
    derived_id(&id.to_string(), aggregate_id)
}

/// No aggregate ID is empty, so no event has this ID.
fn marker(id: EventId) -> EventId {
    within_aggregate(id, "")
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
