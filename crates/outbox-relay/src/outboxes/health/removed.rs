//! Remembers the outboxes that were removed or moved, for as long as they may have left events behind.
//!
//! No relay of this process delivers such events, so they are reported as a problem. A background job asks which
//! outboxes are [due](Removed::due), counts their events, and passes each result to [`Removed::on_read`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_core::{StoreError, StoreErrorKind};
use outbox_pg::PgConfig;
use outbox_pg::unstable::Remains;
use tokio::time::Instant;

use crate::outboxes::id::OutboxId;
use crate::problems::{Code, Problem};
use crate::telemetry::{LogLimit, MESSAGES_PER_PERIOD};

/// The delay before the first read, in which the outbox's relay can finish its publishes.
const FIRST_READ: Duration = Duration::from_secs(3);

const READ_INTERVAL: Duration = Duration::from_secs(30);

/// How long an outbox is remembered at most. There is a limit because another deployment may serve the outbox now, in
/// which case it may never be empty.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 3_600);

/// The outboxes that are no longer served, and are not yet known to be empty.
#[derive(Debug)]
pub(in crate::outboxes) struct Removed {
    outboxes: HashMap<OutboxId, Former>,
    log: LogLimit,
}

impl Removed {
    pub(super) fn new() -> Self {
        Self { outboxes: HashMap::new(), log: LogLimit::new(MESSAGES_PER_PERIOD) }
    }

    pub(super) fn add(&mut self, id: OutboxId, name: Arc<str>, config: PgConfig, now: Instant) {
        self.outboxes.insert(id, Former { name, config, removed: now, next_read: now + FIRST_READ, problem: None });
    }

    /// Forgets the outboxes that were removed long ago, and returns those that should be read now.
    pub(in crate::outboxes) fn due(&mut self, now: Instant) -> Vec<DueOutbox> {
        self.outboxes.retain(|_, former| now - former.removed < FORGET_AFTER);

        self.outboxes
            .iter()
            .filter(|(_, former)| former.next_read <= now)
            .map(|(id, former)| DueOutbox { id: *id, name: Arc::clone(&former.name), config: former.config.clone() })
            .collect()
    }

    /// Reports the events that an outbox has left behind. An outbox that is empty, or has never been readable, is
    /// forgotten.
    pub(in crate::outboxes) fn on_read(&mut self, id: OutboxId, result: Result<Remains, StoreError>, now: Instant) {
        // The outbox is taken out here, and put back only if it is known to have events.
        let Some(mut former) = self.outboxes.remove(&id) else { return };
        former.next_read = now + READ_INTERVAL;
        let outbox = &*former.name;

        let remains = match result {
            Ok(remains) if remains == Remains::default() => return,
            Ok(remains) => remains,
            // The schema or the database was dropped.
            Err(error) if error.kind() == StoreErrorKind::Unprepared => return,
            Err(error) => {
                if self.log.permit(now) {
                    tracing::warn!(outbox, %error, "a removed outbox cannot be read; it may still have events");
                }
                if former.problem.is_some() {
                    self.outboxes.insert(id, former);
                }
                return;
            }
        };

        if former.problem.is_none() && self.log.permit(now) {
            let Remains { pending, scheduled, dead_letters } = remains;
            tracing::warn!(outbox, pending, scheduled, dead_letters, "a removed outbox still has events");
        }

        former.problem = Some(former.stranded_problem(remains, now));
        self.outboxes.insert(id, former);
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.outboxes.values().filter_map(|former| former.problem.clone())
    }
}

/// A removed outbox whose events should be counted.
pub(in crate::outboxes) struct DueOutbox {
    pub(in crate::outboxes) id: OutboxId,
    pub(in crate::outboxes) name: Arc<str>,
    pub(in crate::outboxes) config: PgConfig,
}

/// An outbox that is no longer served, with the settings that it had.
#[derive(Debug)]
struct Former {
    name: Arc<str>,
    config: PgConfig,
    removed: Instant,
    next_read: Instant,
    /// Set once a read has found events.
    problem: Option<Problem>,
}

impl Former {
    fn stranded_problem(&self, remains: Remains, now: Instant) -> Problem {
        let outbox = &*self.name;
        let schema = self.config.schema.quoted();
        let Remains { pending, scheduled, dead_letters } = remains;
        let cause = format!(
            "outbox `{outbox}` was removed or moved, and its former schema {schema} still has events: \
             {pending} pending, {scheduled} scheduled, {dead_letters} dead"
        );

        let mut problem = Problem::new(Code::OutboxStranded, cause);
        problem.scope.outbox = Some(outbox.to_owned());

        let removed_at = SystemTime::now().checked_sub(now - self.removed);
        problem.with_since(removed_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outboxes::id::Ids;

    #[test]
    fn stranded_events_are_reported_until_a_read_finds_none() {
        let id = Ids::default().next_outbox();
        let now = Instant::now();
        let mut removed = Removed::new();
        removed.add(id, "acme".into(), PgConfig::new("postgres://localhost/acme"), now);
        removed.on_read(id, Ok(Remains { pending: 1, ..Remains::default() }), now);

        removed.on_read(id, Err(StoreError::new(StoreErrorKind::Unavailable, "the server is restarting")), now);
        assert_eq!(removed.problems().count(), 1);
        assert_eq!(removed.due(now).len(), 0);
        assert_eq!(removed.due(now + READ_INTERVAL).len(), 1);

        removed.on_read(id, Ok(Remains::default()), now + READ_INTERVAL);
        assert_eq!(removed.problems().count(), 0);
    }
}
