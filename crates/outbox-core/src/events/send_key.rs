//! The key by which a broker recognizes a repeat of the same send.
//!
//! Relays of different versions run side by side, so a change to the derivation causes duplicates at each takeover.
//!
//! The store, a tenant's executor and a fan-out each add their name to the key.

use std::fmt;
use std::hash::Hasher as _;
use std::time::SystemTime;

use siphasher::sip128::{Hasher128 as _, SipHasher13};
use uuid::{Builder, Uuid};

use super::timestamp::unix_nanos;

/// Ends each text in the hash's input. The byte never occurs in UTF-8.
const END_OF_TEXT: u8 = 0xff;

/// Identifies one send: one row of one outbox, to one topic of one destination. Get it from
/// [`Envelope::send_key`](crate::Envelope::send_key).
///
/// A broker that deduplicates must use this key, and not the event ID. Every relay computes the same key for each
/// attempt, so the broker drops a retry. A replay or a redrive is a new row, and so has a new key, as does another
/// event with the same event ID.
///
/// The payload and headers are not part of the key, because a transform may change them from one attempt to the next.
///
/// It is displayed as a version 8 UUID.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct SendKey(Uuid);

impl SendKey {
    pub(crate) fn new(parts: &Parts<'_>) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(&parts.scope.0.to_le_bytes());
        hasher.write(&parts.row_id.to_le_bytes());
        hasher.write(parts.event_id.as_bytes());
        hasher.write(&unix_nanos(parts.created_at).to_le_bytes());
        for name in parts.names {
            hasher.write(name.as_bytes());
            hasher.write(&[END_OF_TEXT]);
        }

        Self(Builder::from_custom_bytes(hasher.finish128().as_bytes()).into_uuid())
    }

    /// Returns the key in binary form.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        self.0.as_bytes()
    }
}

impl fmt::Display for SendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.as_hyphenated(), f)
    }
}

impl fmt::Debug for SendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// What a key is derived from.
pub(crate) struct Parts<'a> {
    pub(crate) scope: SendScope,
    pub(crate) row_id: i64,
    /// Row IDs repeat after a restore, and in other databases. The fields from here on tell such rows apart.
    pub(crate) event_id: Uuid,
    pub(crate) created_at: SystemTime,
    /// The aggregate's type and ID, the event type and the topic.
    pub(crate) names: [&'a str; 4],
}

/// A hash of the names of the outbox that an event comes from, and of the destination that it goes to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SendScope(u64);

impl SendScope {
    pub(crate) fn with(self, name: &str) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.0.to_le_bytes());
        hasher.write(name.as_bytes());
        Self(hasher.finish128().h1)
    }
}
