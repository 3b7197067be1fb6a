//! Decides whether a received event is a duplicate, or another event with the same ID. No I/O.
//!
//! A consumer's inbox has an `Entry` for each event ID that it has received. The ID alone would be enough if producers
//! never reused one. If one does, for example for `order.placed` and `order.paid`, both events must be handled.
//!
//! An entry therefore also has a fingerprint of the first event with its ID. A later event with that ID is a duplicate
//! if it matches the fingerprint. Otherwise it is recorded under a derived ID: a hash of its ID, aggregate and type.
//! A redelivery of that event derives the same ID, and so is recognized too.
//!
//! A fingerprint has four bytes of a hash for each of these values. Zeros stand for a value that is unknown.
//!
//! | Bytes | Value | Use |
//! |---|---|---|
//! | 0-11 | Aggregate type, aggregate ID, event type | The event matches if none of them is known to differ |
//! | 12-15 | The raw message, if a mapping has built the event from it | The event also matches if this is the same |
//! | 16-19 | The payload, or absent | Only `differs_only_in_payload` compares it |
//!
//! An entry without a fingerprint, as releases up to 0.1.9 write it, matches every event with its ID.
//!
//! Fingerprints and derived IDs are stored, so their algorithms must not change. `verify_absent.sql` reads them too.

use std::hash::Hasher as _;
use std::time::SystemTime;

use outbox_core::unstable::ANY_AGGREGATE;
use outbox_core::wire::Received;
use outbox_core::{Envelope, EventId};
use siphasher::sip128::{Hasher128 as _, SipHasher13};
use sqlx::FromRow;
use uuid::Builder;

use crate::admin::operator::micros;

/// The bytes that a fingerprint keeps of each hash. An event is compared only with the first that had its ID, so a
/// difference goes unnoticed once in four billion times.
const PART_BYTES: usize = 4;

/// The part of a fingerprint for a value that is not compared.
const UNKNOWN: [u8; PART_BYTES] = [0; PART_BYTES];

/// What the inbox compares to find a duplicate: an event's ID, aggregate and type. Convert it from `&Received` or
/// `&Envelope`.
///
/// The nil UUID identifies nothing, so with that ID the creation time and the payload must match too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventIdentity {
    id: EventId,
    /// Microseconds since the Unix epoch.
    created_at: Option<i64>,

    // The rest are hashes, because an aggregate ID can be personal data. A field that is `None` matches any value.
    aggregate_type: Option<u128>,
    aggregate_id: Option<u128>,
    event_type: Option<u128>,
    /// The creation time and the payload, if the ID is nil.
    content: Option<u128>,
    /// The raw message, if the event was built from another producer's message by a configured mapping.
    message: Option<u128>,
    /// The payload, if the ID comes from headers that a producer may have copied from another event.
    payload: Option<u128>,
}

impl EventIdentity {
    /// `names` are the aggregate type, the aggregate ID and the event type. `ANY_AGGREGATE` stands for an unknown one.
    pub(super) fn new(id: EventId, names: [&str; 3], created_at: Option<SystemTime>, payload: &[u8]) -> Self {
        // With the ID as a salt, the entries of one aggregate have nothing in common.
        let [aggregate_type, aggregate_id, event_type] =
            names.map(|name| (name != ANY_AGGREGATE).then(|| hash([id.as_bytes().as_slice(), name.as_bytes()])));

        let created_at = created_at.map(micros);
        let content = id.is_nil().then(|| hash([created_at.unwrap_or_default().to_be_bytes().as_slice(), payload]));

        Self { id, created_at, aggregate_type, aggregate_id, event_type, content, message: None, payload: None }
    }

    /// Leaves out the aggregate type and the event type, for an event whose types depend on how it was delivered.
    #[doc(hidden)]
    #[must_use]
    pub const fn without_types(mut self) -> Self {
        self.aggregate_type = None;
        self.event_type = None;
        self
    }

