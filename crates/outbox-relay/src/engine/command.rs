//! Commands from the pipeline's stages to the executor, their responses, and the values that stages pass each other.
//!
//! The stages do no I/O. Each issues a [`Command`], and later gets the [`Response`], which hands back whatever the
//! command carried.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    Acquisition, Buckets, Condition, Confirmed, Lane, Outcome, Ownership, PublishError, ReadBatch, ReadRequest,
    Renewal, RetryState, RouteReport, StoreError, SweepPage, WriteBack, WriteBackStatus,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::buffer::{Reload, Waiting};
use super::window::{InFlight, Permit};
use crate::telemetry::BatchTimer;

pub(super) type StoreResult<T> = Result<T, StoreError>;

/// The rows that a DELETE has left in place, because another transaction has locked them.
pub(super) type LockedIds = Vec<i64>;

/// One call to the store or the publisher, which the executor runs in its own task.
#[derive(Debug)]
pub(super) enum Command {
    /// Renews the lease, and stores the route's condition and report with it.
    RenewLease { ownership: Arc<Ownership>, condition: Condition, report: Box<RouteReport> },
    /// Adds free buckets to the ownership.
    AcquireBuckets { ownership: Arc<Ownership> },
    /// Releases the buckets that have been split off the relay's ownership.
    ReleaseBuckets { released: Arc<Ownership> },
    /// Resets the stored count of how often the owners of these buckets have crashed.
    ResetCrashes { ownership: Arc<Ownership>, buckets: Buckets },
    /// Reads events from the outbox.
    Read { lane: Box<dyn Lane>, request: ReadRequest, kind: ReadKind },
    /// Reads one page of the periodic scan for events that reads have missed.
    Sweep { lane: Box<dyn Lane>, after_id: i64 },
    /// Reads the stored state of waiting events, which an operator may have changed.
    ReadRetryStates { events: Vec<Waiting> },
    /// Reads the value that changes whenever an operator retries or skips events.
    ReadOperatorMark,
    /// Publishes a batch, unless `lease_expires` has passed.
    Publish { batch: Vec<InFlight>, purpose: Purpose, lease_expires: Instant },
    /// Checks the destination's health.
    CheckHealth,
    /// Takes the process-wide lock that lets only one route at a time isolate an event that may crash the relay.
    LockCrashIsolation,
    /// Deletes acknowledged events.
    Settle { events: Vec<Acked> },
    /// Stores the failures of events, if the ownership is still valid.
    WriteBack { ownership: Arc<Ownership>, writes: Vec<Write> },
}

impl Command {
    /// Whether this is a read of new events, as opposed to a reload.
    pub(super) fn is_forward_read(&self) -> bool {
        matches!(self, Self::Read { kind: ReadKind::Forward | ReadKind::FailoverCheck, .. })
    }
}

/// What a read is for.
#[derive(Debug)]
pub(super) enum ReadKind {
    /// Reads new events.
    Forward,
    /// Reads one new event, only to see whether the database has failed over.
    FailoverCheck,
    /// Reads events again that the buffer has dropped from memory.
    Reload(Reload),
}

/// The result of a [`Command`]. The variants of both are in the same order.
#[derive(Debug)]
pub(super) enum Response {
    LeaseRenewed { sent_at: Instant, result: StoreResult<Renewal> },
    BucketsAcquired(StoreResult<Acquisition>),
    BucketsReleased(StoreResult<()>),
    CrashesReset { buckets: Buckets, result: StoreResult<()> },
    Read { lane: Box<dyn Lane>, kind: ReadKind, result: StoreResult<ReadBatch> },
    Swept { lane: Box<dyn Lane>, result: StoreResult<SweepPage> },
    RetryStatesRead { events: Vec<Waiting>, result: StoreResult<Vec<RetryState>> },
    OperatorMarkRead(StoreResult<u64>),
    Published { batch: Vec<InFlight>, purpose: Purpose, result: Published },
    HealthChecked(Result<(), PublishError>),
    CrashIsolationLocked(OwnedMutexGuard<()>),
    Settled { events: Vec<Acked>, result: StoreResult<LockedIds> },
    WrittenBack { writes: Vec<Write>, result: StoreResult<Vec<WriteBackStatus>> },
}

impl Response {
    /// Returns the result, if this is a successful read of new events.
    pub(super) fn as_forward_read(&self) -> Option<&ReadBatch> {
        match self {
            Self::Read { kind: ReadKind::Forward | ReadKind::FailoverCheck, result: Ok(batch), .. } => Some(batch),
            _ => None,
        }
    }

    /// Whether this is a failure that a failover of the database could have caused.
    ///
    /// This matters only on a consumer's route, which publishes by calling the application's event handlers. Those may
    /// write to the outbox's database, so a failed publish or health check counts too.
    pub(super) fn may_indicate_failover(&self) -> bool {
        match self {
            Self::Published { result: Published::Outcomes(outcomes), .. } => {
                outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(|error| !error.is_deferred()))
            }
            Self::HealthChecked(result) => result.is_err(),

            // Every running route makes these calls to the store all the time. Its occasional calls are ignored.
            Self::LeaseRenewed { result, .. } => result.is_err(),
            Self::Read { result, .. } => result.is_err(),
            Self::Settled { result, .. } => result.is_err(),
            _ => false,
        }
    }
}

