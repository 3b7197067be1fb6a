//! The [`Lane`] trait, through which a relay reads the outbox, and its request and response types.
//!
//! A [`Lane`] moves a cursor through the outbox table in the order of row IDs. A transaction can
//! commit after the cursor has passed its rows. Each read looks back to find such late commits.
//!
//! A read does not return an event again until the relay says that it no longer holds it. If its buffer is full, the
//! relay drops events from memory. Their rows stay in the table, and it later reloads them by
//! their ordering keys.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use crate::{Buckets, Envelope, StoreError};

/// A reader of the outbox, with its own cursor, for the buckets that one relay owns on one route.
///
/// A lane starts from ID zero and is used sequentially by one task. It tracks the IDs of the events that the relay
/// holds.
///
/// # Cancel safety
/// If a read is dropped or fails, its events are read again. The request's `forget` and `dropped` lists still apply,
/// because they are processed before anything can fail.
#[async_trait]
pub trait Lane: fmt::Debug + Send {
    /// Reads one batch of events. All come from one snapshot, so an event is never returned without an earlier event of
    /// its aggregate that committed late.
    ///
    /// # Errors
    /// Returns [`StoreErrorKind::Restarted`](crate::StoreErrorKind::Restarted) if IDs may have been reset; the lane
    /// must then be drained and reopened. Other errors can be retried.
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError>;

    /// Scans one page of row IDs above `after` for events that reads have missed. The scan stops before the IDs that
    /// reads still recheck for late commits, so a concurrent commit is not reported as missed.
    ///
    /// # Errors
    /// As [`Lane::read`].
    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError>;

    /// Restricts the lane to `buckets`. `gained` lists those that another relay may have owned since this lane last
    /// read them.
    ///
    /// If `gained` is not empty, the cursor resets to zero. Forward reads then return, in ID order, every event that
    /// the relay does not hold, which preserves the order of the gained aggregates. That includes events that the relay
    /// dropped from memory, so it must stop reloading those by key. Dropped IDs that it has not reported yet go into
    /// [`ReadRequest::forget`], like the IDs of released buckets.
    fn set_buckets(&mut self, buckets: Buckets, gained: Buckets);

    /// Declares the largest payload that the destination accepts. The default ignores the limit.
    ///
    /// To bound memory, the lane may return a larger event without its payload and headers, with a defect that starts
    /// with [`Claimed::TOO_LARGE`].
    fn limit_event_bytes(&mut self, _max_bytes: usize) {}
}

/// The parameters of one [`Lane::read`] call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadRequest {
    /// The events to read.
    pub scope: ReadScope,
    /// The maximum number of events, at least 1.
    pub max_events: usize,
    /// The size limit of the batch in bytes. The last event returned may take the batch over the limit, and the first
    /// event is returned whatever its size.
    pub max_bytes: usize,
    /// Row IDs that the lane no longer needs to exclude from reads, because their deletion committed before this
    /// request or their bucket was released.
    pub forget: Vec<i64>,
    /// IDs that the relay dropped from memory. Forward reads do not return them again. A [`ReadScope::Keys`] read does,
    /// after which the lane tracks them again.
    pub dropped: Vec<i64>,
    /// Events that a forward read may skip.
    pub unwanted: Unwanted,
}

/// The events to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadScope {
    /// Reads the lowest row IDs that the lane has not returned yet: new events above the cursor, and late commits below
    /// it.
    Forward,
    /// Reloads events that the relay dropped from memory: those of the given ordering keys with
    /// `after < id <= through`, except the ones that the relay still holds.
    Keys {
        /// Ordering keys as in [`Claimed::key`].
        keys: Vec<u64>,
        /// The exclusive lower bound.
        after: i64,
        /// The inclusive upper bound.
        through: i64,
    },
}

/// Events that a forward read may skip, because the relay has no room for them in memory.
///
/// The relay has dropped earlier events of the same ordering keys, and will reload all of them with
/// [`ReadScope::Keys`]. A read that skips such events must report the last one of each key in
/// [`ReadBatch::passed_over`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unwanted {
    /// Ordering keys as in [`Claimed::key`]. Usually empty; at most 100.
    pub keys: Vec<u64>,
    /// Only events above this ID may be skipped.
    pub above: i64,
}

