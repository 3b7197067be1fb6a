//! Classifies the errors of a handler's transaction.

use std::error::Error;
use std::fmt::Display;

use outbox_core::{ErrorKind, PublishError};
use outbox_relay::HandlerError;
use sqlx::error::DatabaseError;
use sqlx::postgres::PgDatabaseError;

/// SQLSTATE prefixes that mean an outage: a failed connection, a full disk, too many connections, a shutdown, and a
/// read-only server after a failover. Other codes of these classes can be caused by one statement.
const OUTAGE_STATES: [&str; 5] = ["0800", "53100", "53300", "57P", "25006"];

/// A serialization failure and a deadlock.
const CONFLICT_STATES: [&str; 2] = ["40001", "40P01"];

const INSUFFICIENT_PRIVILEGE: &str = "42501";

fn causes(error: &HandlerError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(&**error as &(dyn Error + 'static)), |&error| error.source())
}

/// Whether `cause` is a server error with one of these states. Wrappers such as `anyhow` hide a `sqlx::Error`, but not
/// its source.
fn has_state(cause: &(dyn Error + 'static), states: &[&str]) -> bool {
    let server_error = match cause.downcast_ref::<sqlx::Error>() {
        Some(error) => error.as_database_error(),
        None => match cause.downcast_ref::<Box<dyn DatabaseError>>() {
            Some(boxed) => Some(&**boxed),
            None => cause.downcast_ref::<PgDatabaseError>().map(|error| error as &dyn DatabaseError),
        },
    };
    let code = server_error.and_then(DatabaseError::code);
    code.is_some_and(|code| states.iter().any(|state| code.starts_with(state)))
}

/// Whether `cause` is a `sqlx::Error` that means there is no connection. Behind a wrapper such as `anyhow`, only its
/// message is left, so that is compared with the start of the driver's own messages.
fn is_disconnected(cause: &(dyn Error + 'static)) -> bool {
    use sqlx::Error::{Io, PoolClosed, PoolTimedOut, Tls};
    let message = cause.to_string();
    let samples = [Io(std::io::Error::other("")), Tls("".into()), PoolTimedOut, PoolClosed];
    samples.iter().any(|sample| message.starts_with(&sample.to_string()))
}

/// Whether the transaction lost to a concurrent one, and is likely to succeed if repeated.
pub(crate) fn is_conflict(error: &HandlerError) -> bool {
    causes(error).any(|cause| has_state(cause, &CONFLICT_STATES))
}

/// Returns the cause of an error if that is a database outage.
pub(crate) fn outage(error: &HandlerError) -> Option<&(dyn Error + 'static)> {
    causes(error).find(|cause| has_state(*cause, &OUTAGE_STATES) || is_disconnected(*cause))
}

/// An outage of the database uses no attempt. Any other error uses one, unless the handler classified it.
pub(crate) fn classify(error: HandlerError) -> PublishError {
    let error = match error.downcast::<PublishError>() {
        Ok(classified) => return *classified,
        Err(error) => error,
    };
    let mut detail = "the handler failed".to_owned();
    for cause in causes(&error).map(ToString::to_string) {
        if !detail.contains(&cause) {
            detail = format!("{detail}: {cause}");
        }
    }
    match (PublishError::find_in(&*error), outage(&error)) {
        (Some(classified), _) => classified.with_detail(detail),
        (None, Some(outage)) => unavailable(outage),
        (None, None) => PublishError::new(ErrorKind::Failed, detail),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Transparent(#[from] sqlx::Error);

    #[test]
    fn lost_connection_is_an_outage_behind_any_wrapper() {
        let wrappers: [fn(sqlx::Error) -> HandlerError; 4] = [
            Into::into,
            |error| anyhow::Error::new(error).into(),
            |error| anyhow::Error::new(error).context("billing").into(),
            |error| Transparent(error).into(),
        ];
        let reset = || std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        for wrap in wrappers {
            assert_eq!(classify(wrap(sqlx::Error::Io(reset()))).kind(), ErrorKind::Unavailable);
            assert_eq!(classify(wrap(sqlx::Error::PoolTimedOut)).kind(), ErrorKind::Unavailable);
            assert_eq!(classify(wrap(sqlx::Error::RowNotFound)).kind(), ErrorKind::Failed);
        }
        assert_eq!(classify(reset().into()).kind(), ErrorKind::Failed, "only the driver's I/O errors count");
    }
}
