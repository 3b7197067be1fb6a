//! Defines and validates a request for a bulk change to events. It does no I/O.
//!
//! An [`Action`] says what to do. A [`Change`] says to which events, with which options, and who asks for it. A `Job`
//! then applies it in batches, in row ID order.
//!
//! The HTTP API applies one batch per request. The next request continues the job, by passing `after` and `until` from
//! the previous response.
//!
//! One transaction handles at most:
//!
//! - 1,000 dead letters or published events, or 10,000 undelivered or scheduled ones
//! - 16 MiB
//! - one second's events, with `--rate`
//!
//! A reason or an actor has up to 100,000 characters. Discarding or erasing events, purging dead letters, pausing a
//! route, `wal accept` and `wal skip` need a reason that is not blank.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::SystemTime;

use outbox_core::{EventId, parse_rfc3339};
use outbox_pg::SchemaName;

use super::attribution::{ensure_auditable, length_warnings};
use super::error::{AdminError, Result, ensure};
use super::escape::excerpt;
use super::filter::Filter;

/// The value of [`Change::after`] for a job that continues no earlier one.
pub(super) const BEFORE_FIRST_ROW: i64 = 0;

/// What a bulk change does to the selected events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Ends the backoff of events that wait for a retry.
    RetryNow,
    RetryBlocked,
    /// Turns blocked events into dead letters, so that their aggregates can continue.
    SkipBlocked,
    /// Moves dead letters back to the outbox.
    Redrive,
    /// Deletes dead letters, and no other events.
    Discard,
    /// Deletes events that are pending, retrying or blocked.
    DiscardEvents,
    CancelScheduled,
    /// Sends published events again, from the history.
    Replay,
    PurgeHistory,
}

impl Action {
    /// Whether a destination may get events that it has had before.
    pub(crate) const fn sends_again(self) -> bool {
        matches!(self, Self::Redrive | Self::Replay)
    }
}

/// The selection and the options of a bulk change.
#[derive(Debug, Clone, Default)]
pub(crate) struct Change {
    pub(crate) filter: Filter,
    pub(crate) dry_run: bool,

    // To continue an earlier job:
    /// The ID of the last row that it has handled, or else [`BEFORE_FIRST_ROW`].
    pub(crate) after: i64,
    /// The time at which it began, as a timestamp. Later events are left out.
    pub(crate) until: Option<String>,

    // For a redrive or a replay:
    /// Whether the events get new IDs.
    pub(crate) new_id: bool,
    /// Lowers the number of events per transaction.
    pub(crate) batch_size: Option<u32>,
    /// The schema of a destination's queue. A replay copies the events there, and not back to the outbox.
    pub(crate) into: Option<SchemaName>,
    /// Makes a replay a repair, which puts the events ahead of those that wait.
    pub(crate) repair: Option<Repair>,

    // For the audit log:
    pub(crate) reason: Option<String>,
    pub(crate) actor: Option<String>,
}

/// A replay for a consumer whose handler's tables were restored.
#[derive(Debug, Clone, Default)]
pub(crate) struct Repair {
    /// The events whose effects the restored tables have, which are left out.
    pub(crate) handled: Arc<HashSet<EventId>>,
}

impl Change {
    pub(crate) fn validate(&self, action: Action) -> Result<()> {
        self.filter.validate()?;
        ensure_auditable(self.reason.as_deref(), self.actor.as_deref())?;

        // A purge selects by time alone, and needs no reason, so none of the checks below applies to it.
        if action == Action::PurgeHistory {
            return ensure(self.filter.before.is_some(), "before", "is missing; specify a cutoff, such as 30d");
        }

        self.validate_continuation()?;
        self.validate_selection(action)?;
        self.validate_reason(action)
    }

    /// Validates a request to erase events. That is no [`Action`], because it is not done in batches, but it deletes
    /// events as `DiscardEvents` does, so the same rules apply.
    pub(crate) fn validate_erasure(&self) -> Result<()> {
        self.validate(Action::DiscardEvents)
    }

    /// Returns the faults of the filter, reason or actor that do not prevent the change.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = length_warnings(self.reason.as_deref(), self.actor.as_deref());
        warnings.extend(self.filter.warnings());
        warnings
    }

    /// Returns when the job began. A job that continues an earlier one counts as having begun when that one did.
    pub(super) fn job_began_at(&self, now: SystemTime) -> Result<SystemTime> {
        let began_at = self.earlier_job_began_at()?.unwrap_or(now);
        ensure(began_at <= now, "until", "must not be in the future; use the value from the previous response")?;
        Ok(began_at)
    }

    /// Parses `until`, the time at which the job that this change continues began.
    fn earlier_job_began_at(&self) -> Result<Option<SystemTime>> {
        let Some(text) = &self.until else { return Ok(None) };
        match parse_rfc3339(text) {
            Some(time) => Ok(Some(time)),
            None => Err(AdminError::invalid("until", format!("`{}` is not an RFC 3339 timestamp", excerpt(text)))),
        }
    }

    /// A job that continues an earlier one must know when that began, to leave out the same new events.
    fn validate_continuation(&self) -> Result<()> {
        let began_at = self.earlier_job_began_at()?;
        if self.after != BEFORE_FIRST_ROW {
            ensure(began_at.is_some(), "until", "is required with `after`; use the value from the previous response")?;
        }
        Ok(())
    }

    fn validate_selection(&self, action: Action) -> Result<()> {
        let filter = &self.filter;
        if action == Action::Replay {
            ensure(filter.kind.is_none(), "kind", "published events have no error kind")?;
            ensure(filter.error.is_none(), "error", "published events have no error")?;
            ensure(filter.error_pattern.is_none(), "error_pattern", "published events have no error")?;
        }

        ensure(filter.all || filter.has_conditions(), "all", "is required when no event filter is given")
    }

    /// Requires a reason for permanently deleting dead letters or undelivered events.
    fn validate_reason(&self, action: Action) -> Result<()> {
        if self.dry_run {
            return Ok(());
        }

        let deleted = match action {
            Action::Discard => "dead letters",
            Action::DiscardEvents => "events",
            _ => return Ok(()),
        };
        let is_given = self.reason.as_ref().is_some_and(|reason| !reason.trim().is_empty());
        ensure(is_given, "reason", &format!("is missing; give a reason for permanently deleting {deleted}"))
    }
}
