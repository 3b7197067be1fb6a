//! Keeps messages apart that have the same event ID, but differ in something that the ID leaves out.
//!
//! That something is the message's [`Variant`], such as its RabbitMQ exchange. Suppose that the ID 7 arrives through
//! the exchange `a`, and then through `b`. The first variant, `a`, keeps the ID, as in releases that know no variants.
//! The message from `b` gets an ID that is derived from 7 and `b`. Otherwise it would be dropped as a duplicate,
//! because 7 is in the inbox.
//!
//! Later batches and other replicas must know which variant was the first, so that is stored in two marker entries in
//! the inbox, under derived IDs that no event has.
//!
//! Messages with the relay's own headers can also differ in just their payloads. That needs no markers, because the
//! first one's inbox entry has a hash of its payload.
//!
//! Derived IDs and markers are stored, so their algorithms must not change.

use std::collections::HashMap;

use outbox_core::{Delivery, EventId, StoreError};
use outbox_pg::unstable::{Entry, LocalQueue};
use sqlx::PgConnection;

use super::decoder::id::{derived_id, replace_id};
use super::decoder::{Decoded, Variant};

/// Gives a new ID to each event whose ID was first seen with another variant or payload.
///
/// Returns how many of those are copies: messages to which a stream processor has copied the headers of one event.
pub(super) async fn replace_ids_of_later_variants(
    queue: &LocalQueue,
    tx: &mut PgConnection,
    batch: &mut [Decoded],
) -> Result<usize, StoreError> {
    let mut ids = Vec::new();
    for message in &*batch {
        let Delivery::Event(event) = &message.delivery else { continue };
        if let Some(variant) = &message.variant {
            let derived = VariantIds::of(event.event_id, variant);
            ids.extend([event.event_id, derived.any_marker, derived.this_marker]);
        } else if message.payload_hash.is_some() {
            ids.push(event.event_id);
        }
    }

    let also_search_queue = false;
    let known = queue.known(tx, &ids, also_search_queue).await?;
    let inbox = known.into_iter().map(|(id, known)| (id, known.entry)).collect();
    let mut sorter = Sorter { inbox, new_markers: Vec::new(), copies: 0 };

    for message in batch {
        if let Some(id) = sorter.replacement(message)
            && let Delivery::Event(event) = &mut message.delivery
        {
            replace_id(event, id);
        }
    }

    queue.record(tx, &sorter.new_markers).await?;
    Ok(sorter.copies)
}

/// Decides about one batch. No I/O.
struct Sorter {
    /// The stored entries, and those of the batch so far.
    inbox: HashMap<EventId, Entry>,
    new_markers: Vec<(EventId, Entry)>,
    copies: usize,
}

impl Sorter {
    /// Returns the event's new ID, unless it keeps its own.
    fn replacement(&mut self, message: &Decoded) -> Option<EventId> {
        if message.variant.is_none() && message.payload_hash.is_none() {
            return None;
        }

        let (event, identity) = message.event_and_identity()?;
        let id = event.event_id;
        let is_new = !self.inbox.contains_key(&id);
        let first = self.inbox.entry(id).or_insert_with(|| Entry::of(Some(&identity)));
        let id_by_payload = match message.payload_hash {
            Some(hash) if identity.differs_only_in_payload(first) => {
                Some(derived_id(&format!("{id} later payload"), &format!("{hash:x}")))
            }
            _ => None,
        };

        let Some(variant) = &message.variant else {
            self.copies += usize::from(id_by_payload.is_some());
            return id_by_payload;
        };

        // This variant was the first, so it keeps the ID.
        let derived = VariantIds::of(id, variant);
        if self.inbox.contains_key(&derived.this_marker) {
            return None;
        }

        // Another variant was the first, or a message with none and another payload.
        if self.inbox.contains_key(&derived.any_marker) || id_by_payload.is_some() {
            self.copies += usize::from(matches!(variant, Variant::MappedId(_)));
            // With this marker, the message stays a duplicate if the mapping loses its `event_id`.
            if let Some(marker) = id_by_payload {
                self.mark(marker);
            }
            return Some(derived.replacement);
        }

        // No variant is recorded yet. The ID is new, or was stored without a variant, as by an earlier release.
        let becomes_first = match variant {
            // If a message with this ID was stored, this is taken to be the same one.
            Variant::MappedId(_) => true,
            // If a message with this ID was stored, it may have come from any exchange, so the first is unknown.
            Variant::Exchange(_) => is_new,
        };
        if becomes_first {
            self.mark(derived.any_marker);
            self.mark(derived.this_marker);
        }
        None
    }

    fn mark(&mut self, id: EventId) {
        if self.inbox.insert(id, Entry::of(None)).is_none() {
            self.new_markers.push((id, Entry::of(None)));
        }
    }
}

/// The IDs that are derived from an event's ID and its variant.
struct VariantIds {
    /// In the inbox once any variant has been recorded as the first for the event's ID.
    any_marker: EventId,
    /// In the inbox if that was this variant.
    this_marker: EventId,
    /// The event's ID if another variant is the first.
    replacement: EventId,
}

impl VariantIds {
    fn of(id: EventId, variant: &Variant) -> Self {
        let (Variant::MappedId(text) | Variant::Exchange(text)) = variant;
        Self {
            any_marker: derived_id(&format!("{id} has variants"), ""),
            this_marker: derived_id(&format!("{id} first variant"), text),
            replacement: derived_id(&format!("{id} later variant"), text),
        }
    }
}
