//! The lease stage: renews this relay's lease on a route, and rebalances buckets while the other buckets keep flowing.
//!
//! Aggregates hash into 64 *buckets*, which the relays of a route divide among them. The pipeline calls the `poll_*`
//! methods for commands and the `on_*` methods with their responses. [`Lease::grant`] tells the other stages what they
//! may read and publish.
//!
//! Each renewal returns this relay's *standing*: how many buckets it should own, and how many are free. A *rebalance*
//! then acquires free buckets or releases excess ones. To release a bucket, the stage:
//!
//! 1. drops its queued events, and waits until none is in flight;
//! 2. removes it from its own `Ownership`;
//! 3. only then tells the store, and repeats that call until it succeeds.
//!
//! The stage has two smaller parts. [`RenewalTimer`] decides when to renew. [`CrashReset`] resets the count of crashes
//! that the store keeps for a bucket's earlier owners, once this relay has survived the events that they left behind.

use std::cmp::Reverse;
use std::sync::Arc;

use outbox_core::{Acquisition, Buckets, Ownership, Renewal, Standing};
use tokio::time::Instant;

use super::command::{Command, LeaseGrant, Stop, StoreResult};
use super::context::Context;
use super::crash_reset::CrashReset;
use super::renewal::RenewalTimer;
use crate::telemetry::StoreCall;

/// A relay's ownership of some buckets of one route.
#[derive(Debug)]
pub(super) struct Lease {
    ownership: Arc<Ownership>,
    /// `ownership.buckets()`, cached because every loop iteration needs it.
    owned: Buckets,
    /// Counts the changes of `ownership`, so that the fetch stage can tell whether it has seen the latest.
    epoch: u64,
    /// An operator has paused the route.
    paused: bool,

    renewal: RenewalTimer,
    rebalance: Rebalance,
    crash_reset: CrashReset,
}

impl Lease {
    /// Creates the stage. `sent_at` is when the request for the ownership was sent, from which the lease is measured.
    pub(super) fn new(cx: &mut Context<'_>, ownership: Ownership, sent_at: Instant, paused: bool) -> Self {
        let lease = Self {
            owned: ownership.buckets(),
            ownership: Arc::new(ownership),
            epoch: 0,
            paused,
            renewal: RenewalTimer::new(sent_at, cx.now),
            rebalance: Rebalance::default(),
            crash_reset: CrashReset::new(cx.now),
        };

        lease.on_gained(cx, &lease.ownership);
        lease.report_pause(cx);
        lease
    }

    pub(super) fn ownership(&self) -> &Arc<Ownership> {
        &self.ownership
    }

    pub(super) fn owns_buckets(&self) -> bool {
        !self.owned.is_empty()
    }

    /// Returns what the lease allows the other stages to do now.
    pub(super) fn grant(&self, cx: &Context<'_>) -> LeaseGrant {
        let lease_duration = cx.config.lease;
        let expires = self.renewal.expires(lease_duration);

        LeaseGrant {
            buckets: self.owned.difference(self.rebalance.to_release),
            epoch: self.epoch,
            is_releasing: !self.rebalance.to_release.is_empty(),
            may_publish: !self.paused && cx.now < expires,
            expires,
        }
    }

    /// The number of the route's relays at the last renewal.
    pub(super) fn relays(&self) -> usize {
        self.renewal.relays()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused
    }

    /// The buckets that are released as soon as none of their events is in flight.
    pub(super) fn buckets_to_release(&self) -> Buckets {
        self.rebalance.to_release
    }

    pub(super) fn has_rebalance_call_in_flight(&self) -> bool {
        matches!(self.rebalance.call, RebalanceCall::Acquiring | RebalanceCall::Releasing(_))
    }

    /// Whether any step of acquiring or releasing buckets is under way.
    pub(super) fn is_rebalancing(&self) -> bool {
        !self.rebalance.to_release.is_empty() || !matches!(self.rebalance.call, RebalanceCall::Idle)
    }

    /// The times at which this stage must be polled.
    pub(super) fn deadlines(&self, cx: &Context<'_>) -> [Option<Instant>; 2] {
        [Some(self.renewal.due()), self.crash_reset.deadline(cx)]
    }

    /// Brings the next renewal forward, so that the other relays learn of a change.
    pub(super) fn renew_soon(&mut self) {
        self.renewal.bring_forward();
    }

    /// Returns the ownership if it is due for renewal. The pipeline builds this command itself, because a renewal also
    /// stores the condition of the other stages.
    pub(super) fn poll_renewal(&mut self, cx: &mut Context<'_>) -> Option<Arc<Ownership>> {
        let must_renew = self.renewal.try_begin(cx);
        must_renew.then(|| Arc::clone(&self.ownership))
    }

