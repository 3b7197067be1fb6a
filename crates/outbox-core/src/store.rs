//! The contract between a relay and the database that holds the outbox.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use crate::{
    Acquisition, Buckets, Condition, EventId, Lane, Ownership, Renewal, Retrying, Routes, Selection, StoreError,
};

/// An event that the broker has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmed {
    /// Its row.
    pub id: i64,
    /// Its identity: ids can come back after a restore, so both must match.
    pub event_id: EventId,
    /// Whether a retry row may exist for it.
    pub retried: bool,
    /// Whether an earlier call has left it, since somebody had locked its row: it is not waited for again.
    pub locked: bool,
}

/// A change of an event's state that only the owner of its bucket may make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBack {
    /// The row.
    pub id: i64,
    /// Its identity.
    pub event_id: EventId,
    /// Its bucket, for the fence.
    pub bucket: u16,
    /// Charged attempts so far, this one included.
    pub attempts: u32,
    /// As [`Retrying::crashes`], from now on. [`Change::Acquit`] sets it to zero whatever stands here.
    pub crashes: u32,
    /// The error kind's name.
    pub kind: &'static str,
    /// The error in one line, at most 4 KiB, without secrets or payloads.
    pub error: String,
    /// What becomes of the event.
    pub change: Change,
}

/// What a [`WriteBack`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// It waits: the next attempt is due after this delay, added to the database's clock.
    Retry {
        /// From now.
        delay: Duration,
    },
    /// The relay has outlived sending it: no crash is charged to it any more, and it is due now. What attempts have cost
    /// stays; without any, the retry row is removed.
    Acquit,
    /// It is given up and stays in its place, until an operator decides: later events of its aggregate wait.
    Block,
    /// It is given up and becomes a dead letter.
    Dead,
}

/// What [`Store::promote`] has done.
#[derive(Debug, Default)]
pub struct Promotion {
    /// How many events were moved.
    pub events: u64,
    /// There may be more that are due.
    pub more: bool,
    /// Why some were left where they are: the outbox refuses them. They hold up no other, and are tried again each time.
    pub refusal: Option<StoreError>,
}

/// What became of a [`WriteBack`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteBackStatus {
    /// Written.
    Done,
    /// The token is stale: another relay owns the bucket. Nothing was changed.
    Fenced,
    /// The event is no longer there. Nothing was changed but a left-over retry row, which is removed.
    Gone,
    /// Somebody else has locked the event or its retry row. Nothing was changed: call it again, and not too often.
    Locked,
}

/// How the table sees an event that waits for its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryState {
    /// It has a retry row.
    Waiting(Retrying),
    /// It has none (an operator removed it): due now, no attempts charged.
    Clear,
    /// The event itself is no longer there.
    Gone,
}

