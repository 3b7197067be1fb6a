//! Defines and validates the requests that the command line, the API and the console make. It does no I/O.
//!
//! An operator selects events with a [`Filter`], which holds the conditions as they were typed. [`Filter::resolve`]
//! turns it into the `Selector` that the queries take. A bulk change is an [`Action`] with a [`Change`].

use std::time::{Duration, SystemTime};

use outbox_core::units::{parse_duration, parse_time};
use outbox_core::{EventId, Routes, parse_rfc3339};
use outbox_pg::SchemaName;
use outbox_pg::events::{Cursor, State};
use outbox_pg::operator::{Operator, RouteScope, Selector};

use super::error::{AdminError, Result};
use crate::admin::escape::excerpt;
use crate::admin::failure::problem::nearest;

/// The error kinds that can be recorded for an event.
pub(crate) const ERROR_KINDS: [&str; 5] = ["failed", "rejected", "unconfirmed", "undecodable", "crash"];

/// The reason with which a backfill (`replay --into`) pauses a destination's queue. It identifies that pause.
/// It continues a phrase such as "paused", and "it" is the queue.
pub(crate) const BACKFILL_REASON: &str =
    "for a backfill, which resumes it; if that was interrupted, repeat `replay --into`";

/// A longer reason or actor is recorded with a warning.
pub(crate) const RECOMMENDED_REASON_CHARS: usize = 500;

/// The length limit of the reason and of the actor that a change records. No API request body is large enough to reach
/// it.
const MAX_REASON_CHARS: usize = 100_000;

/// The value of [`Change::after`] for a job that continues no earlier one.
pub(super) const BEFORE_FIRST_ROW: i64 = 0;

/// Selects the events that meet every condition.
#[derive(Debug, Clone, Default)]
pub(crate) struct Filter {
    pub(crate) event_ids: Vec<EventId>,
    pub(crate) aggregate_type: Option<String>,
    pub(crate) aggregate_id: Option<String>,
    pub(crate) event_type: Option<String>,
    /// The aggregate types after the first, which only the command line can give. Read them all together with
    /// [`aggregate_types`](Self::aggregate_types).
    pub(crate) more_aggregate_types: Vec<String>,
    /// The event types after the first, likewise.
    pub(crate) more_event_types: Vec<String>,
    /// The kind of the last error, which is one of [`ERROR_KINDS`].
    pub(crate) kind: Option<String>,
    /// The exact text of the last error.
    pub(crate) error: Option<String>,
    /// The last error, with `*` for each word that contains a digit.
    pub(crate) error_pattern: Option<String>,
    /// The last characters of the event ID.
    pub(crate) short_id: Option<String>,
    /// The name of an active route.
    pub(crate) route: Option<String>,
    /// Selects the events that no active route matches.
    pub(crate) unrouted: bool,
    /// The start of the time range to select: an age such as `1h30m`, a date or a timestamp.
    pub(crate) since: Option<String>,
    /// The exclusive end of the time range to select: an age such as `1h30m`, a date or a timestamp.
    pub(crate) before: Option<String>,
    /// Confirms that a change without conditions is intended.
    pub(crate) all: bool,
}

impl Filter {
    pub(crate) fn aggregate_types(&self) -> Vec<&str> {
        self.aggregate_type.iter().chain(&self.more_aggregate_types).map(String::as_str).collect()
    }

    pub(crate) fn event_types(&self) -> Vec<&str> {
        self.event_type.iter().chain(&self.more_event_types).map(String::as_str).collect()
    }

    /// Replaces the conditions on types. An empty list accepts all.
    pub(crate) fn with_types(mut self, aggregate_types: Vec<String>, event_types: Vec<String>) -> Self {
        let mut aggregate_types = aggregate_types.into_iter();
        self.aggregate_type = aggregate_types.next();
        self.more_aggregate_types = aggregate_types.collect();

        let mut event_types = event_types.into_iter();
        self.event_type = event_types.next();
        self.more_event_types = event_types.collect();
        self
    }

    pub(crate) fn has_conditions(&self) -> bool {
        let texts = [
            &self.aggregate_id,
            &self.kind,
            &self.error,
            &self.error_pattern,
            &self.short_id,
            &self.route,
            &self.since,
            &self.before,
        ];
        let has_types = !self.aggregate_types().is_empty() || !self.event_types().is_empty();
        !self.event_ids.is_empty() || has_types || self.unrouted || texts.into_iter().any(Option::is_some)
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if let Some(kind) = &self.kind {
            ensure_known_kind(kind)?;
        }
        ensure(!(self.unrouted && self.route.is_some()), "unrouted", "conflicts with `route`")?;

        // Only the syntax is checked here; ages are resolved later, by the database clock.
        parse_bound("since", self.since.as_deref(), SystemTime::UNIX_EPOCH)?;
        parse_bound("before", self.before.as_deref(), SystemTime::UNIX_EPOCH)?;

        ensure(!(self.all && self.has_conditions()), "all", "conflicts with other filters; use either `all` or filters")
    }

