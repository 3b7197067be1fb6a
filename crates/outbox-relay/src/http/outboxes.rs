//! The API's list of outboxes.

use std::time::Duration;

use outbox_pg::outboxes::Backlog;
use serde::Serialize;
use utoipa::ToSchema;

use super::outbox_reader::Snapshot;
use crate::outboxes::{OutboxState, OutboxStatus};
use crate::problems::{Problem, ProblemJson};

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct OutboxList {
    items: Vec<OutboxSummary>,
    /// The problems of discovery and of the destinations, which belong to no single outbox.
    #[schema(value_type = Vec<ProblemJson>)]
    problems: Vec<Problem>,
}

impl OutboxList {
    pub(super) fn new(outboxes: Vec<OutboxStatus>, problems: Vec<Problem>) -> Self {
        Self { items: outboxes.into_iter().map(Into::into).collect(), problems }
    }

    /// Lists outboxes whose relays run in other processes.
    pub(super) fn of_remote(snapshots: &[Snapshot]) -> Self {
        let outboxes = snapshots.iter().flat_map(Snapshot::self_and_queues).map(remote_status).collect();
        Self::new(OutboxStatus::worst_first(outboxes), Vec::new())
    }
}

/// One of many outboxes. Counts are capped at 10,000 and can be several seconds old.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct OutboxSummary {
    name: String,
    /// `starting`, `sleeping`, `waiting`, `running`, `elsewhere` or `failing`. New states may be added.
    state: &'static str,
    pending: u64,
    oldest_pending_age_seconds: f64,
    retrying: u64,
    blocked: u64,
    dead_letters: u64,
    /// Why the outbox is failing.
    problem: Option<String>,
    #[schema(value_type = Vec<ProblemJson>)]
    problems: Vec<Problem>,
}

impl From<OutboxStatus> for OutboxSummary {
    fn from(OutboxStatus { name, state, backlog, problem, problems }: OutboxStatus) -> Self {
        Self {
            name,
            state: state.as_str(),
            pending: backlog.pending,
            oldest_pending_age_seconds: backlog.oldest_age.as_secs_f64(),
            retrying: backlog.retrying,
            blocked: backlog.blocked,
            dead_letters: backlog.dead_letters,
            problem,
            problems,
        }
    }
}

fn remote_status(snapshot: &Snapshot) -> OutboxStatus {
    let mut backlog = Backlog::default();
    if let Some(status) = snapshot.status() {
        let oldest = status.oldest_pending_age_seconds.unwrap_or_default();
        backlog.pending = status.pending.rows;
        backlog.oldest_age = Duration::try_from_secs_f64(oldest).unwrap_or_default();
        backlog.retrying = status.retrying.rows;
        backlog.blocked = status.blocked.rows;
        backlog.dead_letters = status.dead_letters.rows;
    }

    OutboxStatus::new(&snapshot.outbox.name, OutboxState::Elsewhere, backlog, None, snapshot.problems())
}
