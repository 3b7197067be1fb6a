//! The messages that pass between the stages and the executor. Each response returns the state its command carried.

use std::sync::Arc;

use outbox_core::{
    Acquisition, Buckets, Condition, Confirmed, Lane, Outcome, Ownership, PublishError, ReadBatch, ReadRequest,
    Renewal, RetryState, StoreError, SweepPage, WriteBack, WriteBackStatus,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::queue::{Refill, Waiting};
use super::window::{InFlight, Permit};
use crate::telemetry::BatchTimer;

pub(super) type StoreResult<T> = Result<T, StoreError>;

/// The error kind stored with a crash marker, and with the dead letter that follows too many.
pub(super) const KIND_CRASH: &str = "crash";

#[derive(Debug)]
pub(super) enum Command {
    Renew(Arc<Ownership>, Condition),
    TakeMore(Arc<Ownership>),
    GiveBack(Arc<Ownership>),
    ResetCrashes(Arc<Ownership>, Buckets),
    Read(Box<dyn Lane>, ReadRequest, Option<Refill>),
    Sweep(Box<dyn Lane>, i64),
    Refresh(Vec<Waiting>),
    /// The batch must not reach the publisher at or after the instant, when the lease may have expired.
    Publish(Vec<InFlight>, Purpose, Instant),
    Probe,
    /// Takes the process-wide crash isolation lock.
    Lock,
    Settle(Vec<Acked>, History),
    WriteBack(Arc<Ownership>, Vec<Write>),
}

#[derive(Debug)]
pub(super) enum Response {
    Renewed { sent: Instant, paused: bool, result: StoreResult<Renewal> },
    TookMore(StoreResult<Acquisition>),
    GaveBack(StoreResult<()>),
    CrashesReset(Buckets, StoreResult<()>),
    Read(Box<dyn Lane>, Option<Refill>, StoreResult<ReadBatch>),
    Swept(Box<dyn Lane>, StoreResult<SweepPage>),
    Refreshed(Vec<Waiting>, StoreResult<Vec<RetryState>>),
    Published(Vec<InFlight>, Purpose, Published),
    Probed(Result<(), PublishError>),
    Locked(OwnedMutexGuard<()>),
    // The IDs are those of locked rows, which were not deleted.
    Settled(Vec<Acked>, History, StoreResult<Vec<i64>>),
    WroteBack(Vec<Write>, StoreResult<Vec<WriteBackStatus>>),
}

#[derive(Debug)]
pub(super) enum Published {
    Outcomes(Vec<Outcome>),
    Panicked(String),
    /// Nothing was sent.
    LeaseExpired,
}

/// Why a batch is published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Purpose {
    Ordinary,
    /// A single event, to test whether it breaks the connection.
    Suspect,
    /// One event for each paused topic, to test whether the topic has recovered.
    TopicProbe(Pause, Vec<Arc<str>>),
}

/// Why a topic is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// The destination refuses the topic's events. It is probed alone, because a broker that closes a channel over one
    /// event leaves the outcome of the others unknown.
    Refused,
    /// The topic is unresponsive although the destination responds.
    Silent,
}

/// What the completion stage must record about an event.
#[derive(Debug)]
pub(super) enum Record {
    Ack,
    FailedAttempt(PublishError),
    GiveUp(&'static str, String),
    /// Counts a crash in advance. The event returns to dispatch once the marker has committed.
    CrashMarker(Purpose),
    ClearCrashMarker,
    /// An operator deleted the event, possibly leaving its retry row behind.
    Deleted,
}

/// An acknowledged event whose deletion has not committed.
#[derive(Debug)]
pub(super) struct Acked {
    pub(super) event: Confirmed,
    pub(super) permit: Permit,
    pub(super) timer: Option<Arc<BatchTimer>>,
    /// The history table rejected this event in a statement of its own.
    pub(super) refused: bool,
    pub(super) locked_since: Option<Instant>,
}

/// Whether deleted events are recorded in the history, if the store keeps one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    Keep,
    Skip,
}

/// A write-back and its event. The event's aggregate waits until the write has committed.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) row: WriteBack,
    pub(super) flight: InFlight,
    /// Set for a crash marker.
    pub(super) then_publish: Option<Purpose>,
    /// How often the database rejected this write in a statement of its own.
    pub(super) refusals: u32,
    pub(super) locked_since: Option<Instant>,
}

/// Why a pipeline stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Shutdown,
    LeaseLost,
    /// Relays with a different route configuration are active.
    OtherRoutes,
    /// The database restarted and IDs may have been reset, so the outbox must be rescanned.
    Restarted,
    /// An operator resumed the route. Rows may have been deleted during the pause, so queued events must be reread.
    Resumed,
}

/// What the lease currently allows the other stages to do.
#[derive(Debug, Clone, Copy)]
pub(super) struct Grant {
    /// The buckets that may be read and published.
    pub(super) buckets: Buckets,
    /// Changes whenever a bucket is gained or released.
    pub(super) epoch: u64,
    /// Some owned buckets are waiting to be released.
    pub(super) draining: bool,
    /// False while the route is paused or stopping, or the lease may have expired.
    pub(super) may_publish: bool,
    pub(super) expires: Instant,
}