/// The result of a read.
#[derive(Debug, Clone, Default)]
pub struct ReadBatch {
    /// The events in ID order. The lane tracks their IDs and does not return them again until told to forget them.
    pub events: Vec<Claimed>,
    /// Whether the read reached the end of the requested events. It is `false` if the read stopped early, at its limit
    /// on rows, on bytes or on the number of IDs to scan.
    pub complete: bool,
    /// The row ID up to which the read scanned for matching events. For [`ReadScope::Keys`], it is below `through` if a
    /// limit ended the read, and the relay continues from here. For [`ReadScope::Forward`], it is the lane's cursor,
    /// which a [`complete`](Self::complete) read also advances past other routes' events.
    pub covered_through: i64,
    /// How many of the events committed late, after the lane's cursor had already passed their row IDs.
    pub late: usize,
    /// The last event of each [unwanted](ReadRequest::unwanted) key that a forward read has skipped, as (key, id).
    pub passed_over: Vec<(u64, i64)>,
}

/// An event returned by a read, with its ordering, fencing and retry state.
#[derive(Debug, Clone)]
pub struct Claimed {
    /// The event.
    pub envelope: Envelope,
    /// The ordering key: a hash of the aggregate type and ID, computed by the store. A collision is harmless: it only
    /// serializes the two aggregates.
    pub key: u64,
    /// The event's bucket, whose fencing token guards any write-back for the event.
    pub bucket: u16,
    /// Present when the event has failed before.
    pub retrying: Option<Retrying>,
    /// Why the row cannot be published, for example headers that are not a JSON object. The envelope holds the readable
    /// parts, and the event is blocked without being sent.
    pub defect: Option<String>,
}

impl Claimed {
    /// The prefix of the [`defect`](Self::defect) message for an event that exceeds [`Lane::limit_event_bytes`].
    pub const TOO_LARGE: &str = "the event is too large";
}

/// The state recorded by earlier attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retrying {
    /// The number of attempts used.
    pub attempts: u32,
    /// Consecutive relay crashes attributed to this event. Each relay incremented the count before sending the event
    /// and crashed before resetting it.
    pub crashes: u32,
    /// Whether the event was rejected or has used up its attempts. It is retried all the same, but needs attention.
    pub blocked: bool,
    /// The time until the next attempt, by the database clock at the time of the read. Zero if it is due.
    pub due_in: Duration,
    /// Whether the relay may send the event before it is due.
    pub wait: RetryWait,
}

/// What a failed event waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryWait {
    /// Its backoff. The relay may send it sooner, to see whether the cause has been fixed.
    Backoff,
    /// A delay that the destination has asked for, or the one that follows a crash.
    Delay,
    /// An operator, because the event keeps crashing the relay.
    Operator,
}

impl RetryWait {
    /// The stored [kind](crate::WriteBack::kind) of a failure that has asked for a delay.
    pub const DELAYED: &str = "delayed";
    /// The stored kind of an event that may be crashing the relay.
    pub const CRASH: &str = "crash";

    /// Returns the wait of an event whose last error has this [kind](crate::WriteBack::kind).
    #[must_use]
    pub fn of(kind: &str, is_blocked: bool) -> Self {
        match kind {
            Self::CRASH if is_blocked => Self::Operator,
            Self::CRASH | Self::DELAYED => Self::Delay,
            _ => Self::Backoff,
        }
    }
}

/// One page of a full sweep, the periodic table scan for events that normal reads missed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SweepPage {
    /// The row ID and ordering key of each event that is behind the lane's cursor but that the relay does not hold. The
    /// relay ignores those that it dropped from memory itself. Any other was missed by reads, which indicates a bug.
    pub unknown: Vec<(i64, u64)>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<i64>,
    /// How many rows the page has scanned, including those of other routes and relays. The relay paces sweeps by it.
    pub scanned_rows: usize,
}
