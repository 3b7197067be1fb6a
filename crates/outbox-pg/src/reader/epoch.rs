//! Detects server restarts and resets of the outbox. After either, event IDs can be used again, so the position of a
//! lane is no longer valid.
//!
//! Each read of new events also returns the columns of `identity.sql`, which the lane passes to
//! [`Epoch::verify_and_record`]. That compares them with those of the previous read:
//!
//! - A restart or a failover changes the server's start time.
//! - Recovery from a crash keeps the start time, but replaces all of the server's background processes.
//! - `setval` lowers the sequence's value.
//! - Any other reset changes the *epoch files*: the paths on disk of the sequence and of `config_in_force`. A path has
//!   the database's OID, so it differs in a recreated database. It ends in a file node, which is new after a restore,
//!   `TRUNCATE` or `RESTART`. `config_in_force` stands for the tables of leases, which are truncated with it.
//!
//! Every transaction that reads events compares the epoch files too, in [`Epoch::verify_files`].

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::postgres::PgRow;
use sqlx::{FromRow, Row as _};
use tokio::time::Instant;

use crate::SchemaName;
use crate::db::error::replica;
use crate::db::fence::{REPLACED, ServerFence};
use crate::db::primary::StartTime;
use crate::db::sequence;
use crate::db::session::{CallError, Session};
use crate::reader::message::CrashCheck;

const RESET: &str = "the outbox was reset: its tables were truncated, restored or recreated, or its ids restarted";

/// What a lane has seen of the server and its ID sequence. Each read is checked against it.
#[derive(Default)]
pub(super) struct Epoch {
    /// `None` before the first read.
    identity: Option<Identity>,
    /// When the last read that listed the server's processes was sent.
    processes_listed_at: Option<Instant>,
    /// The file nodes of `events` and `retries` when the lane last saw them.
    table_files: String,
    /// The highest ID that a read has returned.
    highest_id: i64,
    has_logged_sequence_behind: bool,
    /// Tells the route's deletes which server the lane has read from, so that they fail on any other.
    fence: Option<ServerFence>,
}

impl Epoch {
    pub(super) fn new(fence: Option<ServerFence>) -> Self {
        Self { fence, ..Self::default() }
    }

    /// Decides whether a read on this connection must list the server's processes.
    ///
    /// A crash ends all sessions. If a connection from before the last listing still works, the server has therefore
    /// not crashed since. A newer connection proves nothing, because another route may have opened it after a crash.
    pub(super) fn crash_check_for(&self, session: &Session<'_>) -> CrashCheck {
        match self.processes_listed_at {
            Some(listed_at) if session.is_older_than(listed_at) => CrashCheck::Optional,
            _ => CrashCheck::Required,
        }
    }

    /// Returns the latest sequence value that the lane has seen.
    pub(super) fn sequence(&self) -> i64 {
        self.identity.as_ref().map_or(0, |identity| identity.value)
    }

    /// Records an ID that was read, to detect a sequence that lags behind the table.
    pub(super) fn record_id(&mut self, id: i64) {
        self.highest_id = self.highest_id.max(id);
    }

    /// Compares a row of `identity.sql` with the previous one, and keeps it for the next comparison. Fails if the row
    /// comes from a replica, or shows a server restart or a reset. `sent_at` is when its read was sent.
    pub(super) fn verify_and_record(
        &mut self,
        schema: &SchemaName,
        row: &PgRow,
        sent_at: Instant,
    ) -> Result<Observed, CallError> {
        if row.try_get("is_replica")? {
            return Err(replica().into());
        }

        let identity = Identity::from_row(row)?;
        if let Some(before) = &self.identity
            && let Some(reason) = before.discontinuity(&identity)
        {
            return Err(StoreError::new(StoreErrorKind::Restarted, reason).into());
        }

        if let Some(fence) = &self.fence {
            fence.set(identity.started);
        }

        let table_files: String = row.try_get("table_files")?;
        let observed = Observed { sequence: identity.value, is_table_rewritten: table_files != self.table_files };
        self.table_files = table_files;

        self.log_if_sequence_is_behind(schema, observed.sequence);
        self.record_identity(identity, sent_at);
        Ok(observed)
    }

