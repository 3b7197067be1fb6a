//! Removes the duplicates from a batch, and keeps different events that have the same ID.
//!
//! The first of such events keeps the ID, and each later one gets its derived ID, so that a handler which deduplicates
//! by ID takes them all. `EventIdentity` compares the events and derives the IDs.
//!
//! A stream processor can copy an event's headers to every message that it derives. Even without `always`, a mapping
//! keeps those apart: by the ID that its `event_id` finds, or else by their payloads. Without such an ID, an event that
//! is replayed through a changed message template counts as a new one.

use std::collections::{HashMap, HashSet};

use outbox_core::wire::Received;
use outbox_core::{Delivery, EventId, StoreError};
use outbox_pg::inbox::EventIdentity;
use outbox_pg::unstable::{Entry, Known, LocalQueue};
use sqlx::PgConnection;

use super::decoder::Decoded;
use super::decoder::id::{ID_HEADER, replace_id};
use super::released_ids;
use super::variants::replace_ids_of_later_variants;

/// Leaves only new events in `batch`, each with an ID of its own, and the undecodable messages. Returns the clash that
/// an operator should hear of, if any.
///
/// `tx` must hold the local queue's lock, and go on to store the batch.
pub(super) async fn deduplicate(
    queue: &LocalQueue,
    tx: &mut PgConnection,
    batch: &mut Vec<Decoded>,
) -> Result<Option<Clash>, StoreError> {
    // Of the variants, only copies are reported. The others differ in their RabbitMQ exchange, which just stands in for
    // a topic.
    let copies = replace_ids_of_later_variants(queue, tx, batch).await?;

    let also_search_queue = batch.iter().any(|message| !message.compared_fields.is_empty());
    let mut known = queue.known(tx, &ids_to_look_up(batch), also_search_queue).await?;
    let further_ids = released_ids_to_look_up(batch, &known);
    known.extend(queue.known(tx, &further_ids, also_search_queue).await?);

    let mut deduplicator = Deduplicator::new(known);
    deduplicator.retain_new(batch);
    queue.record(tx, &deduplicator.new_entries).await?;

    if copies > 0 {
        return Ok(Some(Clash::CopiedHeaders));
    }
    Ok(deduplicator.has_renamed.then_some(Clash::ReusedId))
}

/// Why different events have one ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clash {
    /// A producer has given it to each, or has left it unset.
    ReusedId,
    /// A stream processor has made several messages from one of the relay's events, and copied its headers to each.
    CopiedHeaders,
}

/// Returns the own and the derived ID of each event.
fn ids_to_look_up(batch: &[Decoded]) -> Vec<EventId> {
    let mut ids = HashSet::new();
    for (event, identity) in batch.iter().filter_map(Decoded::event_and_identity) {
        ids.extend([event.event_id, identity.derived_id()]);
    }
    ids.into_iter().collect()
}

/// Returns the further IDs that decide about the events whose own ID has an entry without a fingerprint.
fn released_ids_to_look_up(batch: &[Decoded], known: &HashMap<EventId, Known>) -> Vec<EventId> {
    let mut ids = HashSet::new();
    for message in batch {
        if !message.compared_fields.is_empty()
            && let Delivery::Event(event) = &message.delivery
            && known.get(&event.event_id).is_some_and(|known| known.entry.fingerprint().is_none())
        {
            ids.extend(released_ids::replacements(event));
            ids.extend(released_ids::markers(event));
        }
    }
    ids.into_iter().collect()
}

/// Decides about one batch. No I/O.
struct Deduplicator {
    /// The stored entries, and those of the batch so far.
    inbox: HashMap<EventId, Known>,
    /// The entries to store besides those of the new events.
    new_entries: Vec<(EventId, Entry)>,
    /// Whether a new event could not keep its ID.
    has_renamed: bool,
}

impl Deduplicator {
    fn new(inbox: HashMap<EventId, Known>) -> Self {
        Self { inbox, new_entries: Vec::new(), has_renamed: false }
    }

    fn retain_new(&mut self, batch: &mut Vec<Decoded>) {
        for mut message in std::mem::take(batch) {
            match (self.judge(&message), &mut message.delivery) {
                (Verdict::Duplicate, _) => continue,
                (Verdict::Rename(id), Delivery::Event(event)) => rename(event, id),
                (Verdict::Keep | Verdict::Rename(_), _) => {}
            }
            batch.push(message);
        }
    }

