//! Fault injection and call counts for the memory store.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};

use super::Hold;

/// A method of `Store` or `Lane`. Each corresponds to one statement on a real database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Call {
    /// `Store::acquire`, which joins a route and acquires free buckets.
    Acquire,
    /// `Store::take_more`, which acquires more free buckets.
    TakeMore,
    /// `Store::renew`, which extends the lease.
    Renew,
    /// `Store::give_back`, which releases some buckets and keeps the others.
    GiveBack,
    /// `Store::release`, which releases all buckets and leaves the route.
    Release,
    /// `Store::open_lane`, which opens a reader of the outbox.
    OpenLane,
    /// `Lane::read`, which reads one batch of events.
    Read,
    /// `Lane::sweep`, which scans for events that reads have missed.
    Sweep,
    /// `Store::settle`, which deletes acknowledged events.
    Settle,
    /// `Store::promote`, which moves due scheduled events into the outbox.
    Promote,
    /// `Store::write_back`, which records retries and dead letters.
    WriteBack,
    /// `Store::forget_deaths`, which resets the crash counts of buckets.
    ForgetDeaths,
    /// `Store::retry_states`, which reads the stored state of events that are waiting for a retry, and
    /// `Store::operator_mark`.
    RetryStates,
}

/// A fault injected into one call.
#[derive(Debug, Clone)]
pub enum Fault {
    /// The call runs normally. Queue this before another fault to inject that fault into a later call.
    Pass,
    /// The call fails with no effect.
    Refuse(StoreErrorKind),
    /// The call commits and then fails, simulating a lost response.
    FailAfterWork(StoreErrorKind),
    /// The call waits before executing.
    HoldBefore(Hold),
    /// The call commits, or a read takes its snapshot, and then waits before returning.
    HoldAfter(Hold),
    /// The call is delayed on Tokio's clock before executing.
    Delay(Duration),
    /// The call panics before executing, which ends the calling task.
    Panic,
}

impl Fault {
    pub(super) async fn before(&self) -> Result<(), StoreError> {
        match self {
            Self::Refuse(kind) => return Err(StoreError::new(*kind, "refused by the test")),
            Self::HoldBefore(hold) => hold.pass().await,
            Self::Delay(delay) => tokio::time::sleep(*delay).await,
            Self::Panic => panic!("as the test says"),
            Self::Pass | Self::FailAfterWork(_) | Self::HoldAfter(_) => {}
        }
        Ok(())
    }

    pub(super) async fn after(&self) -> Result<(), StoreError> {
        match self {
            Self::FailAfterWork(kind) => Err(StoreError::new(*kind, "answer lost by the test")),
            Self::HoldAfter(hold) => {
                hold.pass().await;
                Ok(())
            }
            Self::Pass | Self::Refuse(_) | Self::HoldBefore(_) | Self::Delay(_) | Self::Panic => Ok(()),
        }
    }
}

/// The queued faults and call counts of one relay's connection.
#[derive(Debug, Default)]
pub(super) struct Plan {
    queues: BTreeMap<Call, VecDeque<Fault>>,
    calls: BTreeMap<Call, u64>,
    pub(super) down: Option<StoreErrorKind>,
}

impl Plan {
    pub(super) fn push(&mut self, call: Call, fault: Fault) {
        self.queues.entry(call).or_default().push_back(fault);
    }

    pub(super) fn calls(&self, call: Call) -> u64 {
        self.calls.get(&call).copied().unwrap_or(0)
    }

    /// Counts a call and returns the fault to inject. Scripted faults stay queued during an outage.
    pub(super) fn next(&mut self, call: Call) -> Fault {
        *self.calls.entry(call).or_default() += 1;
        match self.down {
            Some(kind) => Fault::Refuse(kind),
            None => self.queues.get_mut(&call).and_then(VecDeque::pop_front).unwrap_or(Fault::Pass),
        }
    }
}
