//! Acquires or releases buckets, until this relay has its fair share.
//!
//! Each renewal of the lease returns how many buckets this relay should own, and how many are free.
//! To release an excess bucket, the relay:
//!
//! 1. drops its buffered events, and waits until none is in flight;
//! 2. removes it from its own `Ownership`;
//! 3. only then tells the store, and repeats that call until it succeeds.
//!
//! An acquisition that fails may have committed nevertheless. The store then lists this relay as the owner of buckets
//! that it does not know of, and that no other relay can take. The store counts them as free for this relay, which
//! learns of them by acquiring whenever any bucket is free.
//!
//! The relay gives away the same share of its busy buckets as of its idle ones. It avoids those with an event that was
//! already in flight at the previous renewal, because that publish may be hanging. A release carries fencing tokens, so
//! a delayed one cannot free a reacquired bucket.
//!
//! # Correctness
//!
//! After an acquisition, the relay's single reader restarts at ID zero, and skips the events that are in memory.
//!
//! - Memory holds nothing from an acquired bucket, so reading from zero returns its events in order.
//! - The low watermark is independent of buckets and remains valid.
//! - Acknowledged events are deleted before release, so the next owner cannot read them.
//! - Rows from a read that began under an older token are discarded.
//! - Restarting at zero clears all records of spilled events. Otherwise a reload spanning a release and reacquisition
//!   could admit its second page before its first.
//!
//! After a database restart, relays release their buckets and rejoin, because a failover may have lost ownership
//! changes.

use std::cmp::Reverse;
use std::sync::Arc;

use outbox_core::{Buckets, Ownership, Standing};

use super::command::Command;
use super::context::Context;
use super::owned_buckets::OwnedBuckets;

/// The progress of acquiring or releasing buckets.
#[derive(Debug, Default)]
pub(super) struct Rebalance {
    /// The standing at the last renewal, or `None` once it has been acted on.
    standing: Option<Standing>,
    /// Excess buckets, which are released once their in-flight events finish.
    to_release: Buckets,
    call: Call,
}

impl Rebalance {
    pub(super) fn to_release(&self) -> Buckets {
        self.to_release
    }

    pub(super) fn has_call_in_flight(&self) -> bool {
        matches!(self.call, Call::Acquiring | Call::Releasing(_))
    }

    pub(super) fn has_call_in_flight_or_to_retry(&self) -> bool {
        !matches!(self.call, Call::Idle)
    }

    /// Whether any step of acquiring or releasing buckets is under way.
    pub(super) fn is_under_way(&self) -> bool {
        !self.to_release.is_empty() || self.has_call_in_flight_or_to_retry()
    }

    pub(super) fn record_standing(&mut self, standing: Standing) {
        self.standing = Some(standing);
    }

    /// Chooses buckets to release if this relay owns more than its fair share, and otherwise asks for free ones.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, owned: &OwnedBuckets) -> Option<Command> {
        if self.is_under_way() {
            return None;
        }

        // Each renewal allows one step of rebalancing, because its numbers are out of date afterwards.
        let Standing { share, free, .. } = self.standing.take()?;

        let excess = choose_excess(cx, owned.buckets(), share);
        // A publish that is still in flight at the next renewal may be hanging.
        cx.window.begin_period();

        if !excess.is_empty() {
            self.set_to_release(cx, excess);
            return None;
        }

        // Ask even with a full share, because the free buckets may be unknown ones. The store adds no others then.
        if free > 0 {
            self.call = Call::Acquiring;
            return Some(Command::AcquireBuckets { ownership: Arc::clone(owned.ownership()) });
        }
        None
    }

    /// Releases the excess buckets that no longer have events in flight, or repeats a release that failed.
    pub(super) fn poll_release(&mut self, cx: &mut Context<'_>, owned: &mut OwnedBuckets) -> Option<Command> {
        if let Call::ReleaseFailed(released) = &self.call {
            let released = Arc::clone(released);
            return Some(self.begin_release(released));
        }
        if self.has_call_in_flight() || self.to_release.is_empty() {
            return None;
        }

        let drained: Buckets =
            self.to_release.iter().filter(|bucket| cx.window.events_in_bucket(*bucket) == 0).collect();
        if drained.is_empty() {
            return None;
        }

        let released = owned.split_off(drained);
        self.set_to_release(cx, self.to_release.difference(drained));
        cx.recovery.stop_tracking(drained);

        Some(self.begin_release(Arc::new(released)))
    }

    fn begin_release(&mut self, released: Arc<Ownership>) -> Command {
        self.call = Call::Releasing(Arc::clone(&released));
        Command::ReleaseBuckets { released }
    }

    /// Sets the excess buckets. The buffer drops their events.
    pub(super) fn set_to_release(&mut self, cx: &mut Context<'_>, buckets: Buckets) {
        self.to_release = buckets;
        cx.buffer.set_buckets_to_release(buckets);
    }

    /// Ends an acquisition, whatever its result, or a release that has succeeded.
    pub(super) fn end_call(&mut self) {
        self.call = Call::Idle;
    }

    pub(super) fn on_release_failed(&mut self) {
        if let Call::Releasing(released) = std::mem::take(&mut self.call) {
            self.call = Call::ReleaseFailed(released);
        }
    }
}

/// The progress of the call to the store that acquires or releases buckets. There is at most one.
#[derive(Debug, Default)]
enum Call {
    #[default]
    Idle,
    Acquiring,
    /// This relay no longer uses these buckets, and is telling the store so.
    Releasing(Arc<Ownership>),
    /// That call has failed. No bucket is acquired until a repetition has succeeded.
    ReleaseFailed(Arc<Ownership>),
}

/// Chooses the buckets beyond this relay's `share`. They include their part of the busy buckets, so that the relay
/// which takes them gets work.
///
/// A bucket whose publish may be hanging comes last. Its release would be late, and hold up the next rebalancing step.
fn choose_excess(cx: &Context<'_>, owned: Buckets, share: usize) -> Buckets {
    let count = owned.len().saturating_sub(share);
    if count == 0 {
        return Buckets::default();
    }

    // An acknowledged event has left the buffer, but still shows that its bucket is in use.
    let keys = cx.buffer.keys_by_bucket();
    let load = |bucket: u16| keys[usize::from(bucket)].max(cx.window.events_in_bucket(bucket).min(1));

    // Among equals, the highest go first. That keeps bucket 0, whose owner runs the jobs that only one relay runs.
    let mut buckets: Vec<u16> = owned.iter().collect();
    buckets.sort_by_key(|&bucket| (cx.window.has_long_running_event(bucket), load(bucket), Reverse(bucket)));
    let is_busy = |bucket: &u16| load(*bucket) > 0 && !cx.window.has_long_running_event(*bucket);
    let busy: Vec<u16> = buckets.iter().copied().filter(is_busy).collect();

    // Half a bucket rounds down, because moving the only busy one would gain nothing. Even steps through the sorted
    // buckets take light and heavy ones alike.
    let busy_count = (2 * busy.len() * count + owned.len() - 1) / (2 * owned.len());
    let chosen: Buckets = (0..busy_count).map(|step| busy[step * busy.len() / busy_count]).collect();

    let others = buckets.into_iter().filter(|bucket| !chosen.contains(*bucket));
    chosen.iter().chain(others).take(count).collect()
}
