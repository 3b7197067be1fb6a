//! Handles several events in one transaction, as a group.
//!
//! A group calls the chain once for each event, or once for several if they have a batch handler.
//!
//! An event is blocked after a number of failed attempts, so a failure must count only for the event at fault. A
//! group that fails therefore counts for none. It rolls back, and the relay offers its events again. Those suspected of
//! causing the failure then get smaller groups, until the one at fault fails alone.

mod plan;
mod policy;
mod rules;
mod runner;
mod suspects;
mod transaction;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Envelope, Receipt};
use outbox_relay::HandlerError;
use outbox_relay::metrics::handlers::Fallback;

pub(crate) use self::policy::GroupPolicy;
pub(crate) use self::transaction::{GroupOutcome, GroupTransaction};
use crate::chain::Chain;
use crate::failure::{describe, is_contention};

/// The index of a group's first event.
const FIRST_EVENT: usize = 0;

/// The events of one transaction, at least one.
pub(crate) struct Group<'a, S> {
    events: &'a [Envelope],
    /// One per event.
    chains: &'a [&'a Arc<Chain<S>>],
    /// In the order in which they are made.
    calls: Vec<Call>,
}

/// The indexes of one call's events in their group.
type Call = Vec<usize>;

impl<'a, S> Group<'a, S> {
    pub(crate) fn new(events: &'a [Envelope], chains: &'a [&'a Arc<Chain<S>>]) -> Self {
        let calls = plan::calls(events, |index| chains[index].batch_handler);
        Self { events, chains, calls }
    }

    pub(crate) const fn first_event(&self) -> &Envelope {
        &self.events[FIRST_EVENT]
    }

    fn is_one_call(&self) -> bool {
        self.calls.len() == 1
    }

    /// Records each handled event in the metrics, with an equal part of the group's duration.
    pub(crate) fn record_success(&self, handled: &Handled, duration: Duration) {
        // A group that succeeds has made at least its first call, so `indexes` is not empty.
        let time_per_event = duration / u32::try_from(handled.indexes.len()).unwrap_or(u32::MAX);
        for &index in &handled.indexes {
            self.chains[index].metrics.record(&Ok(handled.removal.receipt()), time_per_event);
        }
    }

    /// Counts and logs a rollback. Operators see it as a fallback to smaller transactions.
    pub(crate) fn record_rollback(&self, failure: &GroupFailure) {
        let reason = if is_contention(&failure.error) { Fallback::Contention } else { Fallback::Error };

        // The suspects can have several event types, but the rollback counts once, under that of the last suspect.
        let suspect_index = failure.suspect_indexes.last().copied().unwrap_or(FIRST_EVENT);
        self.chains[suspect_index].sharing.report_fallback(reason, &describe(&failure.error));
    }
}

/// What a group's transaction has done.
pub(crate) struct Handled {
    /// The indexes of the events whose handlers have run. Time may have run out before the others.
    pub(crate) indexes: Vec<usize>,
    pub(crate) removal: Removal,
}

/// The result of removing handled events from the local queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// The transaction can commit.
    Removed,
    /// All the events had already left the local queue, so the transaction must roll back.
    AlreadyGone,
}

impl Removal {
    /// Returns what the relay is told of each event.
    pub(crate) const fn receipt(self) -> Receipt {
        match self {
            Self::Removed => Receipt::confirmed(),
            Self::AlreadyGone => Receipt::duplicate(),
        }
    }
}

/// Why a group must roll back.
pub(crate) struct GroupFailure {
    pub(crate) error: HandlerError,
    /// The indexes of the events that may have caused it.
    pub(crate) suspect_indexes: Vec<usize>,
}

impl GroupFailure {
    /// For a failure that no call has caused. The first event becomes the only suspect, and so is handled alone next.
    fn retry_first_alone(error: HandlerError) -> Self {
        Self { error, suspect_indexes: vec![FIRST_EVENT] }
    }
}
