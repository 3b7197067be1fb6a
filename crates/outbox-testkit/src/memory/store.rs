//! The in-memory `Store`, with methods that let tests act as producer or operator and inject faults.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use outbox_core::{
    Acquisition, Buckets, Condition, Confirmed, Event, EventId, Lane, Ownership, Promotion, Renewal, RetryState,
    RouteReport, Routes, Selection, Store, StoreError, StoreErrorKind, WriteBack, WriteBackStatus,
};
use tokio::time::Instant;
use uuid::Uuid;

use super::connection::Connection;
use super::database::Database;
use super::faults::{Call, Fault};
use super::hold::PATIENCE;
use super::lane::{EventFilter, MemoryLane};
use super::lock;
use super::tables::{Backup, Inserted, RetryRow, Tables};
use super::transaction::MemoryTransaction;
use super::view::StoreView;

/// One relay's handle to an in-memory outbox.
///
/// Clones represent the same relay; [`another_relay`](Self::another_relay) creates a second relay on the same tables.
/// The database clock is Tokio's clock plus the time added by [`skip_time`](Self::skip_time). Faults and call counts
/// are per relay.
#[derive(Debug, Clone)]
pub struct MemoryStore {
    connection: Arc<Connection>,
}

impl MemoryStore {
    /// Creates an empty outbox and returns the handle of its first relay.
    #[must_use]
    pub fn new() -> Self {
        Self::connect(Arc::new(Database::new()))
    }

    fn connect(database: Arc<Database>) -> Self {
        Self { connection: Arc::new(Connection::new(database)) }
    }

    /// Creates another relay on the same tables, with separate faults and call counts.
    #[must_use]
    pub fn another_relay(&self) -> Self {
        Self::connect(Arc::clone(&self.connection.database))
    }

    /// This relay's ID, as in [`Ownership::owner`].
    #[must_use]
    pub fn owner_id(&self) -> Uuid {
        self.connection.owner
    }

    fn statement<T>(&self, work: impl FnOnce(&mut Tables, Instant) -> T) -> T {
        self.connection.database.statement(work)
    }

    /// Runs a statement as an operator's command, which changes the operator mark.
    fn command<T>(&self, work: impl FnOnce(&mut Tables, Instant) -> T) -> T {
        self.statement(|tables, now| {
            tables.operator_mark += 1;
            work(tables, now)
        })
    }

    /// Writes an event and commits.
    ///
    /// # Panics
    /// If the event is invalid.
    pub fn insert(&self, event: &dyn Event) -> Inserted {
        let mut transaction = self.begin();
        let inserted = transaction.insert(event);
        transaction.commit();
        inserted
    }

    /// Commits an event that reads return with a [`Claimed::defect`](outbox_core::Claimed::defect).
    ///
    /// # Panics
    /// If the event fails validation.
    pub fn insert_defective(&self, event: &dyn Event, defect: impl Into<String>) -> Inserted {
        let mut transaction = self.begin();
        let inserted = transaction.insert_row(event, Some(defect.into()));
        transaction.commit();
        inserted
    }

    /// Inserts an event with an explicit row ID, bypassing the sequence and its lock, which producers cannot do. Below
    /// the low watermark, only a sweep finds it.
    ///
    /// # Panics
    /// If the event is invalid or the ID is already in use.
    pub fn insert_with_id(&self, id: i64, event: &dyn Event) -> Inserted {
        let mut transaction = self.begin();
        let event_id = transaction.insert(event).event_id;
        let mut rows = std::mem::take(&mut transaction.rows);
        transaction.rollback();
        self.statement(|tables, _| {
            assert!(!tables.rows.contains_key(&id), "id {id} is taken");
            for mut row in rows.drain(..) {
                row.envelope.id = id;
                tables.commit_row(row);
            }
        });
        Inserted { id, event_id }
    }

    /// Commits a scheduled event that is due after this delay. Each call of `Store::promote` moves at most ten due
    /// events into the outbox.
    ///
    /// # Panics
    /// If the event is invalid.
    pub fn schedule(&self, event: &dyn Event, delay: Duration) -> EventId {
        self.schedule_at(event, self.connection.database.system_time() + delay)
    }

    /// Schedules an event for a time, which may be in the past.
    ///
    /// # Panics
    /// If the event is invalid.
    pub fn schedule_at(&self, event: &dyn Event, due: SystemTime) -> EventId {
        let scheduled = self.statement(|tables, _| tables.schedule(event, due));
        scheduled.unwrap_or_else(|error| panic!("the test's event is not valid: {error}"))
    }

