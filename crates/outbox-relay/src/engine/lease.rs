//! The lease stage: renews this relay's lease on a route, and rebalances buckets while the other buckets keep flowing.
//!
//! The pipeline calls the `poll_*` methods for commands and the `on_*` methods with their responses. [`Lease::grant`]
//! tells the other stages what they may read and publish.
//!
//! | Part | Job |
//! |---|---|
//! | [`RenewalTimer`] | Decides when to renew, and until when the lease can be relied on |
//! | [`Rebalance`] | Acquires or releases buckets, until this relay has its fair share |
//! | [`CrashReset`] | Resets the stored count of how often a bucket's owners have crashed |
//!
//! # When buckets move
//! | A relay | Its buckets move |
//! |---|---|
//! | Joins | After a third of the lease, plus a few seconds |
//! | Shuts down | About 2 s after its events in flight are acknowledged |
//! | Crashes | Within seconds, or after 16 s without crash detection |
//! | Freezes, or its host fails | When its lease expires |

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use outbox_core::{Acquisition, Buckets, Ownership, Peers, Renewal};
use tokio::time::Instant;

use super::command::{Command, LeaseGrant, Stop, StoreResult};
use super::context::Context;
use super::crash_reset::CrashReset;
use super::owned_buckets::OwnedBuckets;
use super::rebalance::Rebalance;
use super::renewal::RenewalTimer;
use crate::telemetry::StoreCall;

/// A relay's ownership of some buckets of one route.
#[derive(Debug)]
pub(super) struct Lease {
    owned: OwnedBuckets,
    /// An operator has paused the route.
    paused: bool,

    renewal: RenewalTimer,
    rebalance: Rebalance,
    crash_reset: CrashReset,
}

impl Lease {
    /// Creates the stage. `sent_at` is when the request for the ownership was sent, from which the lease is measured.
    pub(super) fn new(cx: &mut Context<'_>, ownership: Ownership, sent_at: Instant) -> Self {
        let lease = Self {
            paused: ownership.is_paused,
            owned: OwnedBuckets::new(ownership),
            renewal: RenewalTimer::new(sent_at, cx.now),
            rebalance: Rebalance::default(),
            crash_reset: CrashReset::new(cx.now),
        };

        lease.on_gained(cx, lease.ownership());
        lease.report_pause(cx);
        lease
    }

    pub(super) fn ownership(&self) -> &Arc<Ownership> {
        self.owned.ownership()
    }

    pub(super) fn owns_buckets(&self) -> bool {
        !self.owned.buckets().is_empty()
    }

