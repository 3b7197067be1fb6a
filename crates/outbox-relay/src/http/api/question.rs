//! What a request asks for, checked as the command line checks its arguments. Pure.

use std::time::SystemTime;

use outbox_core::{EventId, parse_rfc3339};

use super::fields::{Fields, shown};
use crate::cli::blocked::Action;
use crate::cli::selection::{KINDS, Page, Which};
use crate::settings::Problem;

/// The longest page: it is held in the relay's memory.
const MAX_LIMIT: u32 = 1_000;

/// The length of a page when nothing is said, as with the commands.
const DEFAULT_LIMIT: u32 = 100;

/// The operations, one for each pair of path and method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Describe,
    Status,
    Retries,
    Blocked,
    RetryBlocked,
    SkipBlocked,
    DeadLetters,
    DeadLetter,
    Redrive,
    Discard,
    Scheduled,
    CancelScheduled,
    Replay,
    Purge,
}

/// What is asked of the database.
#[derive(Debug)]
pub(super) enum Question {
    Status,
    Retries(Which, Page),
    Blocked(Which, Page),
    DeadLetters(Which, Page),
    DeadLetter(EventId),
    Scheduled(Which, Page),
    Change(Change),
    Purge(Purge),
}

/// One transaction's worth of changes.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) what: What,
    pub(super) which: Which,
    /// The `next` of the answer before.
    pub(super) after: i64,
    /// The `until` of the answer before: nobody has looked at what has come since, and what was sent again may be back.
    pub(super) until: Option<SystemTime>,
    pub(super) dry_run: bool,
    pub(super) reason: Option<String>,
}

