//! The database calls of the intake.
//!
//! `Store` implements them on PostgreSQL, and the simulation in memory.

use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Coverage, StoreError};
use outbox_pg::inbox::{Gap, HandledType};

use super::admission::Gate;
use super::decoder::Decoded;
use super::misfits::MappingProblems;
use super::tracker::{Proposal, Tracker};

/// The local queue and the subscription's watermarks. After an error, a call may still have committed.
#[async_trait]
pub(super) trait Database: std::fmt::Debug + Send {
    /// Counts the events in the local queue up to `limit`, except those that wait behind a blocked event.
    async fn count_queued(&mut self, limit: u64) -> Result<u64, DatabaseError>;

    /// Returns the event types that any version of the consumer handles.
    async fn types_of_all_versions(&mut self, gate: &Gate) -> Result<Vec<HandledType>, DatabaseError>;

    /// Whether any replica has stored an event this recently.
    async fn has_received(&mut self, within: Duration) -> Result<bool, DatabaseError>;

    /// Returns `false` if it cannot find out.
    async fn has_asynchronous_standby(&mut self) -> bool;

    /// Reads the watermarks, and stores the corrections that the tracker proposes for them.
    async fn checkpoint(&mut self, tracker: &Tracker) -> Result<Checkpoint, DatabaseError>;

    /// Stores a batch, and advances the watermarks over its spans.
    async fn insert(
        &mut self,
        batch: &Batch,
        coverage: &Coverage,
        mapping_problems: &MappingProblems,
    ) -> Result<Insertion, DatabaseError>;

    /// Fails if this replica could not store any batch now.
    async fn probe(&mut self) -> Result<(), DatabaseError>;

    async fn close_if_idle(&mut self);
}

/// Why a call to the [`Database`] has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DatabaseError {
    #[error("database: no response within {0:?}")]
    Timeout(Duration),

    #[error("database: {0}")]
    Store(#[from] StoreError),

    #[cfg(test)]
    #[error("{0}")]
    Simulated(String),
}

/// The messages of a batch that are to be stored.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) messages: Vec<Decoded>,
}

impl Batch {
    pub(super) const fn new(messages: Vec<Decoded>) -> Self {
        Self { messages }
    }

    pub(super) const fn len(&self) -> u64 {
        self.messages.len() as u64
    }
}

/// The result of [`Database::checkpoint`].
pub(super) struct Checkpoint {
    /// It has been committed.
    pub(super) proposal: Proposal,
    /// The consumer's gaps that no operator has acknowledged.
    pub(super) gaps: Vec<Gap>,
}

/// The result of [`Database::insert`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Insertion {
    /// `new_events` excludes duplicates.
    Stored { new_events: u64 },
    /// Nothing was stored, because a span starts beyond its watermark, or is from another stream or topic.
    Refused,
}
