//! Classifies the errors of a handler's transaction.

use std::error::Error;
use std::fmt::Display;

use outbox_core::{ErrorKind, PublishError};
use outbox_relay::HandlerError;

/// SQLSTATE prefixes that mean an outage: a failed connection, a full disk, too many connections, a shutdown, and a
/// read-only server after a failover. Other codes of these classes can be caused by one statement.
const OUTAGE_STATES: [&str; 5] = ["0800", "53100", "53300", "57P", "25006"];

/// A serialization failure and a deadlock.
const CONFLICT_STATES: [&str; 2] = ["40001", "40P01"];

const INSUFFICIENT_PRIVILEGE: &str = "42501";

fn causes(error: &HandlerError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(&**error as &(dyn Error + 'static)), |&error| error.source())
}

fn has_state(error: &sqlx::Error, states: &[&str]) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    code.is_some_and(|code| states.iter().any(|state| code.starts_with(state)))
}

/// Whether the transaction lost to a concurrent one, and is likely to succeed if repeated.
pub(crate) fn is_conflict(error: &HandlerError) -> bool {
    causes(error).filter_map(|cause| cause.downcast_ref()).any(|error| has_state(error, &CONFLICT_STATES))
}

/// Returns the cause of an error if that is a database outage.
pub(crate) fn outage(error: &HandlerError) -> Option<&sqlx::Error> {
    use sqlx::Error::{Io, PoolClosed, PoolTimedOut, Tls};
    let mut errors = causes(error).filter_map(|cause| cause.downcast_ref::<sqlx::Error>());
    errors.find(|error| has_state(error, &OUTAGE_STATES) || matches!(error, Io(_) | Tls(_) | PoolTimedOut | PoolClosed))
}

/// An outage of the database uses no attempt. Any other error uses one, unless the handler classified it.
pub(crate) fn classify(error: HandlerError) -> PublishError {
    let error = match error.downcast::<PublishError>() {
        Ok(classified) => return *classified,
        Err(error) => error,
    };
    if let Some(outage) = outage(&error) {
        return unavailable(outage);
    }
    let detail = causes(&error).map(ToString::to_string).fold("the handler failed".to_owned(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    });
    PublishError::new(ErrorKind::Failed, detail)
}

/// Converts a failure to remove a handled event from the local queue. A missing privilege is the event's fault only if
/// other events succeed, as when its handler has changed the role.
pub(crate) fn incomplete(error: sqlx::Error) -> HandlerError {
    if !has_state(&error, &[INSUFFICIENT_PRIVILEGE]) {
        return error.into();
    }
    PublishError::new(ErrorKind::Failed, format!("cannot remove the event from the local queue: {error}"))
        .ambiguous()
        .into()
}

pub(crate) fn unavailable(error: impl Display) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the handlers' database is unavailable: {error}"))
}
