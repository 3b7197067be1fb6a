//! What a process that serves many outboxes knows about one of them.
//!
//! Two kinds of reads supply that. A probe counts the outbox's events, and runs regularly. An inspection also reads its
//! routes and relays, and runs only while events are late, to find out why.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_pg::layout::Layout;
use outbox_pg::outboxes::{Backlog, Database};
use outbox_pg::routes::{self, Routing};
use outbox_pg::{PgConfig, SchemaName};
use tokio::time::Instant;

use super::status::OutboxState;
use crate::problems::state::{ProcessState, StoredState};
use crate::problems::{Code, Problem, rules};

/// An event younger than this is probably in flight.
const NORMAL_DELAY: Duration = Duration::from_secs(2);

/// An outbox's routes and relays and its pending events by type, or the reason why they could not be read.
pub(in crate::outboxes) type Inspection = Result<(Routing, Vec<routes::Backlog>), String>;

/// The state of one outbox that the process serves.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) name: Arc<str>,
    pub(super) database: Database,
    pub(super) schema: SchemaName,
    pub(super) state: OutboxState,
    /// The counts of its last successful probe.
    pub(super) backlog: Backlog,
    /// Whether it is in a distributed database that can lose or reorder events.
    pub(super) layout: Layout,
    /// The reason why its last probe failed.
    pub(super) probe_error: Option<String>,
    /// The reason why its last relay failed.
    pub(super) relay_error: Option<String>,
    /// When `backlog` was read.
    counted: Option<Instant>,
    /// The last inspection. It is kept only while events are late.
    inspection: Option<Inspection>,
}

impl Entry {
    pub(super) fn new(name: Arc<str>, database: Database, schema: SchemaName) -> Self {
        Self {
            name,
            database,
            schema,
            state: OutboxState::Starting,
            backlog: Backlog::default(),
            layout: Layout::default(),
            probe_error: None,
            relay_error: None,
            counted: None,
            inspection: None,
        }
    }

    pub(super) fn config(&self) -> PgConfig {
        self.database.config(&self.schema)
    }

    /// Whether its last probe succeeded.
    pub(super) fn is_readable(&self) -> bool {
        self.probe_error.is_none() && self.state != OutboxState::Starting
    }

    /// Records the result of a successful probe. `is_leased` means that a relay, in any process, owns the outbox.
    pub(super) fn on_seen(&mut self, backlog: Backlog, is_leased: bool) {
        self.backlog = backlog;
        self.counted = Some(Instant::now());

        if self.state != OutboxState::Running {
            self.state = if is_leased { OutboxState::Elsewhere } else { OutboxState::Sleeping };
        }

        // Forget the last relay's failure once it delays no event: none is pending, or another process has taken over.
        if backlog.pending == 0 || self.state == OutboxState::Elsewhere {
            self.relay_error = None;
        }

        if !self.has_late_events() {
            self.inspection = None;
        }
    }

    pub(super) fn on_inspected(&mut self, inspection: Inspection) {
        self.inspection = if self.has_late_events() { Some(inspection) } else { None };
    }

    /// Whether a pending or scheduled event has waited longer than normal.
    pub(super) fn has_late_events(&self) -> bool {
        self.backlog.oldest_age.max(self.backlog.overdue) >= NORMAL_DELAY
    }

    /// Derives the outbox's problems from what its database has shown, and from what this process knows (`process`).
    pub(super) fn problems(&self, mut process: ProcessState, stale_after: Duration) -> Vec<Problem> {
        let mut stored = StoredState {
            oldest_age: self.backlog.oldest_age,
            overdue: self.backlog.overdue,
            retrying: self.backlog.retrying,
            blocked: self.backlog.blocked,
            dead_letters: self.backlog.dead_letters,
            layout: self.layout.clone(),
            may_sleep: true,
            ..StoredState::default()
        };

        // If the outbox cannot be read, `process` already has that problem.
        if self.probe_error.is_none() {
            if let Some(cause) = self.why_stale(stale_after) {
                process.problems.push(Problem::new(Code::Stale, cause));
            } else if let Some(Ok((routing, backlog))) = &self.inspection {
                stored.routing = Some(routing.clone());
                stored.backlog.clone_from(backlog);
            }
        }

        rules::derive(&stored, &process, SystemTime::now())
    }

    /// Returns why the entry may be out of date: it has no recent probe, or its last inspection has failed.
    fn why_stale(&self, stale_after: Duration) -> Option<String> {
        let Some(counted) = self.counted else { return Some("the outbox has not been read yet".to_owned()) };

        let age = counted.elapsed();
        if age > stale_after {
            return Some(format!("the outbox was last read {} s ago", age.as_secs()));
        }

        match &self.inspection {
            Some(Err(error)) => Some(error.clone()),
            Some(Ok(_)) | None => None,
        }
    }
}