    /// Returns what the lease allows the other stages to do now.
    pub(super) fn grant(&self, cx: &Context<'_>) -> LeaseGrant {
        let lease_duration = cx.config.lease;
        let expires = self.renewal.expires(lease_duration);

        LeaseGrant {
            buckets: self.owned.buckets().difference(self.buckets_to_release()),
            epoch: self.owned.epoch(),
            is_releasing: !self.buckets_to_release().is_empty(),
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
        self.rebalance.to_release()
    }

    pub(super) fn has_rebalance_call_in_flight(&self) -> bool {
        self.rebalance.has_call_in_flight()
    }

    /// Whether buckets wait to be released, or a call to acquire or release some is in flight or must be retried.
    pub(super) fn is_rebalancing(&self) -> bool {
        self.rebalance.is_under_way()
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
        must_renew.then(|| Arc::clone(self.ownership()))
    }

    /// Handles the result of a renewal. If it succeeded, returns what the other relays have reported.
    pub(super) fn on_renewed(
        &mut self,
        cx: &mut Context<'_>,
        sent_at: Instant,
        result: StoreResult<Renewal>,
    ) -> ControlFlow<Stop, Option<Peers>> {
        self.renewal.end();

        let (standing, is_paused, peers) = match result {
            Ok(Renewal::Held { standing, is_paused, peers }) => (standing, is_paused, peers),
            Ok(Renewal::Lost) => return Break(Stop::LeaseLost),
            Err(error) => {
                // A failed renewal delays only the next renewal. It does not start the backoff that `cx` keeps for all
                // other calls to the store.
                cx.reporter.report_store_error(StoreCall::Renew, &error);
                self.renewal.back_off(cx);
                return Continue(None);
            }
        };

        // A success resets both backoffs. The `standing` has the number of relays, and this one's share of buckets.
        cx.clear_error_and_backoff(StoreCall::Renew);
        self.renewal.record_success(sent_at, standing.relays);
        self.rebalance.record_standing(standing);

        self.update_pause(cx, is_paused)?;
        self.renewal.adapt_to_relays(cx);

        // The error of an earlier call to acquire or release buckets is obsolete, unless such a call is still open.
        if !self.rebalance.has_call_in_flight_or_to_retry() {
            cx.reporter.clear_store_error(StoreCall::Rebalance);
        }
        Continue(Some(peers))
    }

    /// Follows an operator's pause of the route. Stops the pipeline when the pause ends.
    fn update_pause(&mut self, cx: &Context<'_>, paused: bool) -> ControlFlow<Stop> {
        let is_resumed = self.paused && !paused;
        self.paused = paused;
        self.report_pause(cx);

        // During a pause, an operator may have deleted events that are still in the buffer, and that must not be sent.
        // The next pipeline reads the outbox afresh.
        if is_resumed { Break(Stop::ResumedAfterPause) } else { Continue(()) }
    }

    /// Asks for free buckets. If this relay owns more than its fair share, this only chooses the excess buckets, and
    /// [`poll_release`](Self::poll_release) releases them later.
    pub(super) fn poll_rebalance(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        self.rebalance.poll(cx, &self.owned)
    }

    /// Treats all owned buckets as excess, because this relay is leaving.
    pub(super) fn give_up_share(&mut self, cx: &mut Context<'_>) {
        if self.buckets_to_release() != self.owned.buckets() {
            self.rebalance.set_to_release(cx, self.owned.buckets());
        }
    }

    /// Handles the response to a request for more buckets, and returns the buckets gained.
    pub(super) fn on_buckets_acquired(
        &mut self,
        cx: &mut Context<'_>,
        result: StoreResult<Acquisition>,
    ) -> ControlFlow<Stop, Buckets> {
        self.rebalance.end_call();

        let ownership = match result {
            Ok(Acquisition::Owned(ownership)) => ownership,
            Ok(Acquisition::Lost) => return Break(Stop::LeaseLost),
            Ok(Acquisition::Standby { .. }) => return Break(Stop::OtherRoutesActive),
            Err(error) => {
                cx.report_and_back_off(StoreCall::Rebalance, &error);
                return Continue(Buckets::NONE);
            }
        };
        cx.reporter.clear_store_error(StoreCall::Rebalance);

        let gained = ownership.buckets().difference(self.owned.buckets());
        if !gained.is_empty() {
            self.owned.replace(ownership);
            self.on_gained(cx, &self.ownership().only(gained));
        }
        Continue(gained)
    }

    /// Releases the excess buckets that no longer have events in flight, or repeats a release that failed.
    pub(super) fn poll_release(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        self.rebalance.poll_release(cx, &mut self.owned)
    }

    pub(super) fn on_buckets_released(&mut self, cx: &mut Context<'_>, result: StoreResult<()>) {
        if let Err(error) = result {
            self.rebalance.on_release_failed();
            cx.report_and_back_off(StoreCall::Rebalance, &error);
            return;
        }

        self.rebalance.end_call();
        cx.reporter.clear_store_error(StoreCall::Rebalance);

        // The excess buckets may be released in several calls, and only the final ownership is reported.
        if self.buckets_to_release().is_empty() {
            self.owned.report_ownership(cx, self.relays());
        }
    }

    /// Resets the stored crash counts of buckets taken over from a crashed relay, once this relay has processed their
    /// backlog without crashing.
    pub(super) fn poll_crash_reset(&mut self, cx: &mut Context<'_>) -> Option<Command> {
        self.crash_reset.prune_inherited(cx);
        if self.is_rebalancing() {
            return None;
        }

        let buckets = self.crash_reset.try_begin(cx)?;
        Some(Command::ResetCrashes { ownership: Arc::clone(self.ownership()), buckets })
    }

    pub(super) fn on_crashes_reset(&mut self, cx: &mut Context<'_>, buckets: Buckets, result: StoreResult<()>) {
        self.crash_reset.end(cx, buckets, result);
    }

    /// Reports newly gained buckets, and starts crash recovery for those whose previous owner crashed.
    fn on_gained(&self, cx: &mut Context<'_>, gained: &Ownership) {
        self.owned.report_ownership(cx, self.relays());

        // If the owners of a bucket have crashed repeatedly, its events are suspected of being the cause.
        cx.recovery.track_gained(gained);
        let suspect_buckets = cx.recovery.suspect_buckets();
        cx.buffer.set_suspect_buckets(suspect_buckets, cx.now);

        if !suspect_buckets.is_empty() {
            tracing::warn!(
                route = cx.config.name,
                buckets = suspect_buckets.len(),
                deaths = self.owned.highest_crash_count(),
                "repeated relay crashes; publishing events one at a time to isolate the cause"
            );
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