    /// Adds the [hash](Self::hash_message) of the event's message. The same message is then a duplicate even if a
    /// changed mapping gives it another aggregate or type.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_message(mut self, hash: Option<u128>) -> Self {
        self.message = hash;
        self
    }

    /// Adds a hash of the payload to the fingerprint, for [`differs_only_in_payload`](Self::differs_only_in_payload).
    #[doc(hidden)]
    #[must_use]
    pub const fn with_payload(mut self, hash: Option<u128>) -> Self {
        self.payload = hash;
        self
    }

    /// Whether `entry` would record this event, but is known to have had another payload.
    #[doc(hidden)]
    #[must_use]
    pub fn differs_only_in_payload(&self, entry: &Entry) -> bool {
        let stored = entry.fingerprint().and_then(|fingerprint| fingerprint.chunks(PART_BYTES).nth(self.parts().len()));
        let (Some(own), Some(stored)) = (self.payload, stored) else { return false };
        stored != part(own) && self.is_recorded_by(entry)
    }

    /// Compares the [message](Self::with_message) instead of the event type, for an event whose type is unknown.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_message_as_type(mut self) -> Self {
        self.event_type = self.message;
        self
    }

    /// Hashes the parts of a message that a mapping can read.
    #[doc(hidden)]
    #[must_use]
    pub fn hash_message<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u128 {
        hash(parts)
    }

    /// Whether the event's ID is the nil UUID. Such an event is always recorded under its derived ID.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_unset(&self) -> bool {
        self.content.is_some()
    }

    /// Returns the ID under which the event is recorded and handled if another event has already used its ID.
    #[doc(hidden)]
    #[must_use]
    pub fn derived_id(&self) -> EventId {
        let fields = [self.aggregate_type, self.aggregate_id, self.event_type, self.content]
            .map(|field| field.unwrap_or_default().to_be_bytes());
        let digest = hash([self.id.as_bytes().as_slice(), fields.as_flattened()]);
        EventId::from_uuid(Builder::from_custom_bytes(digest.to_be_bytes()).into_uuid())
    }

    /// Whether `entry`, which has this event's ID, records this event.
    #[doc(hidden)]
    #[must_use]
    pub fn is_recorded_by(&self, entry: &Entry) -> bool {
        // Only releases without fingerprints recorded the nil ID itself. Such an entry stands for one unknown event,
        // which cannot have been created after the entry.
        if self.is_unset() {
            return entry.fingerprint.is_none() && self.created_at.is_some_and(|time| time <= entry.recorded_at);
        }

        let Some(fingerprint) = &entry.fingerprint else { return true };
        let mut stored = fingerprint.chunks(PART_BYTES);
        let [aggregate_type, aggregate_id, event_type, message] = self.parts();

        let mut do_fields_match = true;
        for (own, other) in [aggregate_type, aggregate_id, event_type].into_iter().zip(&mut stored) {
            do_fields_match &= own == UNKNOWN || other == UNKNOWN || other == own;
        }
        let is_same_message = message != UNKNOWN && stored.next() == Some(message.as_slice());
        do_fields_match || is_same_message
    }

    /// Returns the value for the column `fingerprint`.
    pub(super) fn fingerprint(&self) -> Vec<u8> {
        self.parts().into_iter().chain(self.payload.map(part)).flatten().collect()
    }

    /// Returns the creation time in microseconds if the ID is nil, for which it is compared.
    pub(super) const fn compared_time(&self) -> Option<i64> {
        if self.is_unset() { self.created_at } else { None }
    }

    pub(super) const fn id(&self) -> EventId {
        self.id
    }

    /// Returns the first four parts of the fingerprint.
    fn parts(&self) -> [[u8; PART_BYTES]; 4] {
        [self.aggregate_type, self.aggregate_id, self.event_type, self.message].map(|field| field.map_or(UNKNOWN, part))
    }
}

impl From<&Received> for EventIdentity {
    fn from(event: &Received) -> Self {
        let names = [event.aggregate_type.as_str(), event.aggregate_id.as_str(), event.event_type.as_str()];
        Self::new(event.event_id, names, event.created_at, &event.payload)
    }
}

impl From<&Envelope> for EventIdentity {
    fn from(event: &Envelope) -> Self {
        let names = [event.aggregate_type.as_str(), event.aggregate_id.as_str(), event.event_type.as_str()];
        Self::new(event.event_id, names, Some(event.created_at), event.payload.data())
    }
}

/// The inbox's row for one event ID.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
pub struct Entry {
    fingerprint: Option<Vec<u8>>,
    /// Microseconds since the Unix epoch.
    recorded_at: i64,
}

impl Entry {
    /// Returns an entry that is yet to be stored. Without an `event`, it has no fingerprint.
    #[must_use]
    pub fn of(event: Option<&EventIdentity>) -> Self {
        Self { fingerprint: event.map(EventIdentity::fingerprint), recorded_at: 0 }
    }

    #[must_use]
    pub fn fingerprint(&self) -> Option<&[u8]> {
        self.fingerprint.as_deref()
    }
}

/// Shortens a hash to a part of a fingerprint, which is never [`UNKNOWN`].
fn part(digest: u128) -> [u8; PART_BYTES] {
    let [first, second, third, fourth, ..] = digest.to_be_bytes();
    u32::from_be_bytes([first, second, third, fourth]).max(1).to_be_bytes()
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u128 {
    let mut hasher = SipHasher13::new();
    for part in parts {
        // The length keeps `["ab", "c"]` apart from `["a", "bc"]`.
        hasher.write(&(part.len() as u64).to_be_bytes());
        hasher.write(part);
    }

    // `as_u128` depends on the platform's byte order.
    let digest = hasher.finish128();
    (u128::from(digest.h2) << 64) | u128::from(digest.h1)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn fingerprints_and_derived_ids_are_the_stored_ones() {
        for (id, fingerprint, derived_id) in [
            (1, "e7057048a0157196187a94ac00000000", "2ef3c223-8b77-8812-ac20-86de0fe7cfa3"),
            (0, "790019f72cfc57d6afd1978500000000", "793add6c-8158-8dd4-92a6-0cab021d25e9"),
        ] {
            let event = EventIdentity::new(Uuid::from_u128(id).into(), ["order", "7", "placed"], None, b"{}");
            assert_eq!(Uuid::from_slice(&event.fingerprint()).unwrap().simple().to_string(), fingerprint);
            assert_eq!(event.derived_id().to_string(), derived_id);
        }
    }
}