    /// Whether [`resolve`](Self::resolve) needs the active routes.
    pub(super) const fn needs_routes(&self) -> bool {
        self.unrouted || self.route.is_some()
    }

    /// Looks up the `route` or `unrouted` condition among the active `routes`. Returns `None` if neither is set.
    fn route_scope(&self, routes: Option<Routes>) -> Result<Option<RouteScope>> {
        if !self.needs_routes() {
            return Ok(None);
        }

        let field = if self.unrouted { "unrouted" } else { "route" };
        let Some(routes) = routes else {
            return Err(AdminError::invalid(field, "no relay has run yet, so no route is known"));
        };
        let Some(name) = &self.route else {
            // Without a route's name, the condition is `unrouted`.
            return Ok(Some(RouteScope::Unrouted(routes)));
        };

        let Some(route) = routes.selection(name) else {
            let active: Vec<&str> = routes.iter().map(|(name, _)| name).collect();
            let message = format!("`{}` is not active; active routes: {}", excerpt(name), active.join(", "));
            return Err(AdminError::invalid(field, message));
        };
        Ok(Some(RouteScope::Route(route)))
    }

    /// Resolves ages against `now` and a route against `routes`, so that the selection stays fixed while a job runs.
    pub(super) fn resolve(self, now: SystemTime, routes: Option<Routes>) -> Result<Selector> {
        let route = self.route_scope(routes)?;

        let since = parse_bound("since", self.since.as_deref(), now)?;
        let before = parse_bound("before", self.before.as_deref(), now)?;
        if let (Some(since), Some(before)) = (since, before) {
            ensure(since < before, "since", "must be earlier than `before`")?;
        }

        let mut selector = Selector::default().with_event_ids(self.event_ids);
        selector.aggregate_type = self.aggregate_type;
        selector.more_aggregate_types = self.more_aggregate_types;
        selector.aggregate_id = self.aggregate_id;
        selector.event_type = self.event_type;
        selector.more_event_types = self.more_event_types;
        selector.kind = self.kind;
        selector.error = self.error;
        selector.error_pattern = self.error_pattern;
        // A short ID may be pasted as it is displayed, with an ellipsis in front.
        selector.event_id_suffix = self.short_id.map(|id| id.trim_start_matches('…').to_ascii_lowercase());
        selector.route = route;
        selector.since = since;
        selector.before = before;
        Ok(selector)
    }
}

/// One page of a listing: up to `limit` rows with IDs above `after`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Page {
    pub(crate) after: i64,
    pub(crate) limit: u32,
}

/// A bulk change to the selected events.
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

/// The parameters of an [`Action`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Change {
    pub(crate) filter: Filter,
    /// The ID of the last row that an earlier job has handled, or else [`BEFORE_FIRST_ROW`].
    pub(crate) after: i64,
    /// The time at which that earlier job began, as a timestamp. Later events are left out.
    pub(crate) until: Option<String>,
    pub(crate) dry_run: bool,
    /// Whether a redrive or replay assigns new event ids.
    pub(crate) new_id: bool,
    /// The schema of a destination's queue. A replay copies the events there, and not back to the outbox.
    pub(crate) into: Option<SchemaName>,
    /// Lowers the number of events per redrive or replay transaction.
    pub(crate) batch_size: Option<u32>,
    /// Recorded in the `audit` table, like `actor`.
    pub(crate) reason: Option<String>,
    pub(crate) actor: Option<String>,
}

impl Change {
    pub(crate) fn validate(&self, action: Action) -> Result<()> {
        let filter = &self.filter;
        filter.validate()?;
        ensure_auditable(self.reason.as_deref(), self.actor.as_deref())?;

        // A purge selects by time alone, and needs no reason, so none of the checks below applies to it.
        if action == Action::PurgeHistory {
            return ensure(filter.before.is_some(), "before", "is missing; specify a cutoff, such as 30d");
        }

        // A job that continues an earlier one must leave out the same new events as that one.
        let until = self.parse_until()?;
        if self.after != BEFORE_FIRST_ROW {
            ensure(until.is_some(), "until", "is required with `after`; use the value from the previous response")?;
        }

        if action == Action::Replay {
            ensure(filter.kind.is_none(), "kind", "published events have no error kind")?;
            ensure(filter.error.is_none(), "error", "published events have no error")?;
            ensure(filter.error_pattern.is_none(), "error_pattern", "published events have no error")?;
        }
        ensure(filter.all || filter.has_conditions(), "all", "is required when no event filter is given")?;

        self.ensure_reason(action)
    }