    /// Handles the result of a renewal. `paused` is whether an operator has paused the route. An error is a reason to
    /// stop the pipeline.
    pub(super) fn on_renewed(
        &mut self,
        cx: &mut Context<'_>,
        sent_at: Instant,
        paused: bool,
        result: StoreResult<Renewal>,
    ) -> Result<(), Stop> {
        self.renewal.end();

        match result {
            Ok(Renewal::Held(standing)) => self.on_held(cx, sent_at, paused, standing),
            Ok(Renewal::Lost) => Err(Stop::LeaseLost),
            Err(error) => {
                // Renewals have their own backoff, and do not hold back the other calls to the store.
                cx.reporter.report_store_error(StoreCall::Renew, &error);
                self.renewal.back_off(cx);
                Ok(())
            }
        }
    }

    /// Records a successful renewal.
    fn on_held(
        &mut self,
        cx: &mut Context<'_>,
        sent_at: Instant,
        paused: bool,
        standing: Standing,
    ) -> Result<(), Stop> {
        cx.clear_error_and_backoff(StoreCall::Renew);
        self.renewal.record_success(sent_at, standing.relays);
        self.rebalance.standing = Some(standing);

        // During a pause, an operator may have deleted events that are still in the queue, and that must not be sent.
        // So a resumed route stops this pipeline, and the next one reads the outbox afresh.
        let is_resumed = self.paused && !paused;
        self.paused = paused;
        self.report_pause(cx);
        if is_resumed {
            return Err(Stop::Resumed);
        }

        self.renewal.adapt_to_relays(cx);

        // If no rebalance is pending, clear the error of any that failed earlier.
        if matches!(self.rebalance.call, RebalanceCall::Idle) {
            cx.reporter.clear_store_error(StoreCall::Rebalance);
        }
        Ok(())
    }

    /// Acquires free buckets if this relay owns less than its fair share, or chooses some to release if it owns more.
    pub(super) fn poll_rebalance(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        if self.is_rebalancing() {
            return None;
        }

        // Each renewal allows one step of rebalancing, because its numbers are out of date afterwards.
        let Standing { share, free, .. } = self.rebalance.standing.take()?;
        if free == 0 {
            // `free` includes any unknown buckets, so there are none.
            self.rebalance.may_own_unknown_buckets = false;
        }

        let owned = self.owned.len();
        if owned > share {
            self.choose_buckets_to_release(cx, owned - share);
            return None;
        }

        let can_gain = owned < share && free > 0;
        if can_gain || self.rebalance.may_own_unknown_buckets {
            self.rebalance.call = RebalanceCall::Acquiring;
            return Some(Command::AcquireBuckets { ownership: Arc::clone(&self.ownership) });
        }
        None
    }

    /// Handles the response to a request for more buckets, and returns the buckets gained.
    pub(super) fn on_buckets_acquired(
        &mut self,
        cx: &mut Context<'_>,
        result: StoreResult<Acquisition>,
    ) -> Result<Buckets, Stop> {
        self.rebalance.call = RebalanceCall::Idle;

        match result {
            Ok(Acquisition::Owned(ownership)) => {
                cx.reporter.clear_store_error(StoreCall::Rebalance);

                let gained = ownership.buckets().difference(self.owned);
                if !gained.is_empty() {
                    self.set_ownership(ownership);
                    self.on_gained(cx, &self.ownership.only(gained));
                }
                Ok(gained)
            }
            Ok(Acquisition::Lost) => Err(Stop::LeaseLost),
            Ok(Acquisition::OtherRoutes { .. }) => Err(Stop::OtherRoutes),
            Err(error) => {
                cx.report_and_back_off(StoreCall::Rebalance, &error);
                // The call may have committed nevertheless.
                self.rebalance.may_own_unknown_buckets = true;
                Ok(Buckets::NONE)
            }
        }
    }

    /// Chooses the buckets with the fewest in-flight events, so that a hanging publish does not delay the rebalance.
    fn choose_buckets_to_release(&mut self, cx: &mut Context<'_>, count: usize) {
        // Among equals, the highest go first. That keeps bucket 0, whose owner runs the jobs that only one relay runs.
        let mut buckets: Vec<u16> = self.owned.iter().collect();
        buckets.sort_by_key(|bucket| (cx.window.events_in_bucket(*bucket), Reverse(*bucket)));

        self.set_buckets_to_release(cx, buckets.into_iter().take(count).collect());
    }

    fn set_buckets_to_release(&mut self, cx: &mut Context<'_>, buckets: Buckets) {
        self.rebalance.to_release = buckets;
        cx.queue.set_buckets_to_release(buckets);
    }

    /// Releases the excess buckets that no longer have events in flight, or repeats a release that failed.
    pub(super) fn poll_release(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        let released = match &self.rebalance.call {
            RebalanceCall::Acquiring | RebalanceCall::Releasing(_) => return None,
            RebalanceCall::ReleaseFailed(released) => Arc::clone(released),
            RebalanceCall::Idle if self.rebalance.to_release.is_empty() => return None,
            RebalanceCall::Idle => self.split_off_drained(cx)?,
        };

        self.rebalance.call = RebalanceCall::Releasing(Arc::clone(&released));
        Some(Command::ReleaseBuckets { ownership: released })
    }

