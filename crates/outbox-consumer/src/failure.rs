//! Turns the errors of a handler's transaction into the `PublishError` that tells the relay what to do.
//!
//! With `Failed`, the event uses one of its attempts and is retried. `Rejected` also blocks it at once.
//! `Unavailable` pauses handling without using an attempt: for one event type if the error names a topic, and otherwise
//! for all.

use std::error::Error;
use std::fmt::Display;

use outbox_core::unstable::join_causes;
use outbox_core::{ErrorKind, PublishError};
use outbox_pg::QueryError;
use outbox_pg::unstable::LockWait;
use outbox_relay::HandlerError;
use sqlx::error::DatabaseError;
use sqlx::postgres::PgDatabaseError;

/// SQLSTATE prefixes that mean an outage: a failed connection, a full disk, too many connections, a shutdown, and a
/// read-only server after a failover. Other codes of these classes can be caused by one statement.
const OUTAGE_STATES: [&str; 5] = ["0800", "53100", "53300", "57P", "25006"];

/// A serialization failure and a deadlock.
const CONFLICT_STATES: [&str; 2] = ["40001", DEADLOCK];
const DEADLOCK: &str = "40P01";

/// The session was ended, either by a shutdown or by `pg_terminate_backend`.
const ADMIN_SHUTDOWN: &str = "57P01";

const IN_FAILED_TRANSACTION: &str = "25P02";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

const HANDLER_FAILED: &str = "the handler failed";

/// Converts a handler's error.
///
/// - A `PublishError` from the handler keeps its kind, but can pause only the handler's own `topic`.
/// - A terminated session is ambiguous: the relay blames the event only if that recurs while other events succeed.
/// - An outage of the database pauses all handlers.
/// - Any other error uses an attempt.
///
/// The handler's text may quote the event. Wherever a probe could show the error, it is left out of the message.
pub(crate) fn classify(error: &HandlerError, topic: &str) -> PublishError {
    if let Some(classified) = error.downcast_ref::<PublishError>() {
        // An error that only blames its event is shown only with that.
        let blames_event = matches!(classified.kind(), ErrorKind::Failed | ErrorKind::Rejected);
        if blames_event && !classified.is_ambiguous() {
            return classified.clone();
        }
        return limit_to_topic(classified.clone().concealed(HANDLER_FAILED), topic);
    }

    // A `PublishError` may also be among the causes, for example behind `anyhow`.
    if let Some(classified) = PublishError::find_in(&**error) {
        return limit_to_topic(classified.with_detail(HANDLER_FAILED).with_handler_error(describe(error)), topic);
    }

    // After a shutdown, the next transaction cannot begin, which pauses all handlers.
    if causes(error).any(|cause| has_state(cause, &[ADMIN_SHUTDOWN])) {
        let terminated = PublishError::new(ErrorKind::Failed, HANDLER_FAILED).ambiguous();
        return terminated.with_handler_error(describe(error));
    }

    match outage_cause(error) {
        Some(cause) => unavailable(cause),
        None => PublishError::new(ErrorKind::Failed, with_causes(HANDLER_FAILED, error)),
    }
}

/// Makes an error that would pause the whole route pause only `topic`.
fn limit_to_topic(error: PublishError, topic: &str) -> PublishError {
    match error.kind() {
        ErrorKind::Failed | ErrorKind::Rejected => error,
        _ => error.with_topic(topic),
    }
}

/// Formats an error with its causes.
pub(crate) fn describe(error: &HandlerError) -> String {
    join_causes(causes(error))
}

/// Appends the error and its causes to `summary`, except those whose text is already there.
fn with_causes(summary: &str, error: &HandlerError) -> String {
    join_causes(std::iter::once(summary.to_owned()).chain(causes(error).map(ToString::to_string)))
}

/// Converts a failure to remove a handled event from the local queue.
///
/// If a privilege is missing, either the consumer's role lacks it, or this event's handler has switched to another
/// role. The error is therefore marked as ambiguous: the relay blames the event only if other events succeed.
pub(crate) fn removal_error(error: QueryError) -> HandlerError {
    if !has_state(&error, &[INSUFFICIENT_PRIVILEGE]) {
        return error.into();
    }

    PublishError::new(ErrorKind::Failed, "cannot remove the event from the local queue: permission denied")
        .with_handler_error(error.to_string())
        .ambiguous()
        .into()
}

pub(crate) fn unavailable(error: impl Display) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the handlers' database is unavailable: {error}"))
}

