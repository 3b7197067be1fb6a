//! Decides when the relay of one outbox among many stops.
//!
//! The [`Monitor`] first waits for the relay to get buckets. It then checks the relay once per tick of 1 s, until the
//! relay is idle or another process serves the outbox.
//!
//! Processes that serve the same outboxes even out their numbers of busy outboxes. After a claim, two relays run on one
//! outbox, and compare those numbers when they renew their leases. The one that loses is outranked, and gives up its
//! buckets.

use std::time::Duration;

use outbox_pg::unstable::{Candidate, Usage};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use super::ownership::Ownership;
use super::relay_status::{self, has_failing_peer, has_work_in_progress, is_owner, is_standby};
use crate::RelayHealth;

/// How often a running relay is checked.
const TICK: Duration = Duration::from_secs(1);

/// How often a starting relay is checked for its first buckets, and for how long at most.
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a claim is checked for an answer, and for how long at most. The owner sees the claim at its next lease
/// renewal, and then hands over its buckets.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(250);
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// The shortest time for which a relay must be idle before it stops, whatever the setting.
const MIN_SLEEP_AFTER: Duration = TICK;

/// Watches one relay from its start.
pub(super) struct Monitor<'a> {
    pub(super) health: &'a RelayHealth,
    /// The relay's part in the comparison between processes. It is told whether the outbox is busy, and it knows
    /// whether the relay is outranked.
    pub(super) candidate: &'a Candidate,
    pub(super) start_reason: StartReason,
    /// How long the relay must be idle before it stops.
    pub(super) sleep_after: Duration,
}

impl Monitor<'_> {
    /// Returns once the relay should stop. Dropping `start_permit` lets another relay start.
    pub(super) async fn run(&self, start_permit: SemaphorePermit<'_>) -> StopReason {
        if self.start_reason == StartReason::Claim {
            // A claiming relay gets no buckets until the owner answers, so it does not count as starting.
            drop(start_permit);

            // A relay that has been outranked gets no buckets, so the checks below soon make it leave.
            if !self.is_claim_answered().await {
                return StopReason::Unanswered;
            }
        } else {
            // A relay that is slow to start carries on, but no longer holds up the others.
            let _ = timeout(START_TIMEOUT, self.wait_for_start()).await;
            drop(start_permit);
        }

        self.wait_for_stop_reason().await
    }

    /// Waits until the relay owns buckets, or has found that another relay on the outbox cannot deliver. In the latter
    /// case it has reached the database, and only waits for that relay to give up its buckets.
    async fn wait_for_start(&self) {
        while !is_owner(self.health) && !self.health.routes().iter().any(has_failing_peer) {
            sleep(START_POLL_INTERVAL).await;
        }
    }

    /// Waits until the relay has got buckets or has been outranked. Returns `false` if the time is up first, or if the
    /// relay is on standby because the owner has other routes.
    async fn is_claim_answered(&self) -> bool {
        let deadline = Instant::now() + CLAIM_TIMEOUT;

        loop {
            if is_owner(self.health) || self.candidate.is_outranked() {
                return true;
            }
            if Instant::now() >= deadline || is_standby(self.health) {
                return false;
            }
            sleep(CLAIM_POLL_INTERVAL).await;
        }
    }

    /// Waits until the relay has been idle for `sleep_after`, or should leave the outbox to another process.
    ///
    /// Stopping too early loses no event, because the outbox is checked for work again after the relay has stopped.
    async fn wait_for_stop_reason(&self) -> StopReason {
        let mut history = PublishHistory::new(self.start_reason);
        let mut ownership = Ownership::new();
        let mut idle_since = Instant::now();

        loop {
            // A relay leaves the outbox once it neither has buckets nor can expect any.
            let has_yielded = relay_status::has_yielded(self.health);
            if ownership.should_leave(self.health, self.candidate, has_yielded) {
                return StopReason::Left;
            }

            history.record_tick(relay_status::outcome_count(self.health));
            self.candidate.set_usage(if history.is_busy() { Usage::Busy } else { Usage::Quiet });

            let is_idle = !history.has_published_in_last_tick() && !has_yielded && !self.has_work_or_problem();
            if !is_idle {
                idle_since = Instant::now();
            } else if idle_since.elapsed() >= self.sleep_after.max(MIN_SLEEP_AFTER) {
                return StopReason::Idle;
            }

            sleep(TICK).await;
        }
    }

    /// A relay with a problem must keep running. If its publishes fail, it is finding out whether an event or the
    /// destination is at fault, and a new relay would have to start over. If its database fails, it could not release
    /// its leases. A refused scheduled event is retried and reported only while a relay runs.
    fn has_work_or_problem(&self) -> bool {
        self.health.routes().iter().any(has_work_in_progress)
            || relay_status::problem(self.health).is_some()
            || self.health.has_refused_scheduled()
    }
}

/// Why a relay starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartReason {
    /// The outbox has work, and no owner that can deliver it.
    Work,
    /// As for `Work`, but this process cannot deliver either. It waits briefly, so that another can take the outbox.
    LastResort,
    /// A busier process owns the outbox.
    Claim,
}

/// Why a relay stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StopReason {
    /// It has published everything that it could.
    Idle,
    /// It has left the outbox to another process, or was told to stop.
    Left,
    /// Its claim was neither won nor lost, for example because the owner has other routes.
    Unanswered,
    /// The relay could not be built, or its task failed.
    Failed(String),
}

/// Remembers in which of the recent ticks a relay has published an event, or tried to.
struct PublishHistory {
    /// One bit for each of the last 32 ticks. The lowest is the latest.
    ticks: u32,
    /// The relay's total of acknowledgements and failures at the latest tick.
    outcomes: u64,
}

impl PublishHistory {
    fn new(start_reason: StartReason) -> Self {
        // A claimed outbox was busy in its previous process.
        let ticks = if start_reason == StartReason::Claim { u32::MAX } else { 0 };
        Self { ticks, outcomes: 0 }
    }

    /// `outcomes` is the relay's total of acknowledgements and failures so far.
    fn record_tick(&mut self, outcomes: u64) {
        let has_published = outcomes != self.outcomes;
        self.ticks = (self.ticks << 1) | u32::from(has_published);
        self.outcomes = outcomes;
    }

    const fn has_published_in_last_tick(&self) -> bool {
        self.ticks & 1 == 1
    }

    const fn is_busy(&self) -> bool {
        // Require two ticks, so that a single burst of events does not make an outbox busy.
        self.ticks.count_ones() >= 2
    }
}
