//! The contract between a relay and the database that holds the outbox.
//!
//! A relay calls [`Store::acquire`] to join a route, and [`Store::renew`] to stay in it. It reads events through a
//! `Lane` and publishes them. It then calls [`Store::settle`] for the confirmed events, and [`Store::write_back`] for
//! the failed ones.
//!
//! Each change of a bucket's owner increases the bucket's fencing token. A fenced write takes effect only if its token
//! is still current, so a relay whose lease has expired cannot overwrite the next owner's changes.

pub(crate) mod buckets;
pub(crate) mod condition;
pub(crate) mod lane;
pub(crate) mod lease_state;
pub(crate) mod ownership;
pub(crate) mod peers;
pub(crate) mod route_report;
pub(crate) mod routes;
pub(crate) mod store_error;
pub(crate) mod wakeup;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use crate::{
    Acquisition, Buckets, Condition, EventId, Lane, Ownership, Renewal, Retrying, RouteReport, Routes, Selection,
    StoreError,
};

/// The outbox of one database.
///
/// # Contract
/// - A [`Lane`] returns only committed events, in the order of their row IDs.
/// - Every read of a row returns the same row ID and creation time, and an event that an operator sends again gets a
///   new row ID. The [send key](crate::SendKey) depends on both.
/// - [`settle`](Self::settle) is valid whichever relay owns the event's bucket. [`write_back`](Self::write_back) is
///   fenced.
/// - Once a route's lane has read past the events of other routes, it does not scan them again.
/// - A route whose calls hang does not use up the connections of other routes.
/// - All delays are added to the database's clock and never compared with the caller's.
/// - Every call is bounded in time.
///
/// # Reports
/// A relay sends a [`RouteReport`] when it joins a route, and with each renewal. Operators and the other relays read
/// it.
///
/// A relay that cannot deliver may leave all its buckets to the other relays, and says so
/// [in its report](RouteReport::has_yielded). If a store returns [`Peers`](crate::Peers), then `acquire`, `take_more`
/// and `renew` must give such a relay no share of the buckets.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Joins the route that `selection` names among the relay's routes. Acquires free buckets, up to the relay's share.
    ///
    /// Relays that are configured with the same routes in the same order share the buckets. A relay with different
    /// routes must wait until all of their leases are released or expire. A relay remains a member, even without
    /// buckets, until it releases or its lease expires.
    ///
    /// A store may also make a relay wait while the route's owners have [reported](RouteReport::address) another
    /// address.
    ///
    /// # Errors
    /// Fails on a database error. The relay may still have joined, in which case its lease expires normally.
    async fn acquire(
        &self,
        selection: &Selection,
        lease: Duration,
        report: &RouteReport,
    ) -> Result<Acquisition, StoreError>;

    /// Takes more free buckets, up to the relay's share, and returns the full ownership. Does not extend the lease.
    ///
    /// If the response to an earlier call was lost, this relay owns buckets that it does not know about. The next call
    /// returns those too. No other relay can acquire them meanwhile.
    ///
    /// # Errors
    /// Fails on a database error. Buckets may still have been acquired; retry the call.
    async fn take_more(&self, ownership: &Ownership) -> Result<Acquisition, StoreError>;

    /// Extends the lease, and stores the route's health (`condition`) and `report` with it. Returns the relay's share
    /// of the buckets, whether the route is paused, and what the other relays have reported.
    ///
    /// # Errors
    /// Fails on a database error; the lease may or may not have been extended.
    async fn renew(
        &self,
        ownership: &Ownership,
        condition: &Condition,
        report: &RouteReport,
    ) -> Result<Renewal, StoreError>;

    /// Gives some buckets back, but keeps the others and stays in the route. Fenced by the ownership's tokens, so a
    /// delayed call cannot give back a bucket that the relay has taken again since.
    ///
    /// # Errors
    /// Fails on a database error. The buckets may or may not have been given back; take no more until a retry succeeds.
    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError>;

    /// Ends the lease and leaves the route, so the next relay need not wait for the lease to expire. This is no crash,
    /// so the next owner finds each bucket's [crash count](Ownership::deaths) at zero.
    ///
    /// # Errors
    /// Fails on a database error. The lease then expires normally.
    async fn release(&self, ownership: &Ownership) -> Result<(), StoreError>;

    /// Opens a reader that starts at row ID zero and sees only the events of the route and buckets in `ownership`.
    ///
    /// # Errors
    /// Fails on a database error.
    async fn open_lane(&self, ownership: &Ownership) -> Result<Box<dyn Lane>, StoreError>;

    /// Opens a reader at ID zero for events that match no route. They have no owner and are read only for reporting.
    ///
    /// # Errors
    /// Fails on a database error.
    async fn open_unrouted_lane(&self, routes: &Routes) -> Result<Box<dyn Lane>, StoreError>;

    /// Deletes confirmed events, and returns the row IDs of those that it could **not** delete because they are locked.
    ///
    /// If the store keeps a history of published events, it must not delete an event without copying it there. Unfenced
    /// and idempotent: a missing event is not an error. `route` only selects the connections to use.
    ///
    /// Another session, such as an abandoned transaction, may have locked an event's row. The call waits only
    /// briefly for that. Retry the locked events after a backoff, with [`Confirmed::locked`] set.
    ///
    /// # Errors
    /// Fails on a database error. The events may or may not have been deleted; retry the call. A store may return
    /// [`StoreErrorKind::Restarted`](crate::StoreErrorKind::Restarted) to have the events read and published again.
    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError>;

    /// Moves scheduled events that are due into the outbox, ordered by due time. It moves the events of all routes;
    /// `route` only selects the connections to use.
    ///
    /// Only one relay promotes at a time, which preserves that order within an aggregate. Concurrent calls move nothing
    /// and do not wait.
    ///
    /// # Errors
    /// Fails on a database error. The events may still have been moved.
    async fn promote(&self, route: &str) -> Result<Promotion, StoreError>;

    /// Writes retries and dead letters, each fenced by its bucket's token. Returns one status per change, in order.
    /// The call waits only briefly for a row that another session has locked, and writes the other changes.
    ///
    /// # Errors
    /// Fails on a database error. Either all changes or none were written; retry the call. Changes are idempotent, and
    /// a repeated dead letter returns [`WriteBackStatus::Gone`].
    async fn write_back(
        &self,
        ownership: &Ownership,
        changes: &[WriteBack],
    ) -> Result<Vec<WriteBackStatus>, StoreError>;

    /// Resets the [crash count](Ownership::deaths) of these buckets, which is the number of a bucket's owners in a row
    /// that have crashed. Ignores buckets that this relay no longer owns.
    ///
    /// A new owner calls this once it has sent the events that may have crashed its predecessors, and is still running.
    ///
    /// # Errors
    /// Fails on a database error; retry the call.
    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError>;

    /// Returns the stored state of events that wait for a retry, including operator changes. Each item of `waiting` is
    /// an event's row ID and event ID. The result has one state per item, in order.
    ///
    /// # Errors
    /// Fails on a database error.
    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> Result<Vec<RetryState>, StoreError>;

    /// Returns a value that changes after an operator has retried or skipped events. It may also change at other times.
    ///
    /// A relay with many waiting events then reads all their [states](Self::retry_states) at once. With the default,
    /// which is constant, it reads 1,000 states per second.
    ///
    /// # Errors
    /// Fails on a database error.
    async fn operator_mark(&self, _route: &str) -> Result<u64, StoreError> {
        Ok(0)
    }
}