/// Which published events are removed from the history, a piece at a time.
#[derive(Debug)]
pub(super) struct Purge {
    pub(super) before: String,
    /// The `next` of the answer before.
    pub(super) after: i64,
    pub(super) dry_run: bool,
    pub(super) reason: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum What {
    Blocked(Action),
    Redrive { new_id: bool },
    Discard,
    CancelScheduled,
    Replay { new_id: bool },
}

impl Question {
    /// `name` is the last part of the path. `None` for the description, which asks for nothing.
    pub(super) fn read(operation: Operation, name: &str, mut fields: Fields) -> Result<Option<Self>, Problem> {
        let question = match operation {
            Operation::Describe => None,
            Operation::Status => Some(Self::Status),
            Operation::Retries => Some(Self::Retries(which(&mut fields)?, page(&mut fields)?)),
            Operation::Blocked => Some(Self::Blocked(which(&mut fields)?, page(&mut fields)?)),
            Operation::DeadLetters => Some(Self::DeadLetters(which(&mut fields)?, page(&mut fields)?)),
            Operation::DeadLetter => Some(Self::DeadLetter(event_id(name)?)),
            Operation::RetryBlocked => Some(Self::Change(change(What::Blocked(Action::Retry), &mut fields)?)),
            Operation::SkipBlocked => Some(Self::Change(change(What::Blocked(Action::Skip), &mut fields)?)),
            Operation::Redrive => {
                let new_id = fields.switch("new_id")?;
                Some(Self::Change(change(What::Redrive { new_id }, &mut fields)?))
            }
            Operation::Discard => Some(Self::Change(change(What::Discard, &mut fields)?)),
            Operation::Scheduled => Some(Self::Scheduled(which_without_kind(&mut fields)?, page(&mut fields)?)),
            Operation::CancelScheduled => Some(Self::Change(change(What::CancelScheduled, &mut fields)?)),
            Operation::Replay => {
                let new_id = fields.switch("new_id")?;
                Some(Self::Change(change(What::Replay { new_id }, &mut fields)?))
            }
            Operation::Purge => {
                let (before, after) = (fields.text("before")?, after(&mut fields)?);
                let (dry_run, reason) = (fields.switch("dry_run")?, fields.text("reason")?);
                let purge = before.map(|before| Self::Purge(Purge { before, after, dry_run, reason }));
                fields.finish()?;
                let missing = || Problem::new("before", "is missing").remedy("specify a cutoff, such as \"30d\"");
                return purge.ok_or_else(missing).map(Some);
            }
        };
        fields.finish()?;
        if let Some(Self::Change(change)) = &question {
            change.is_meant()?;
        }
        Ok(question)
    }
}

impl Change {
    /// What the command line refuses too.
    fn is_meant(&self) -> Result<(), Problem> {
        if self.after > 0 && self.until.is_none() {
            let problem = Problem::new("until", "is required with `after`");
            return Err(problem.remedy("use the value from the previous response"));
        }
        if !self.which.all && !self.which.names_some() {
            let kind = if matches!(self.what, What::CancelScheduled | What::Replay { .. }) { "" } else { "kind, " };
            let remedy = format!(
                "specify event_ids, aggregate_type, aggregate_id, event_type, {kind}since or before, or send \"all\": true"
            );
            return Err(Problem::new("body", "no event filter").remedy(remedy));
        }
        if matches!(self.what, What::Discard) && self.reason.is_none() && !self.dry_run {
            return Err(
                Problem::new("reason", "is missing").remedy("give a reason for permanently deleting dead letters")
            );
        }
        Ok(())
    }
}

fn event_id(name: &str) -> Result<EventId, Problem> {
    let wrong =
        |_| Problem::new("event_id", format!("`{}` is not a valid event id", shown(name))).remedy("send a UUID");
    name.parse().map_err(wrong)
}

fn which(fields: &mut Fields) -> Result<Which, Problem> {
    let kind = fields.text("kind")?;
    if let Some(kind) = kind.as_deref().filter(|kind| !KINDS.contains(kind)) {
        let problem = Problem::new("kind", format!("`{}` is not a valid error kind", shown(kind)));
        return Err(problem.remedy(format!("use one of {}", KINDS.join(", "))).nearest(kind, KINDS));
    }
    which_of_kind(kind, fields)
}

/// No error has made scheduled and published events what they are, so they have no kind.
fn which_without_kind(fields: &mut Fields) -> Result<Which, Problem> {
    which_of_kind(None, fields)
}

fn which_of_kind(kind: Option<String>, fields: &mut Fields) -> Result<Which, Problem> {
    let which = Which {
        event_ids: fields.event_ids()?,
        aggregate_type: fields.text("aggregate_type")?,
        aggregate_id: fields.text("aggregate_id")?,
        event_type: fields.text("event_type")?,
        kind,
        since: fields.text("since")?,
        before: fields.text("before")?,
        all: fields.switch("all")?,
    };
    if which.all && which.names_some() {
        return Err(Problem::new("all", "conflicts with other filters").remedy("use either `all` or filters"));
    }
    Ok(which)
}

fn page(fields: &mut Fields) -> Result<Page, Problem> {
    let limit = fields.number("limit", 1, MAX_LIMIT.into())?;
    let limit = limit.and_then(|limit| u32::try_from(limit).ok()).unwrap_or(DEFAULT_LIMIT);
    Ok(Page { limit, after: after(fields)? })
}

fn after(fields: &mut Fields) -> Result<i64, Problem> {
    Ok(fields.number("after", 0, i64::MAX)?.unwrap_or(0))
}

fn until(fields: &mut Fields) -> Result<Option<SystemTime>, Problem> {
    let Some(text) = fields.text("until")? else { return Ok(None) };
    let wrong = || Problem::new("until", format!("`{}` is not an RFC 3339 timestamp", shown(&text)));
    parse_rfc3339(&text).map(Some).ok_or_else(|| wrong().remedy("use the value from the previous response"))
}

fn change(what: What, fields: &mut Fields) -> Result<Change, Problem> {
    Ok(Change {
        what,
        which: match what {
            What::Blocked(_) | What::Redrive { .. } | What::Discard => which(fields)?,
            What::CancelScheduled | What::Replay { .. } => which_without_kind(fields)?,
        },
        after: after(fields)?,
        until: until(fields)?,
        dry_run: fields.switch("dry_run")?,
        reason: fields.text("reason")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_changed_that_is_not_meant() {
        let check = |operation, body: &str, expected: &str| {
            let read = Fields::from_json(body.as_bytes()).and_then(|fields| Question::read(operation, "", fields));
            let found = read.map(|_| ()).map_err(|problem| problem.to_string());
            assert!(found.as_ref().err().map_or("", String::as_str).starts_with(expected), "{found:?}");
            assert_eq!(found.is_ok(), expected.is_empty(), "{found:?}");
        };
        use Operation::{CancelScheduled, Discard, Purge, Redrive, Replay, RetryBlocked, SkipBlocked};
        check(RetryBlocked, r#"{"all":true}"#, "");
        check(Redrive, r#"{"kind":"failed","new_id":true}"#, "");
        check(Discard, r#"{"all":true,"dry_run":true}"#, "");
        check(Discard, r#"{"all":true,"reason":"test data"}"#, "");
        check(Discard, r#"{"all":true}"#, "reason: is missing");
        check(Redrive, "{}", "body: no event filter; specify event_ids");
        check(Redrive, r#"{"all":false}"#, "body: no event filter");
        check(Redrive, r#"{"all":true,"kind":"failed"}"#, "all: conflicts");
        check(Redrive, r#"{"kind":"faled"}"#, "kind: `faled` is not a valid error kind; did you mean `failed`?");
        check(RetryBlocked, r#"{"all":true,"new_id":true}"#, "new_id: unknown field");
        check(RetryBlocked, r#"{"all":true,"limit":5}"#, "limit: unknown field");
        check(CancelScheduled, r#"{"since":"2h"}"#, "");
        check(CancelScheduled, r#"{"kind":"failed"}"#, "kind: unknown field");
        check(CancelScheduled, "{}", "body: no event filter");
        check(Replay, r#"{"before":"2h","new_id":true}"#, "");
        check(Replay, r#"{"all":true,"kind":"failed"}"#, "kind: unknown field");
        check(Replay, r#"{"all":true,"after":7}"#, "until: is required");
        check(Redrive, r#"{"all":true,"after":7,"until":"now"}"#, "until: `now` is not an RFC 3339 timestamp");
        check(Redrive, r#"{"all":true,"after":7,"until":"2026-12-24T18:00:00Z"}"#, "");
        for operation in [RetryBlocked, SkipBlocked, Discard, CancelScheduled] {
            check(operation, r#"{"all":true,"reason":"x","after":7}"#, "until: is required");
            check(operation, r#"{"all":true,"reason":"x","after":7,"until":"2026-12-24T18:00:00Z"}"#, "");
        }
        check(Purge, r#"{"before":"30d","reason":"full"}"#, "");
        check(Purge, r#"{"dry_run":true}"#, "before: is missing");
        check(Purge, r#"{"all":true}"#, "all: unknown field");
    }
}