/// Whether the transaction lost to a concurrent one, and is likely to succeed if repeated.
pub(crate) fn is_conflict(error: &HandlerError) -> bool {
    causes(error).any(|cause| has_state(cause, &CONFLICT_STATES))
}

pub(crate) fn is_deadlock(error: &HandlerError) -> bool {
    causes(error).any(|cause| has_state(cause, &[DEADLOCK]))
}

/// Whether a transaction with several handler calls lost to a concurrent one, or gave up waiting for its lock.
pub(crate) fn is_contention(error: &HandlerError) -> bool {
    is_conflict(error) || error.is::<LockWait>()
}

/// Whether a statement failed only because an earlier one had.
pub(crate) fn is_in_failed_transaction(error: &HandlerError) -> bool {
    causes(error).any(|cause| has_state(cause, &[IN_FAILED_TRANSACTION]))
}

/// Returns the cause of an error if that is a database outage.
pub(crate) fn outage_cause(error: &HandlerError) -> Option<&(dyn Error + 'static)> {
    causes(error).find(|cause| has_state(*cause, &OUTAGE_STATES) || is_disconnected(*cause))
}

fn causes(error: &HandlerError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    outbox_core::unstable::causes(&**error)
}

/// Whether `cause` is a server error whose SQLSTATE starts with one of these.
fn has_state(cause: &(dyn Error + 'static), states: &[&str]) -> bool {
    let Some(code) = server_error(cause).and_then(DatabaseError::code) else { return false };
    states.iter().any(|state| code.starts_with(state))
}

fn server_error<'a>(cause: &'a (dyn Error + 'static)) -> Option<&'a (dyn DatabaseError + 'static)> {
    if let Some(error) = cause.downcast_ref::<sqlx::Error>() {
        return error.as_database_error();
    }
    if let Some(error) = cause.downcast_ref::<QueryError>() {
        return error.driver_error().as_database_error();
    }

    // Wrappers such as `anyhow` hide a `sqlx::Error`, but not its source.
    if let Some(boxed) = cause.downcast_ref::<Box<dyn DatabaseError>>() {
        return Some(&**boxed);
    }
    cause.downcast_ref::<PgDatabaseError>().map(|error| error as &dyn DatabaseError)
}

/// Whether `cause` is a `sqlx::Error` that means there is no connection. Behind a wrapper such as `anyhow`, only its
/// message is left, so that is compared with the start of the driver's own messages.
fn is_disconnected(cause: &(dyn Error + 'static)) -> bool {
    use sqlx::Error::{Io, PoolClosed, PoolTimedOut, Tls};

    let message = cause.to_string();
    let samples = [Io(std::io::Error::other("")), Tls("".into()), PoolTimedOut, PoolClosed];
    samples.iter().any(|sample| message.starts_with(&sample.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Transparent(#[from] sqlx::Error);

    #[test]
    fn only_a_database_outage_pauses_other_types() {
        let down = || PublishError::new(ErrorKind::Unavailable, "the mail API is down").with_topic("other");
        assert_eq!(classify(&down().into(), "paid").topic(), Some("paid"));
        assert_eq!(classify(&anyhow::Error::new(down()).into(), "paid").topic(), Some("paid"));
        assert_eq!(classify(&sqlx::Error::PoolTimedOut.into(), "paid").topic(), None);
    }

    #[test]
    fn error_that_pauses_a_type_has_the_handlers_text_only_in_the_log() {
        let down = || PublishError::new(ErrorKind::Unavailable, "cannot mail ann@example.com");
        for error in [down().into(), anyhow::Error::new(down()).context("billing").into()] {
            // A wrapper's result is classified again.
            let classified = classify(&classify(&error, "paid").into(), "paid");

            assert_eq!(classified.report(), HANDLER_FAILED);
            assert!(!format!("{classified} {classified:?}").contains("ann@"));
            assert!(classified.log_report().ends_with("cannot mail ann@example.com"), "{}", classified.log_report());
        }
    }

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
            assert_eq!(classify(&wrap(sqlx::Error::Io(reset())), "paid").kind(), ErrorKind::Unavailable);
            assert_eq!(classify(&wrap(sqlx::Error::PoolTimedOut), "paid").kind(), ErrorKind::Unavailable);
            assert_eq!(classify(&wrap(sqlx::Error::RowNotFound), "paid").kind(), ErrorKind::Failed);
        }
        assert_eq!(classify(&reset().into(), "paid").kind(), ErrorKind::Failed, "only the driver's I/O errors count");
    }
}
