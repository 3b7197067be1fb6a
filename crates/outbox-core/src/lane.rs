//! How a relay reads the outbox: what it asks for, and what it gets.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use crate::{Buckets, Envelope, StoreError};

/// An event as it was read, with what the relay must know to keep its promises.
#[derive(Debug, Clone)]
pub struct Claimed {
    /// The event.
    pub envelope: Envelope,
    /// The ordering key: equal for equal (aggregate type, aggregate id). Computed by the store as a hash, so two
    /// aggregates may share one; they are then ordered against each other, which is harmless.
    pub key: u64,
    /// The bucket, for fencing.
    pub bucket: u16,
    /// Present when the event has failed before.
    pub retrying: Option<Retrying>,
    /// Why the row can't be published as it stands, for example headers that are not a JSON object.
    /// The envelope holds what could be read; the event becomes a dead letter.
    pub defect: Option<String>,
}

impl Claimed {
    /// The start of the [`defect`](Self::defect) of an event that exceeds [`Lane::limit_event_bytes`].
    pub const TOO_LARGE: &str = "the event is too large";
}

/// What earlier attempts left behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retrying {
    /// Charged attempts so far.
    pub attempts: u32,
    /// How many relays in a row may have died of it: each wrote one more before it sent the event, and none lived to
    /// take it back.
    pub crashes: u32,
    /// It waits for an operator, whatever `due_in` says.
    pub blocked: bool,
    /// Time until the next attempt may be made, by the database's clock at the read; zero when it is due.
    pub due_in: Duration,
}

/// Which events a read wants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadScope {
    /// The lowest unknown ids: new events above the cursor, and late ones that became visible below it.
    Forward,
    /// Unknown events of these ordering keys with `after < id <= through`: what was dropped for want of room.
    Keys {
        /// Ordering keys as in [`Claimed::key`].
        keys: Vec<u64>,
        /// Read above this id.
        after: i64,
        /// Read up to and with this id.
        through: i64,
    },
}

/// One read of a lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadRequest {
    /// Which events.
    pub scope: ReadScope,
    /// At most this many events, at least 1.
    pub max_events: usize,
    /// Stop before the event that would exceed this many bytes, or after it at the latest; the first event always
    /// passes.
    pub max_bytes: usize,
    /// Ids whose deletion had committed before this request was made, and those whose bucket was given back: the lane may
    /// forget them.
    pub forget: Vec<i64>,
    /// Ids that the relay dropped for want of room. A forward read does not return them again as long as it could
    /// come across them; a read of [`ReadScope::Keys`] does, and the lane knows them again from then on.
    pub dropped: Vec<i64>,
    /// What a forward read may pass over.
    pub unwanted: Unwanted,
}

/// Events for which the relay has no room for long: it has dropped earlier ones of their ordering keys, and will ask for
/// these by [`ReadScope::Keys`] too. A forward read need not return them, nor know them, if it tells
/// [how far](ReadBatch::passed_over) it has passed them over.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unwanted {
    /// Ordering keys as in [`Claimed::key`]; mostly none, never more than a hundred.
    pub keys: Vec<u64>,
    /// Only events above this id. Earlier ones are wanted.
    pub above: i64,
}

/// What a read found.
#[derive(Debug, Clone, Default)]
pub struct ReadBatch {
    /// In id order. The lane knows these ids from now on and does not return them again until told to forget.
    pub events: Vec<Claimed>,
    /// The read ended because nothing more was there, not because of a limit: of rows, of bytes, or of ids that it looks
    /// at among other routes' events.
    pub complete: bool,
    /// Every matching id up to this one was looked at. For [`ReadScope::Keys`] it is below `through` when a limit ended
    /// the read; the relay goes on from here. For [`ReadScope::Forward`] it is the cursor: only the look-back reads below
    /// it, and a [`complete`](Self::complete) read has put it beyond the events of other routes too.
    pub covered_through: i64,
    /// How many of the events had ids below the cursor: late commits found by the look-back.
    pub late: usize,
    /// The last event of each [unwanted](ReadRequest::unwanted) key that a forward read has passed over, as (key, id).
    pub passed_over: Vec<(u64, i64)>,
}

/// One page of a full sweep.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SweepPage {
    /// Ids that the lane does not know although its reads have passed them, with their ordering keys.
    /// The relay takes out those that it dropped itself; what remains is a defect of the proof.
    pub unknown: Vec<(i64, u64)>,
    /// Where the next page starts; `None` at the end.
    pub next: Option<i64>,
}

/// A reader with a cursor of its own over the buckets of one ownership.
///
/// A lane starts from zero and is used by one task, one call after another. It is the memory of which ids are
/// somewhere in the relay; see `docs/lifecycle.md`.
///
/// # Cancel safety
/// A read that is dropped or fails has returned nothing: its events are read again. `forget` and `dropped` of its
/// request are taken in all the same, before anything can fail.
#[async_trait]
pub trait Lane: fmt::Debug + Send {
    /// Reads in one snapshot: a late event and its successor are seen together.
    ///
    /// # Errors
    /// [`StoreErrorKind::Restarted`](crate::StoreErrorKind::Restarted) when ids may have been reset: the lane must be drained
    /// and opened anew. Otherwise what stood in the way; the call may be repeated.
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError>;

    /// Looks for ids that the lane does not know although no unseen one can be there any more: at most up to where
    /// its look-back begins. A commit of this moment is no defect. From `after` on, a page at a time.
    ///
    /// # Errors
    /// As [`Lane::read`].
    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError>;

    /// Keeps to the events of these buckets from now on; `gained` says which of them may have been another relay's
    /// since this lane last kept to them. When there are any, the lane goes back to zero and knows what it knew: forward
    /// reads return all that it does not know in id order, so no later event of a gained aggregate comes before an
    /// earlier one. That goes for what was dropped too, so the relay must not ask for it by its keys any more: what it
    /// has not told yet as dropped, it tells as forgotten, like what was returned of a bucket that was given back.
    fn turn_to(&mut self, buckets: Buckets, gained: Buckets);

    /// Declares the largest payload that the destination accepts. To bound memory, the lane may return a larger event without
    /// its payload and headers, with a defect that starts with [`Claimed::TOO_LARGE`]. The default ignores the limit.
    fn limit_event_bytes(&mut self, _max_bytes: usize) {}
}
