//! The smaller requests that the command line, the API and the console make. It does no I/O.
//!
//! The selection of events is in `filter.rs`, and bulk changes are in `change.rs`.

use std::time::{Duration, SystemTime};

use outbox_pg::events::{Cursor, State};

use super::attribution::ensure_auditable;
use super::error::{AdminError, Result, ensure};
use super::escape::excerpt;
use super::filter::Filter;

/// The reason with which a backfill (`replay --into`) pauses a destination's queue. It identifies that pause.
///
/// It is worded to follow "paused", as in "the queue is paused for a backfill, which resumes it".
pub(crate) const BACKFILL_REASON: &str =
    "for a backfill, which resumes it; if that was interrupted, repeat `replay --into`";

/// A search for events in any state.
#[derive(Debug, Clone)]
pub(crate) struct EventQuery {
    pub(crate) filter: Filter,
    /// The name of the only state to search, for [`parse_state`].
    pub(crate) state: Option<String>,
    /// Where the previous page has ended, for [`parse_cursor`].
    pub(crate) cursor: Option<String>,
    pub(crate) limit: u32,
}

/// One page of a listing: up to `limit` rows with IDs above `after`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Page {
    pub(crate) after: i64,
    pub(crate) limit: u32,
}

/// Which errors of dead letters count as the same.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Grouping {
    Exact,
    /// Also those that differ only in numbers and IDs.
    Normalized,
}

/// Pauses or resumes a route.
#[derive(Debug, Clone)]
pub(crate) struct RouteChange {
    pub(crate) route: String,
    pub(crate) paused: bool,
    pub(crate) reason: Option<String>,
    pub(crate) actor: Option<String>,
}

impl RouteChange {
    pub(crate) fn validate(&self) -> Result<()> {
        ensure_auditable(self.reason.as_deref(), self.actor.as_deref())?;

        if self.paused {
            let has_reason = self.reason.as_ref().is_some_and(|reason| !reason.trim().is_empty());
            ensure(has_reason, "reason", "is missing; tell other operators why the route is paused")?;
        }
        Ok(())
    }
}

/// A change to an outbox's optional trigger, the doorbell.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TriggerChange {
    AddDoorbell,
    RemoveDoorbell,
}

/// When a scheduled event becomes due.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Due {
    In(Duration),
    At(SystemTime),
}

pub(super) fn parse_state(name: &str) -> Result<State> {
    State::named(name).ok_or_else(|| {
        let names: Vec<&str> = State::ALL.iter().map(|state| state.as_str()).collect();
        AdminError::invalid("state", format!("`{}` is not a state; use one of {}", excerpt(name), names.join(", ")))
    })
}

pub(super) fn parse_cursor(field: &'static str, text: Option<&str>) -> Result<Option<Cursor>> {
    let Some(text) = text else { return Ok(None) };
    match text.parse::<Cursor>() {
        Ok(cursor) => Ok(Some(cursor)),
        Err(error) => Err(AdminError::invalid(field, error.to_string())),
    }
}