    /// Requires a reason for permanently deleting dead letters or undelivered events.
    fn ensure_reason(&self, action: Action) -> Result<()> {
        if self.dry_run {
            return Ok(());
        }

        match action {
            Action::Discard => {
                // A blank reason is only a warning, because existing scripts may pass one.
                let has_reason = self.reason.is_some();
                ensure(has_reason, "reason", "is missing; give a reason for permanently deleting dead letters")
            }
            Action::DiscardEvents => {
                let has_reason = self.reason.as_ref().is_some_and(|reason| !reason.trim().is_empty());
                ensure(has_reason, "reason", "is missing; give a reason for permanently deleting events")
            }
            _ => Ok(()),
        }
    }

    /// Problems with the reason or actor that do not prevent the change.
    pub(crate) fn warnings(&self, action: Action) -> Vec<String> {
        let mut warnings = length_warnings(self.reason.as_deref(), self.actor.as_deref());
        if action == Action::Discard && self.reason.as_ref().is_some_and(|reason| reason.trim().is_empty()) {
            warnings.push("reason: is blank; give a reason for permanently deleting dead letters".to_owned());
        }
        warnings
    }

    pub(super) fn parse_until(&self) -> Result<Option<SystemTime>> {
        let Some(text) = &self.until else { return Ok(None) };
        match parse_rfc3339(text) {
            Some(time) => Ok(Some(time)),
            None => Err(AdminError::invalid("until", format!("`{}` is not an RFC 3339 timestamp", excerpt(text)))),
        }
    }
}

/// A search across event states.
#[derive(Debug, Clone)]
pub(crate) struct EventQuery {
    pub(crate) filter: Filter,
    pub(crate) state: Option<String>,
    pub(crate) cursor: Option<String>,
    pub(crate) limit: u32,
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

/// When a scheduled event becomes due.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Due {
    In(Duration),
    At(SystemTime),
}

/// Returns the actor and the reason in the form that the audit log takes.
pub(super) fn operator(actor: Option<String>, reason: Option<String>) -> Operator {
    let mut operator = Operator::default();
    operator.os_user = actor;
    operator.reason = reason;
    operator
}

/// Rejects a reason or actor that is too long for the audit log.
pub(super) fn ensure_auditable(reason: Option<&str>, actor: Option<&str>) -> Result<()> {
    for (field, text) in [("reason", reason), ("actor", actor)] {
        let length = text.unwrap_or_default().chars().count();
        if length > MAX_REASON_CHARS {
            let message = format!("has {length} characters; the limit is {MAX_REASON_CHARS}");
            return Err(AdminError::invalid(field, message));
        }
    }
    Ok(())
}

/// Warns of a reason or actor that is accepted, but longer than recommended.
pub(crate) fn length_warnings(reason: Option<&str>, actor: Option<&str>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (field, text) in [("reason", reason), ("actor", actor)] {
        let length = text.unwrap_or_default().chars().count();
        if length > RECOMMENDED_REASON_CHARS && length <= MAX_REASON_CHARS {
            warnings
                .push(format!("{field}: has {length} characters; at most {RECOMMENDED_REASON_CHARS} are recommended"));
        }
    }
    warnings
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

/// Rejects `field` with `message` unless the condition holds.
pub(super) fn ensure(condition: bool, field: &'static str, message: &str) -> Result<()> {
    if condition { Ok(()) } else { Err(AdminError::invalid(field, message)) }
}

fn ensure_known_kind(kind: &str) -> Result<()> {
    if ERROR_KINDS.contains(&kind) {
        return Ok(());
    }

    let hint = match nearest(kind, ERROR_KINDS) {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("use one of {}", ERROR_KINDS.join(", ")),
    };
    Err(AdminError::invalid("kind", format!("`{}` is not a valid error kind; {hint}", excerpt(kind))))
}

/// Parses one end of a time range: a date, a timestamp, or an age that counts back from `now`.
fn parse_bound(field: &'static str, text: Option<&str>, now: SystemTime) -> Result<Option<SystemTime>> {
    let Some(text) = text else { return Ok(None) };

    if let Some(time) = parse_time(text) {
        return Ok(Some(time));
    }
    if let Ok(age) = parse_duration(text) {
        return Ok(Some(now.checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH)));
    }

    let message =
        format!("`{}` is neither an age like 1h30m nor a time like 2026-12-24 or 2026-12-24T18:00:00Z", excerpt(text));
    Err(AdminError::invalid(field, message))
}

/// Which errors of dead letters count as the same.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Grouping {
    Exact,
    /// Also those that differ only in numbers and IDs.
    Normalized,
}

/// A change to an outbox's optional triggers. The *doorbell* wakes idle relays on commit. With *order at commit*,
/// events take their row IDs when they commit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TriggerChange {
    AddDoorbell,
    RemoveDoorbell,
    EnableOrderAtCommit,
    DisableOrderAtCommit,
}