/// How a publish call ended.
#[derive(Debug)]
pub(super) enum Published {
    /// One outcome for each event of the batch.
    Outcomes(Vec<Outcome>),
    /// The publisher panicked with this message.
    Panicked(String),
    /// The batch was not sent, because the lease may have expired.
    LeaseExpired,
}

/// Why a batch is published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The batch only delivers its events.
    Ordinary,
    /// The batch is a single event, which is sent alone because it may be what breaks the connection.
    ConnectionSuspect,
    /// The batch has one event for each of these paused topics, to test whether the topic has recovered.
    TopicProbe { kind: PauseKind, topics: Vec<Arc<str>> },
}

/// Why a topic is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseKind {
    /// The destination refuses the topic's events.
    Refused,
    /// The topic does not respond, although the destination does.
    Unresponsive,
}

/// A failure that is stored with its event.
pub(super) struct Failure {
    pub(super) verdict: Verdict,
    pub(super) kind: &'static str,
    pub(super) logged: String,
    /// Stored with the event. It may quote the payload.
    pub(super) stored: String,
    /// The delay that the error has asked for.
    pub(super) delay: Option<Duration>,
    /// Replaces the route's limit on attempts.
    pub(super) max_attempts: Option<u32>,
}

impl Failure {
    pub(super) fn of(verdict: Verdict, error: &PublishError) -> Self {
        Self {
            verdict,
            kind: error.kind().as_str(),
            logged: error.log_report(),
            stored: error.full_report(),
            delay: error.retry_delay(),
            max_attempts: error.max_attempts(),
        }
    }

    /// The failure of an event that cannot be sent.
    pub(super) fn unsendable(kind: &'static str, text: String) -> Self {
        Self { verdict: Verdict::Rejected, kind, logged: text.clone(), stored: text, delay: None, max_attempts: None }
    }
}

impl std::fmt::Debug for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {}", self.verdict, self.logged)
    }
}

/// How much a failure counts against its event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It may be an outage, so it uses no attempt.
    Unproven,
    /// It uses an attempt. After the last one, the route's `on_dead` applies.
    Failed,
    /// The route's `on_dead` applies at once.
    Rejected,
    /// The publisher has asked for a dead letter.
    DeadLetter,
}

/// What the completion stage must store about an event.
#[derive(Debug)]
pub(super) enum StoreAction {
    /// Delete the event, because it was acknowledged.
    Settle,
    /// Store the failure, and schedule a retry unless the event becomes a dead letter.
    Fail(Failure),
    /// Write a crash marker. The event then returns to the dispatch stage, to be published for this purpose.
    WriteCrashMarker(Purpose),
    /// Undo the crash marker, because the relay has survived the event.
    ClearCrashMarker,
    /// Remove the retry row that may be left of an event that an operator has deleted.
    RemoveRetryRow,
}

/// The result of writing a crash marker, which the completion stage returns to the dispatch stage.
#[derive(Debug)]
pub(super) struct MarkerResult {
    pub(super) in_flight: InFlight,
    pub(super) purpose: Purpose,
    /// `None` if the database has rejected the write.
    pub(super) status: Option<WriteBackStatus>,
}

/// An acknowledged event whose deletion has not committed.
#[derive(Debug)]
pub(super) struct Acked {
    /// Identifies the event's row to the store's DELETE.
    pub(super) confirmed: Confirmed,
    /// The event's place among the limited number that may be in flight.
    pub(super) permit: Permit,
    /// Measures the time from the read of the event until its deletion, for a metric.
    pub(super) timer: Option<Arc<BatchTimer>>,
    /// When a deletion first left the row in place, because it was locked or its deletion was rejected.
    pub(super) stuck_since: Option<Instant>,
}

/// A write-back that has not committed, with its event. The event's aggregate waits for the commit.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) write_back: WriteBack,
    pub(super) in_flight: InFlight,
    /// Set if the write is a crash marker: the purpose for which its event is published afterwards.
    pub(super) marker_for: Option<Purpose>,
    /// How often the database has rejected this write when it was the only one in the statement.
    pub(super) rejections: u32,
    /// When the write first found its row locked by another transaction.
    pub(super) stuck_since: Option<Instant>,
}

/// Why a pipeline stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Shutdown,
    LeaseLost,
    /// Relays with a different route configuration are active.
    OtherRoutesActive,
    /// The database restarted and IDs may have been reset, so the outbox must be rescanned.
    DatabaseRestarted,
    /// An operator resumed the route. Rows may have been deleted during the pause, so buffered events must be read from
    /// the database again.
    ResumedAfterPause,
    /// This relay cannot deliver, and another one can.
    Yielded,
}

/// What the lease currently allows the other stages to do.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseGrant {
    /// The buckets that may be read and published.
    pub(super) buckets: Buckets,
    /// Changes whenever a bucket is gained or released.
    pub(super) epoch: u64,
    /// Whether other buckets wait for their events in flight to finish, in order to be released.
    pub(super) is_releasing: bool,
    /// False while the route is paused or stopping, or the lease may have expired.
    pub(super) may_publish: bool,
    /// From this instant on, the lease may have expired.
    pub(super) expires: Instant,
}

impl LeaseGrant {
    /// Returns the same grant with one more condition for publishing.
    pub(super) fn publishing_only_if(self, condition: bool) -> Self {
        Self { may_publish: self.may_publish && condition, ..self }
    }
}