    fn judge(&mut self, message: &Decoded) -> Verdict {
        let Some((event, identity)) = message.event_and_identity() else { return Verdict::Keep };
        let own_id = event.event_id;
        let derived_id = identity.derived_id();

        let released = released_ids::place(event, message.compared_fields, &self.inbox);
        for id in released.new_records {
            self.record(id, None);
        }

        // An entry without a fingerprint counts only at the ID under which its release would have recorded this event.
        if self.inbox.contains_key(&derived_id) || self.is_recorded_at(released.id, &identity) {
            return Verdict::Duplicate;
        }

        if !self.inbox.contains_key(&own_id) && !identity.is_unset() {
            self.remember(own_id, Some(&identity));
            return Verdict::Keep;
        }

        // `inbox verify` looks for the nil ID itself.
        self.record(own_id, Some(&identity));
        self.remember(derived_id, Some(&identity));
        self.has_renamed = true;
        Verdict::Rename(derived_id)
    }

    fn is_recorded_at(&self, id: EventId, event: &EventIdentity) -> bool {
        self.inbox.get(&id).is_some_and(|known| event.is_recorded_by(&known.entry))
    }

    /// Adds an entry under which no event is queued, unless the ID is taken.
    fn record(&mut self, id: EventId, event: Option<&EventIdentity>) {
        if !self.inbox.contains_key(&id) {
            self.remember(id, event);
            self.new_entries.push((id, Entry::of(event)));
        }
    }

    fn remember(&mut self, id: EventId, event: Option<&EventIdentity>) {
        self.inbox.insert(id, Known { entry: Entry::of(event), queued: None });
    }
}

enum Verdict {
    Duplicate,
    Keep,
    /// The event is new, but must have this ID.
    Rename(EventId),
}

/// Gives an event its derived ID, and keeps the producer's in a header.
pub(super) fn rename(event: &mut Received, id: EventId) {
    let original = event.event_id.to_string();
    event.headers.entry(ID_HEADER.to_owned()).or_insert(original);
    replace_id(event, id);
}

#[cfg(test)]
mod tests {
    use outbox_core::{NewEvent, Payload};
    use outbox_pg::unstable::QueuedEvent;
    use uuid::Uuid;

    use super::*;
    use crate::source::decoder::EventField;
    use crate::source::decoder::id::derived_id;

    const SEVEN: EventId = EventId::from_uuid(Uuid::from_u128(7));
    const BOTH: &[EventField] = &[EventField::AggregateId, EventField::EventType];

    type Inbox = HashMap<EventId, Known>;

    fn own(id: EventId, aggregate: &str, event_type: &str, payload: u8) -> Decoded {
        let event = NewEvent::new("order", aggregate, event_type, Payload::raw_json(payload.to_string()));
        Decoded::from(Delivery::Event(Received::new(id, event)))
    }

    fn foreign(aggregate: &str, event_type: &str) -> Decoded {
        Decoded { compared_fields: BOTH, ..own(SEVEN, aggregate, event_type, 0) }
    }

    fn look_up(inbox: &Inbox, ids: &[EventId]) -> Inbox {
        ids.iter().filter_map(|id| Some((*id, inbox.get(id)?.clone()))).collect()
    }

    /// Stores a batch, and returns its new events. Only the entries that would be looked up are visible.
    fn store(inbox: &mut Inbox, mut batch: Vec<Decoded>) -> Vec<Received> {
        let mut known = look_up(inbox, &ids_to_look_up(&batch));
        known.extend(look_up(inbox, &released_ids_to_look_up(&batch, &known)));
        let mut deduplicator = Deduplicator::new(known);
        deduplicator.retain_new(&mut batch);

        let mut entries = deduplicator.new_entries;
        let mut events = Vec::new();
        for (event, identity) in batch.iter().filter_map(Decoded::event_and_identity) {
            entries.push((event.event_id, Entry::of(Some(&identity))));
            events.push(event.clone());
        }
        for (id, entry) in entries {
            assert!(inbox.insert(id, Known { entry, queued: None }).is_none(), "{id} was taken");
        }
        events
    }

    fn released(ids: &[EventId]) -> Inbox {
        ids.iter().map(|&id| (id, Known { entry: Entry::of(None), queued: None })).collect()
    }

    #[test]
    fn each_event_is_kept_once_under_its_own_id_whatever_the_batches() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let compared_fields = if random.bool() { BOTH } else { &[] };
            let mut inbox = Inbox::new();
            let mut sent = HashSet::new();

