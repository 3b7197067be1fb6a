//! The read-only view of a memory store that tests assert on.

use std::collections::BTreeMap;
use std::fmt;

use outbox_core::Buckets;
use tokio::time::Instant;
use uuid::Uuid;

use super::connection::Connection;
use super::faults::Call;
use super::tables::{DeadLetter, Inserted, RetryRow, Tables};

/// The committed state of a [`MemoryStore`](super::MemoryStore) at one moment.
pub struct StoreView<'a> {
    pub(super) tables: &'a Tables,
    pub(super) connection: &'a Connection,
    pub(super) now: Instant,
}

impl StoreView<'_> {
    /// The number of stored events: pending, in flight and waiting.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.tables.rows.len()
    }

    /// The row IDs of the stored events, in ascending order.
    #[must_use]
    pub fn ids(&self) -> Vec<i64> {
        self.tables.rows.keys().copied().collect()
    }

    /// Whether the event with this row ID is still stored.
    #[must_use]
    pub fn contains(&self, id: i64) -> bool {
        self.tables.rows.contains_key(&id)
    }

    /// The row and event IDs of the stored events, in row ID order.
    #[must_use]
    pub fn inserted(&self) -> Vec<Inserted> {
        let rows = self.tables.rows.values();
        rows.map(|row| Inserted { id: row.envelope.id, event_id: row.envelope.event_id }).collect()
    }

    /// The retry rows, in row ID order.
    #[must_use]
    pub fn retries(&self) -> Vec<RetryRow> {
        self.tables.retries.values().cloned().collect()
    }

    /// The retry row of an event.
    #[must_use]
    pub fn retry(&self, id: i64) -> Option<&RetryRow> {
        self.tables.retries.get(&id)
    }

    /// How many events are scheduled.
    #[must_use]
    pub fn scheduled(&self) -> usize {
        self.tables.scheduled.len()
    }

    /// The dead letters, oldest first.
    #[must_use]
    pub fn dead_letters(&self) -> &[DeadLetter] {
        &self.tables.dead
    }

    /// The number of events settled since the store was created.
    #[must_use]
    pub const fn settled(&self) -> u64 {
        self.tables.settled
    }

    /// The total number of rows scanned by reads for new events, including rows of other routes.
    #[must_use]
    pub const fn rows_scanned(&self) -> u64 {
        self.tables.rows_scanned
    }

    /// The relay that holds an unexpired lease on the whole route, if any.
    #[must_use]
    pub fn owner(&self, route: &str) -> Option<Uuid> {
        let shares = self.shares(route).into_iter();
        shares.filter(|(_, buckets)| *buckets == Buckets::COUNT).map(|(owner, _)| owner).next()
    }

    /// The number of buckets owned by each relay with an unexpired lease.
    #[must_use]
    pub fn shares(&self, route: &str) -> BTreeMap<Uuid, usize> {
        self.tables.owners.shares(route, self.now)
    }

    /// The highest crash count among the route's buckets. A bucket's crash count is the number of consecutive owners
    /// that stopped without releasing it.
    #[must_use]
    pub fn deaths(&self, route: &str) -> u32 {
        self.tables.owners.deaths(route)
    }

    /// The number of calls of this kind made by this relay.
    #[must_use]
    pub fn calls(&self, call: Call) -> u64 {
        self.connection.calls(call)
    }

    /// The current time on the database clock.
    #[must_use]
    pub const fn now(&self) -> Instant {
        self.now
    }
}

impl fmt::Debug for StoreView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first: Vec<_> = self.tables.rows.keys().take(20).collect();
        f.debug_struct("StoreView")
            .field("pending", &self.pending())
            .field("first_ids", &first)
            .field("settled", &self.settled())
            .field("retries", &self.tables.retries.len())
            .field("dead_letters", &self.tables.dead.len())
            .field("open_writers", &self.tables.holders.len())
            .field("relay", self.connection)
            .finish_non_exhaustive()
    }
}
