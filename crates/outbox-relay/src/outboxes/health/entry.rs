//! What is known about one outbox.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_pg::SchemaName;
use outbox_pg::outboxes::{Backlog, Database};
use outbox_pg::routes::{self, Routing};
use tokio::time::Instant;

use super::status::OutboxState;
use crate::problems::rules::{self, Local, Stored};
use crate::problems::{Code, Problem};

/// An event younger than this is probably in flight.
const NORMAL_DELAY: Duration = Duration::from_secs(2);

pub(in crate::outboxes) type Inspection = Result<(Routing, Vec<routes::Backlog>), String>;

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) name: Arc<str>,
    pub(super) database: Database,
    pub(super) schema: SchemaName,
    pub(super) state: OutboxState,
    pub(super) backlog: Backlog,
    pub(super) unreadable: Option<String>,
    /// The reason why its last relay failed.
    pub(super) undeliverable: Option<String>,
    counted: Option<Instant>,
    /// Kept only while events wait.
    inspection: Option<Inspection>,
}

impl Entry {
    pub(super) fn new(name: Arc<str>, database: Database, schema: SchemaName) -> Self {
        let (state, backlog) = (OutboxState::Starting, Backlog::default());
        Self {
            name,
            database,
            schema,
            state,
            backlog,
            unreadable: None,
            undeliverable: None,
            counted: None,
            inspection: None,
        }
    }

    pub(super) fn on_seen(&mut self, backlog: Backlog, is_leased: bool) {
        (self.backlog, self.counted) = (backlog, Some(Instant::now()));
        if self.state != OutboxState::Running {
            self.state = if is_leased { OutboxState::Elsewhere } else { OutboxState::Sleeping };
        }
        self.undeliverable.take_if(|_| backlog.pending == 0 || self.state == OutboxState::Elsewhere);
        self.inspection = self.inspection.take().filter(|_| self.has_waiting_events());
    }

    pub(super) fn on_inspected(&mut self, inspection: Inspection) {
        self.inspection = self.has_waiting_events().then_some(inspection);
    }

    pub(super) fn has_waiting_events(&self) -> bool {
        self.backlog.oldest_age >= NORMAL_DELAY
    }

    pub(super) fn problems(&self, mut local: Local, stale_after: Duration) -> Vec<Problem> {
        let Backlog { oldest_age, retrying, blocked, dead_letters, .. } = self.backlog;
        let mut stored = Stored { oldest_age, retrying, blocked, dead_letters, may_sleep: true, ..Stored::default() };
        let stale = match (self.counted.map(|at| at.elapsed()), self.inspection.clone()) {
            _ if self.unreadable.is_some() => None,
            (None, _) => Some("the outbox has not been read yet".to_owned()),
            (Some(age), _) if age > stale_after => Some(format!("the outbox was last read {} s ago", age.as_secs())),
            (_, Some(Ok((routing, backlog)))) => {
                (stored.routing, stored.backlog) = (Some(routing), backlog);
                None
            }
            (_, inspection) => inspection.and_then(Result::err),
        };
        local.problems.extend(stale.map(|cause| Problem::new(Code::Stale, cause)));
        rules::derive(&stored, &local, SystemTime::now())
    }
}