            for _ in 0..30 {
                let mut batch = Vec::new();
                let mut expected = Vec::new();
                for _ in 0..random.u8(..5) {
                    let id = EventId::from_uuid(Uuid::from_u128(random.u128(..3)));
                    let aggregate = random.u8(..3).to_string();
                    let event_type = random.u8(..2).to_string();
                    let payload = random.u8(..3);
                    batch.push(Decoded { compared_fields, ..own(id, &aggregate, &event_type, payload) });

                    // The payload tells events apart only if their ID is unset.
                    if sent.insert((id, aggregate.clone(), event_type.clone(), id.is_nil().then_some(payload))) {
                        expected.push((aggregate, event_type));
                    }
                }

                let stored: Vec<_> =
                    store(&mut inbox, batch).into_iter().map(|event| (event.aggregate_id, event.event_type)).collect();
                assert_eq!(stored, expected, "seed {seed}");
            }
        }
    }

    #[test]
    fn later_event_keeps_the_producers_id_in_a_header() {
        let events = store(&mut Inbox::new(), vec![own(SEVEN, "a", "placed", 1), own(SEVEN, "b", "placed", 2)]);
        assert_eq!((events[0].event_id, events[0].header(ID_HEADER)), (SEVEN, None));
        assert_eq!(events[1].header(ID_HEADER), Some(SEVEN.to_string().as_str()));
    }

    #[test]
    fn same_message_is_a_duplicate_after_the_mapping_has_changed() {
        let mapped = |aggregate, hash| Decoded { message_hash: Some(hash), ..foreign(aggregate, "placed") };
        let mut inbox = Inbox::new();
        assert_eq!(store(&mut inbox, vec![mapped("by subject", 5 << 120)]).len(), 1);
        assert_eq!(store(&mut inbox, vec![mapped("by key", 5 << 120)]).len(), 0);
        assert_eq!(store(&mut inbox, vec![mapped("by key", 6 << 120)]).len(), 1);
    }

    #[test]
    fn released_entry_matches_every_event_with_its_id() {
        let batch = vec![own(SEVEN, "a", "placed", 1), foreign("b", "paid")];
        assert!(store(&mut released(&[SEVEN]), batch).is_empty());
    }

    #[test]
    fn released_markers_lead_to_the_released_replacements() {
        let by_aggregate = derived_id(&SEVEN.to_string(), "a");
        let by_type =
            |id: EventId| [derived_id(&format!("{id} type "), ""), derived_id(&format!("{id} type paid"), "a")];
        let shared_by_aggregates = [SEVEN, derived_id(&SEVEN.to_string(), ""), by_aggregate];

        for ids in [
            shared_by_aggregates.to_vec(),
            [[SEVEN].as_slice(), by_type(SEVEN).as_slice()].concat(),
            [shared_by_aggregates.as_slice(), by_type(by_aggregate).as_slice()].concat(),
        ] {
            let batch = vec![foreign("a", "paid"), foreign("b", "paid"), foreign("b", "paid")];
            let [kept] = store(&mut released(&ids), batch).try_into().unwrap();
            assert_eq!(kept.aggregate_id, "b");
        }
    }

    #[test]
    fn queued_event_of_a_released_entry_shows_a_clash_for_good() {
        let mut inbox = released(&[SEVEN]);
        let queued = QueuedEvent { aggregate_id: "a".to_owned(), event_type: "placed".to_owned() };
        inbox.get_mut(&SEVEN).unwrap().queued = Some(queued);
        assert_eq!(store(&mut inbox, vec![foreign("a", "placed"), foreign("b", "placed")]).len(), 1);

        inbox.get_mut(&SEVEN).unwrap().queued = None;
        let batch = vec![foreign("a", "placed"), foreign("b", "placed"), foreign("c", "placed")];
        let [kept] = store(&mut inbox, batch).try_into().unwrap();
        assert_eq!(kept.aggregate_id, "c");
    }

    #[test]
    fn released_ids_are_looked_up_only_after_an_entry_without_a_fingerprint() {
        let batch = [foreign("a", "placed")];
        let mut inbox = Inbox::new();
        assert_eq!(ids_to_look_up(&batch).len(), 2);
        assert!(released_ids_to_look_up(&batch, &inbox).is_empty());

        store(&mut inbox, vec![foreign("a", "placed"), foreign("b", "placed")]);
        assert_eq!(inbox.len(), 2);
        assert!(released_ids_to_look_up(&batch, &inbox).is_empty());

        assert_eq!(released_ids_to_look_up(&batch, &released(&[SEVEN])).len(), 6);
    }
}