/// An event that the broker has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmed {
    /// The row ID.
    pub id: i64,
    /// The event ID. Row IDs can be reused after a restore, so both must match.
    pub event_id: EventId,
    /// Whether the event may have a row in the retries table, which must then be deleted too.
    pub retried: bool,
    /// Whether an earlier attempt to delete the row found it locked. If so, the store does not wait for the lock again.
    pub locked: bool,
}

/// A change to an event's state. Only the owner of its bucket may apply it.
///
/// For a failure, `attempts`, `crashes`, `kind` and `error` describe it, and `change` says what follows from it.
/// [`Change::Acquit`] reports no failure, so its `error` is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBack {
    /// The row ID.
    pub id: i64,
    /// The event ID.
    pub event_id: EventId,
    /// The event's bucket, whose fencing token must still be current for the change to be written.
    pub bucket: u16,
    /// The number of attempts used, including this one.
    pub attempts: u32,
    /// How many relays in a row have crashed while they sent this event, which is stored as [`Retrying::crashes`].
    /// [`Change::Acquit`] ignores it and stores zero.
    pub crashes: u32,
    /// The error kind's name. Reads report the [wait](crate::RetryWait::of) that follows from it.
    pub kind: &'static str,
    /// The error in one line, at most 4 KiB, without secrets or payloads.
    pub error: String,
    /// The state change.
    pub change: Change,
}

/// What a [`WriteBack`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Schedules the next attempt after a delay, measured on the database clock.
    Retry {
        /// The time until the next attempt.
        delay: Duration,
    },
    /// Clears an event of the suspicion that it crashes relays, because this relay has sent it and is still running.
    /// Resets the event's crash count and makes it due now. Used attempts are kept; if there are none, the retry row is
    /// removed.
    Acquit,
    /// Like [`Retry`](Self::Retry), and also marks the event as [blocked](crate::Retrying::blocked).
    Block {
        /// The time until the next attempt. Zero for an event that keeps crashing the relay, which is not sent again.
        delay: Duration,
    },
    /// Dead-letters the event.
    Dead,
}

/// The result of a [`WriteBack`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteBackStatus {
    /// The change was written.
    Done,
    /// The write-back's fencing token is stale: another relay owns the bucket. Nothing was changed.
    Fenced,
    /// The event no longer exists. Only its leftover retry row, if any, was removed.
    Gone,
    /// Another session has locked the event or its retry row. Nothing was changed; retry with a backoff.
    Locked,
}

/// The stored state of an event awaiting a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryState {
    /// The event has a retry row.
    Waiting(Retrying),
    /// The event is clear to be sent now, with no attempts used, because an operator has removed its retry row.
    Clear,
    /// The event no longer exists.
    Gone,
}

/// The result of [`Store::promote`], which moves due scheduled events into the outbox.
#[derive(Debug, Default)]
pub struct Promotion {
    /// How many scheduled events were moved into the outbox.
    pub events: u64,
    /// Whether more events may be due.
    pub more: bool,
    /// Set if a constraint or trigger on the outbox table rejected some due events. They stay scheduled and are
    /// retried. The later scheduled events of their aggregates wait, and other aggregates go on.
    pub refusal: Option<StoreError>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wakeup;

    #[test]
    fn store_lane_and_wakeup_traits_are_object_safe() {
        fn takes(_: Option<&dyn Store>, _: Option<&dyn Lane>, _: Option<&dyn Wakeup>) {}
        takes(None, None, None);
    }
}