/// The outbox of one database.
///
/// # Contract
/// - Nothing is visible before its transaction commits; ids are returned in order.
/// - Deleting a confirmed event is right whoever owns its bucket now; every other write-back is fenced.
/// - A route's reads cost nothing for other routes' backlog that they have passed.
/// - A route whose calls hang takes no connection from another.
/// - All delays are added to the database's clock and never compared with the caller's.
/// - Every call is bounded in time.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// Joins the relays that share a route, and takes what is free, up to its share. Relays with the same routes in the
    /// same order share them; relays with other routes wait until the last of these has given back what it owns, or
    /// its lease has ended. Whoever has joined, buckets or not, counts until it releases or its lease ends.
    ///
    /// # Errors
    /// What stood in the way. It may have joined all the same; its lease then ends by itself.
    async fn acquire(&self, route: &Selection, lease: Duration) -> Result<Acquisition, StoreError>;

    /// Takes more of what is free, up to the relay's share, and answers with all that is owned then. The lease is not
    /// extended. A bucket that a call took whose answer was lost is free to this relay, and to no other.
    ///
    /// # Errors
    /// What stood in the way; it may have taken some all the same: call it again.
    async fn take_more(&self, ownership: &Ownership) -> Result<Acquisition, StoreError>;

    /// Extends the lease, keeps for operators how the route stands with this relay, and tells how the relay stands among
    /// the others. One statement.
    ///
    /// # Errors
    /// What stood in the way; the lease may or may not have been extended.
    async fn renew(&self, ownership: &Ownership, condition: &Condition) -> Result<Renewal, StoreError>;

    /// Gives these buckets of the ownership back and keeps the others. Only with the tokens that it holds: a call that
    /// comes late frees nothing that was taken anew.
    ///
    /// # Errors
    /// What stood in the way; they may or may not have been given back. Until a repeated call has succeeded nothing
    /// more may be taken.
    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError>;

    /// Gives all back and leaves, so that the next relay need not wait for the end of the lease. It is no death: the next
    /// owner finds none in [`Ownership::deaths`].
    ///
    /// # Errors
    /// What stood in the way; the lease then ends by itself.
    async fn release(&self, ownership: &Ownership) -> Result<(), StoreError>;

    /// Opens a reader from zero. It returns, looks back for and sweeps the events of the ownership's selection
    /// and buckets only.
    ///
    /// # Errors
    /// What stood in the way.
    async fn open_lane(&self, ownership: &Ownership) -> Result<Box<dyn Lane>, StoreError>;

    /// Opens a reader from zero over the events that none of these routes takes. Nobody owns them: it is for telling
    /// that they are there.
    ///
    /// # Errors
    /// What stood in the way.
    async fn open_unrouted_lane(&self, routes: &Routes) -> Result<Box<dyn Lane>, StoreError>;

    /// Removes confirmed events, on behalf of a route, which says only whose connections are used. Unfenced and idempotent: an event that is no longer there is no error.
    ///
    /// Returns the ids of those that are still there because somebody else has locked them, in a transaction that was
    /// forgotten, say. They hold up the others for a moment at most. Call it again about them, with
    /// [`Confirmed::locked`], and not too often.
    ///
    /// # Errors
    /// What stood in the way; the events may or may not have been removed, so call it again.
    /// [`StoreErrorKind::HistoryRefused`](crate::StoreErrorKind::HistoryRefused) when it was only the copy that the store keeps of each: nothing was removed then.
    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError>;

    /// Moves scheduled events that are due into the outbox, in the order in which they are due; on behalf of a route as
    /// with [`Store::settle`]. One relay at a time does it, so that within an aggregate what is due earlier comes first; the
    /// others move none meanwhile, and do not wait.
    ///
    /// # Errors
    /// What stood in the way; they may have been moved all the same.
    async fn promote(&self, route: &str) -> Result<Promotion, StoreError>;

    /// Writes retries and dead letters, each behind the fence of its bucket. One status each, in order. What somebody else has
    /// locked holds up the others for a moment at most.
    ///
    /// # Errors
    /// What stood in the way. Nothing or everything may have been written; call it again: a repeated change finds
    /// its own result ([`WriteBackStatus::Gone`] for a dead letter).
    async fn write_back(
        &self,
        ownership: &Ownership,
        changes: &[WriteBack],
    ) -> Result<Vec<WriteBackStatus>, StoreError>;

    /// Says that this owner has outlived the events that it took over with these buckets: their [`Ownership::deaths`] are
    /// zero for the next owner. Buckets that are no longer this owner's are left alone.
    ///
    /// # Errors
    /// What stood in the way; call it again.
    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError>;

    /// How the table sees these waiting events of a route, in order; operators may have changed it.
    ///
    /// # Errors
    /// What stood in the way.
    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> Result<Vec<RetryState>, StoreError>;

    /// As [`Store::settle`], but no copy is kept: for events of which the store's history refuses one. A store that keeps
    /// none need not tell the two apart.
    ///
    /// # Errors
    /// What stood in the way; call it again.
    async fn settle_without_history(&self, route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError> {
        self.settle(route, confirmed).await
    }

    /// Returns whether an operator had paused the route as of the last [`acquire`](Self::acquire) or
    /// [`renew`](Self::renew). Does no I/O. A relay keeps the leases of a paused route but publishes nothing.
    fn is_paused(&self, _route: &str) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wakeup;

    #[test]
    fn the_traits_are_object_safe() {
        fn takes(_: Option<&dyn Store>, _: Option<&dyn Lane>, _: Option<&dyn Wakeup>) {}
        takes(None, None, None);
    }
}