    /// Removes the excess buckets that have nothing in flight from the ownership, and returns their part of it.
    fn split_off_drained(&mut self, cx: &mut Context<'_>) -> Option<Arc<Ownership>> {
        let to_release = self.rebalance.to_release;
        let drained: Buckets = to_release.iter().filter(|bucket| cx.window.events_in_bucket(*bucket) == 0).collect();
        if drained.is_empty() {
            return None;
        }

        let released = Arc::new(self.ownership.only(drained));
        self.set_ownership(self.ownership.only(self.owned.difference(drained)));

        self.set_buckets_to_release(cx, to_release.difference(drained));
        cx.recovery.stop_tracking(drained);
        Some(released)
    }

    pub(super) fn on_buckets_released(&mut self, cx: &mut Context<'_>, result: StoreResult<()>) {
        self.rebalance.call = match (&self.rebalance.call, &result) {
            (RebalanceCall::Releasing(released), Err(_)) => RebalanceCall::ReleaseFailed(Arc::clone(released)),
            _ => RebalanceCall::Idle,
        };

        if let Err(error) = result {
            cx.report_and_back_off(StoreCall::Rebalance, &error);
            return;
        }

        cx.reporter.clear_store_error(StoreCall::Rebalance);
        if self.rebalance.to_release.is_empty() {
            self.report_owned_buckets(cx);
        }
    }

    /// Resets the stored crash counts of buckets taken over from a crashed relay, once this relay has processed their
    /// backlog without crashing.
    pub(super) fn poll_recovery(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        self.crash_reset.prune_inherited(cx);
        if self.is_rebalancing() {
            return None;
        }

        let buckets = self.crash_reset.try_begin(cx)?;
        Some(Command::ResetCrashes { ownership: Arc::clone(&self.ownership), buckets })
    }

    pub(super) fn on_crashes_reset(&mut self, cx: &mut Context<'_>, buckets: Buckets, result: StoreResult<()>) {
        self.crash_reset.end(cx, buckets, result);
    }

    fn set_ownership(&mut self, ownership: Ownership) {
        self.owned = ownership.buckets();
        self.ownership = Arc::new(ownership);
        self.epoch += 1;
    }

    /// Reports newly gained buckets, and starts crash recovery for those whose previous owner crashed.
    fn on_gained(&self, cx: &mut Context<'_>, gained: &Ownership) {
        self.report_owned_buckets(cx);

        // If the owners of a bucket have crashed repeatedly, its events are suspected of being the cause.
        cx.recovery.track_gained(gained);
        let suspect_buckets = cx.recovery.suspect_buckets();
        cx.queue.set_suspect_buckets(suspect_buckets, cx.now);

        if !suspect_buckets.is_empty() {
            let most_crashes = self.ownership.deaths.values().max();
            tracing::warn!(
                route = cx.config.name,
                buckets = suspect_buckets.len(),
                deaths = most_crashes,
                "repeated relay crashes; publishing events one at a time to isolate the cause"
            );
        }
    }

    /// Reports how many buckets this relay owns now, whether it has gained or released some.
    fn report_owned_buckets(&self, cx: &Context<'_>) {
        cx.reporter.set_buckets(self.owned);

        let route = &cx.config.name;
        let buckets = self.owned.len();

        // A process with many outboxes has a lease for each, so it logs every change alike, and only at debug level.
        if cx.reporter.is_one_of_many_outboxes {
            tracing::debug!(route, buckets, "acquired buckets");
            return;
        }

        match buckets {
            Buckets::COUNT => tracing::info!(route, "this relay owns the route"),
            0 => {
                let lease = self.ownership.lease;
                tracing::info!(route, ?lease, "another relay owns the route; waiting for a rebalance or lease expiry");
            }
            _ => tracing::info!(route, buckets, relays = self.relays(), "this relay owns a share of the route"),
        }
    }

    fn report_pause(&self, cx: &Context<'_>) {
        let was_paused = cx.reporter.replace_paused(self.paused);
        if was_paused != self.paused {
            let change = if self.paused { "paused" } else { "resumed" };
            tracing::info!(route = cx.config.name, "route {change} by an operator");
        }
    }
}

/// The progress of acquiring or releasing buckets.
#[derive(Debug, Default)]
struct Rebalance {
    /// How many buckets this relay should own and how many are free, as of the last renewal. `None` once a rebalance
    /// has acted on them.
    standing: Option<Standing>,
    /// Excess buckets, which are released once their in-flight events finish.
    to_release: Buckets,
    call: RebalanceCall,
    /// Whether the store may list this relay as the owner of buckets that it does not know of.
    ///
    /// This is set when an acquisition fails, because that may have committed. No other relay can take such buckets, so
    /// acquisitions are repeated even if this relay has its share. The store counts the unknown buckets as free for
    /// this relay, and the flag stays set until a renewal shows that none is free.
    may_own_unknown_buckets: bool,
}

/// The progress of the call to the store that acquires or releases buckets. There is at most one.
#[derive(Debug, Default)]
enum RebalanceCall {
    #[default]
    Idle,
    Acquiring,
    /// This relay no longer uses these buckets, and is telling the store so.
    Releasing(Arc<Ownership>),
    /// That call has failed. No bucket is acquired until a repetition has succeeded.
    ReleaseFailed(Arc<Ownership>),
}
