//! Remembers which destinations of a fan-out have acknowledged an event, until all of them have.

use std::fmt;
use std::time::SystemTime;

use foldhash::HashMap;
use outbox_core::{Envelope, EventId, Receipt};
use parking_lot::Mutex;

use crate::config::NAME_HEADER;

/// The number of events in each of the two generations. An entry takes about 100 bytes.
pub(super) const GENERATION_SIZE: usize = 50_000;

/// The acknowledgements so far, so that a retry goes only to the destinations that still lack the event.
#[derive(Default)]
pub(super) struct Progress(Mutex<Generations>);

impl Progress {
    /// Returns each event's acknowledgements so far, and renews its entry so that it does not age out while it is
    /// being retried.
    pub(super) fn recall(&self, events: &[Envelope]) -> Vec<Acks> {
        let mut generations = self.0.lock();

        let mut recalled = Vec::with_capacity(events.len());
        for event in events {
            let key = Key::of(event);
            // Putting the entry back moves it to the young generation.
            let acks = generations.take(&key);
            if let Some(acks) = acks {
                generations.put(key, acks);
            }
            recalled.push(acks.unwrap_or_default());
        }
        recalled
    }

    /// Records that one destination has acknowledged these events.
    pub(super) fn remember<'a>(&self, destination: usize, events: impl Iterator<Item = (&'a Envelope, &'a Receipt)>) {
        let mut generations = self.0.lock();
        for (event, receipt) in events {
            let key = Key::of(event);
            let mut acks = generations.take(&key).unwrap_or_default();
            acks.insert(destination, receipt);
            generations.put(key, acks);
        }
    }

    pub(super) fn forget<'a>(&self, events: impl Iterator<Item = &'a Envelope>) {
        let mut generations = self.0.lock();
        for event in events {
            generations.take(&Key::of(event));
        }
    }

    /// The number of events that are remembered.
    pub(super) fn count(&self) -> usize {
        let generations = self.0.lock();
        generations.young.len() + generations.old.len()
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Progress").field("events", &self.count()).finish()
    }
}

/// The destinations that have acknowledged one event, by index.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Acks {
    /// One bit per destination.
    destinations: u16,
    /// Whether any of them confirmed the event as a new message.
    is_new: bool,
    /// Whether any of them reported that it had dropped the event.
    is_dropped: bool,
}

impl Acks {
    pub(super) const CAPACITY: usize = u16::BITS as usize;

    pub(super) const fn contains(self, destination: usize) -> bool {
        self.destinations & (1 << destination) != 0
    }

    pub(super) const fn insert(&mut self, destination: usize, receipt: &Receipt) {
        self.destinations |= 1 << destination;
        self.is_new |= !receipt.duplicate;
        self.is_dropped |= receipt.dropped;
    }

    /// The combined receipt, which reports a duplicate only if every destination did, and a drop if any did.
    pub(super) const fn receipt(self) -> Receipt {
        let mut receipt = if self.is_new { Receipt::confirmed() } else { Receipt::duplicate() };
        receipt.dropped = self.is_dropped;
        receipt
    }
}

/// Identifies one row of one outbox.
///
/// The event ID is not enough: a redrive or replay can keep it, but must reach every destination again, and always has
/// a new row ID. The two IDs are not enough either: producers choose event IDs, so two outboxes can have both in
/// common.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    outbox: Option<String>,
    row: i64,
    event_id: EventId,
    created_at: SystemTime,
}

impl Key {
    fn of(event: &Envelope) -> Self {
        let outbox = event.headers.get(NAME_HEADER).cloned();
        Self { outbox, row: event.id, event_id: event.event_id, created_at: event.created_at }
    }
}

/// A map of bounded size that forgets its oldest entries. New entries go to `young`. When that is full, it replaces
/// `old`, whose entries are dropped.
///
/// Entries must age out, because a publisher is not told when an event is dead-lettered, discarded or taken over by
/// another relay. Losing an entry only causes a duplicate.
#[derive(Default)]
struct Generations {
    young: HashMap<Key, Acks>,
    old: HashMap<Key, Acks>,
}

impl Generations {
    fn take(&mut self, key: &Key) -> Option<Acks> {
        self.young.remove(key).or_else(|| self.old.remove(key))
    }

    fn put(&mut self, key: Key, acks: Acks) {
        if self.young.len() >= GENERATION_SIZE {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, acks);
    }
}