    /// Fails if the row of `read_begin.sql` shows a reset since the last row of `identity.sql`.
    pub(super) fn verify_files(&self, row: &PgRow) -> Result<(), CallError> {
        let files: &str = row.try_get("epoch_files")?;
        if self.identity.as_ref().is_some_and(|before| before.files != files) {
            return Err(StoreError::new(StoreErrorKind::Restarted, RESET).into());
        }
        Ok(())
    }

    /// Logs an error, once, if the lane has read an ID that the sequence has not reached.
    fn log_if_sequence_is_behind(&mut self, schema: &SchemaName, last_allocated: i64) {
        if self.highest_id > last_allocated && !self.has_logged_sequence_behind {
            self.has_logged_sequence_behind = true;
            tracing::error!(error = sequence::problem(schema, "events", "events_id_seq"), "the id sequence is behind");
        }
    }

    /// Keeps `identity` for the next comparison.
    fn record_identity(&mut self, mut identity: Identity, sent_at: Instant) {
        let has_listed_processes = !identity.processes.is_empty();
        if has_listed_processes {
            self.processes_listed_at = Some(sent_at);
        } else if let Some(before) = self.identity.take() {
            // Carry the last list over, so that the next one can be compared with it.
            identity.processes = before.processes;
        }

        self.identity = Some(identity);
    }
}

/// What a verified row of `identity.sql` shows.
pub(super) struct Observed {
    /// The last ID that the sequence has allocated.
    pub(super) sequence: i64,
    /// A table was rewritten since the previous read, for example by `ALTER TABLE`. A snapshot from before a rewrite
    /// sees an empty table, so this read may have missed events.
    pub(super) is_table_rewritten: bool,
}

/// Identifies one run of the server and its ID sequence.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
struct Identity {
    started: StartTime,
    /// The PIDs of the server's background processes, or empty if they were not listed.
    ///
    /// A backend crash replaces all of them without changing `started`. After such a crash, virtual transaction IDs
    /// start again, and the event IDs of uncommitted transactions may be reused.
    processes: Vec<i32>,
    /// The epoch files.
    #[sqlx(rename = "epoch_files")]
    files: String,
    /// The sequence's value: the last allocated ID.
    value: i64,
}

impl Identity {
    /// Returns the reason if the server was restarted or the outbox was reset between this read and `later`.
    fn discontinuity(&self, later: &Self) -> Option<String> {
        if self.started != later.started {
            return Some(REPLACED.to_owned());
        }

        // Single processes come and go, but only a crash replaces all of them.
        let both_listed = !self.processes.is_empty() && !later.processes.is_empty();
        if both_listed && !self.processes.iter().any(|pid| later.processes.contains(pid)) {
            return Some("the database server restarted after a crash of one of its processes".to_owned());
        }

        if self.files != later.files {
            return Some(RESET.to_owned());
        }

        if later.value < self.value {
            return Some(format!("the event id sequence was reset: it went from {} to {}", self.value, later.value));
        }

        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_server_restarts_and_sequence_resets_invalidate_the_cursor() {
        let before = Identity { started: 1, processes: vec![10, 11, 12], files: "base/5/7".to_owned(), value: 100 };
        let check = |later: Identity, expected: Option<&str>| {
            let found = before.discontinuity(&later);
            assert_eq!(found.is_some(), expected.is_some(), "{later:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()));
        };
        check(before.clone(), None);
        check(Identity { value: 101, ..before.clone() }, None);
        check(Identity { processes: vec![11, 12, 40], ..before.clone() }, None);
        check(Identity { processes: vec![], ..before.clone() }, None);
        check(Identity { value: 99, ..before.clone() }, Some("from 100 to 99"));
        check(Identity { files: "base/6/7".to_owned(), value: 500, ..before.clone() }, Some("reset"));
        check(Identity { started: 2, ..before.clone() }, Some("restarted or replaced"));
        check(Identity { processes: vec![20, 21, 22], value: 500, ..before.clone() }, Some("after a crash"));
        let unlisted = Identity { processes: vec![], ..before.clone() };
        assert_eq!(unlisted.discontinuity(&before), None);
    }
}