    /// Opens a transaction that rolls back on drop.
    #[must_use]
    pub fn begin(&self) -> MemoryTransaction {
        let created_at = self.connection.database.system_time();
        let database = Arc::clone(&self.connection.database);
        MemoryTransaction { database, holder: None, rows: Vec::new(), locked: Vec::new(), created_at }
    }

    /// Queues a fault for this relay's calls of this kind. Each call consumes one queued fault, in order.
    pub fn script(&self, call: Call, fault: Fault) {
        self.connection.script(call, fault);
    }

    /// Refuses every call of this relay until [`set_up`](Self::set_up). Producers are unaffected.
    pub fn set_down(&self, kind: StoreErrorKind) {
        self.connection.set_outage(Some(kind));
    }

    /// Ends an outage.
    pub fn set_up(&self) {
        self.connection.set_outage(None);
    }

    /// Advances the database clock for all relays without advancing Tokio's, so leases expire and retries become due.
    pub fn skip_time(&self, by: Duration) {
        self.connection.database.skip_time(by);
    }

    /// Pauses or resumes a route on all relays, as an operator would.
    pub fn set_paused(&self, route: &str, paused: bool) {
        self.statement(|tables, _| tables.owners.set_paused(route, paused));
    }

    /// Makes every relay of the route eligible for its share of the buckets, skipping the wait for newly joined relays.
    pub fn age_relays(&self, route: &str) {
        self.statement(|tables, _| tables.owners.age_relays(route));
    }

    /// Expires every lease on the route, by the database clock.
    pub fn end_leases(&self, route: &str) {
        self.statement(|tables, now| tables.owners.end_leases(route, now));
    }

    /// Simulates a server replacement: open lanes return [`StoreErrorKind::Restarted`] from now on.
    pub fn restart(&self) {
        self.statement(|tables, _| tables.epoch += 1);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn backup(&self) -> Backup {
        self.connection.database.query(|tables, _| tables.backup())
    }

    /// Moves to a new server that has lost every change to events since the backup.
    #[doc(hidden)]
    pub fn restore(&self, backup: Backup) {
        self.statement(|tables, _| tables.restore(backup));
    }

    /// Creates another relay that, as a consumer does, removes events only on the server from which it has read.
    #[doc(hidden)]
    #[must_use]
    pub fn another_consumer(&self) -> Self {
        let store = self.another_relay();
        *lock(&store.connection.fence) = Some(0);
        store
    }

    /// Removes an event as a handler's transaction does. Returns `false` if it is gone.
    ///
    /// # Errors
    /// Fails on another server than the consumer has read from.
    #[doc(hidden)]
    pub fn complete(&self, id: i64, event_id: EventId) -> Result<bool, StoreError> {
        self.statement(|tables, _| {
            self.connection.check_fence(tables)?;
            Ok(tables.has(id, event_id) && tables.rows.remove(&id).is_some())
        })
    }

    /// Empties the outbox and restarts IDs at 1. Open lanes return [`StoreErrorKind::Restarted`].
    pub fn truncate(&self) {
        self.statement(|tables, _| tables.truncate());
    }

    /// Makes a waiting event due now, as an operator would. Returns `false` if it has no retry row.
    pub fn make_due(&self, id: i64) -> bool {
        self.command(|tables, now| tables.retries.get_mut(&id).map(|row| row.due = now).is_some())
    }

    /// Unblocks an event, resets its attempts and crashes, and makes it due now. Returns `false` if it is not blocked.
    pub fn unblock(&self, id: i64) -> bool {
        self.command(|tables, now| {
            let blocked = tables.retries.get_mut(&id).filter(|row| row.blocked);
            let unblock = |row: &mut RetryRow| {
                (row.attempts, row.crashes, row.blocked, row.due) = (0, 0, false, now);
            };
            blocked.map(unblock).is_some()
        })
    }

    /// Deletes a retry row, as an operator would. Returns `false` if there is none.
    pub fn clear_retry(&self, id: i64) -> bool {
        self.statement(|tables, _| tables.retries.remove(&id).is_some())
    }

    /// Deletes an event but not its retry row. Returns `false` if the event does not exist.
    pub fn delete_event(&self, id: i64) -> bool {
        self.command(|tables, _| tables.rows.remove(&id).is_some())
    }

    /// The number of calls of this kind made by this relay, including refused ones.
    #[must_use]
    pub fn calls(&self, call: Call) -> u64 {
        self.connection.calls(call)
    }

    /// Inspects the committed state. The closure runs under the store's lock: it must not call the store.
    pub fn view<T>(&self, inspect: impl FnOnce(&StoreView<'_>) -> T) -> T {
        self.connection.database.query(|tables, now| inspect(&StoreView { tables, connection: &self.connection, now }))
    }

    /// Waits until the predicate holds, rechecking after each call and change.
    ///
    /// # Panics
    /// After [`PATIENCE`]. The message shows the current state.
    pub async fn wait_until(&self, predicate: impl Fn(&StoreView<'_>) -> bool) {
        let mut changed = self.connection.database.subscribe();
        let satisfied = async {
            while !self.view(&predicate) {
                // This cannot fail, because `self` keeps the sender alive.
                let _ = changed.changed().await;
            }
        };
        let in_time = tokio::time::timeout(PATIENCE, satisfied).await.is_ok();
        assert!(in_time, "timed out waiting for the store; its state is {}", self.view(|view| format!("{view:?}")));
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn acquire(
        &self,
        route: &Selection,
        lease: Duration,
        report: &RouteReport,
    ) -> Result<Acquisition, StoreError> {
        let owner = self.connection.owner;
        let work = |tables: &mut Tables, now| tables.owners.acquire(route, owner, lease, report.clone(), now);
        self.connection.call(Call::Acquire, work).await
    }

    async fn take_more(&self, ownership: &Ownership) -> Result<Acquisition, StoreError> {
        self.connection.call(Call::TakeMore, |tables, now| tables.owners.take_more(ownership, now)).await
    }

    async fn renew(
        &self,
        ownership: &Ownership,
        _condition: &Condition,
        report: &RouteReport,
    ) -> Result<Renewal, StoreError> {
        self.connection.call(Call::Renew, |tables, now| tables.owners.renew(ownership, report.clone(), now)).await
    }

    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        self.connection.call(Call::GiveBack, |tables, _| tables.owners.give_back(ownership, buckets)).await
    }

    async fn release(&self, ownership: &Ownership) -> Result<(), StoreError> {
        self.connection.call(Call::Release, |tables, _| tables.owners.release(ownership)).await
    }

    async fn open_lane(&self, ownership: &Ownership) -> Result<Box<dyn Lane>, StoreError> {
        let epoch = self.connection.call(Call::OpenLane, |tables, _| tables.epoch).await?;
        if let Some(fence) = &mut *lock(&self.connection.fence) {
            *fence = epoch;
        }
        let filter = EventFilter::Route(ownership.selection.clone());
        Ok(Box::new(MemoryLane::new(Arc::clone(&self.connection), epoch, filter, ownership.buckets())))
    }

    async fn open_unrouted_lane(&self, routes: &Routes) -> Result<Box<dyn Lane>, StoreError> {
        let epoch = self.connection.call(Call::OpenLane, |tables, _| tables.epoch).await?;
        let filter = EventFilter::Unrouted(routes.clone());
        Ok(Box::new(MemoryLane::new(Arc::clone(&self.connection), epoch, filter, Buckets::ALL)))
    }

    async fn settle(&self, _route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError> {
        let settle = |tables: &mut Tables, _| self.connection.check_fence(tables).map(|()| tables.settle(confirmed));
        self.connection.call(Call::Settle, settle).await?
    }

    async fn promote(&self, _route: &str) -> Result<Promotion, StoreError> {
        let database = &self.connection.database;
        self.connection.call(Call::Promote, |tables, now| tables.promote(database.system_time_at(now))).await
    }

    async fn write_back(
        &self,
        ownership: &Ownership,
        changes: &[WriteBack],
    ) -> Result<Vec<WriteBackStatus>, StoreError> {
        let work =
            |tables: &mut Tables, now| changes.iter().map(|change| tables.write_back(ownership, change, now)).collect();
        self.connection.call(Call::WriteBack, work).await
    }

    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        self.connection.call(Call::ForgetDeaths, |tables, _| tables.owners.forget_deaths(ownership, buckets)).await
    }

    async fn retry_states(&self, _route: &str, waiting: &[(i64, EventId)]) -> Result<Vec<RetryState>, StoreError> {
        let work = |tables: &mut Tables, now| {
            waiting.iter().map(|(id, event_id)| tables.retry_state(*id, *event_id, now)).collect()
        };
        self.connection.call(Call::RetryStates, work).await
    }

    async fn operator_mark(&self, _route: &str) -> Result<u64, StoreError> {
        self.connection.call(Call::RetryStates, |tables, _| tables.operator_mark).await
    }
}
