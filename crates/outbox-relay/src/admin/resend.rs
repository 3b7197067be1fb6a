//! What a redrive and a replay have in common. Both insert events into the table `events` again.
//!
//! If the database rejects an insert because of one of its rows, both try again with half of the rows, until they have
//! found the row at fault. They skip that row, report it and continue.

use outbox_core::Bisect;
use outbox_pg::dead_letters::{MAX_CHANGED, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{QueryError, SchemaName};
use sqlx::PgConnection;
use sqlx::error::DatabaseError;

use super::change::Change;
use super::database::{Limits, TIMEOUT, within};
use super::error::AdminError;
use super::progress::Progress;

/// The SQLSTATE classes of errors that a single row causes: a bad value, a violated constraint and an exception that a
/// trigger raises.
const ROW_ERROR_CLASSES: [&str; 3] = ["22", "23", "P0"];

/// What one batch borrows from its job.
pub(super) struct Context<'a> {
    pub(super) conn: &'a mut PgConnection,
    pub(super) schema: &'a SchemaName,
    pub(super) limits: Limits,
    /// The events to send again.
    pub(super) selector: &'a Selector,
    /// The actor and the reason, for the audit log.
    pub(super) operator: &'a Operator,
    pub(super) progress: &'a mut Progress,
}

/// Why an insert into `events` has failed.
pub(super) enum InsertError {
    /// One of its rows is at fault. Contains the database's message.
    RowRejected(String),
    Other(AdminError),
}

/// Runs an insert into `events` under a timeout, and tells the errors that a row causes from all others.
pub(super) async fn run_insert<T>(
    schema: &SchemaName,
    insert: impl Future<Output = Result<T, QueryError>>,
) -> Result<T, InsertError> {
    let result = within(TIMEOUT, insert).await.map_err(InsertError::Other)?;
    match result.map_err(QueryError::into_driver_error) {
        Ok(result) => Ok(result),
        Err(sqlx::Error::Database(error)) if is_row_error(&*error) => {
            Err(InsertError::RowRejected(error.message().to_owned()))
        }
        Err(error) => Err(InsertError::Other(AdminError::database(&error, schema))),
    }
}

/// Returns the number of rows in a job's first insert. It halves after a rejection, and doubles after a success.
pub(super) fn initial_insert_size(change: &Change) -> Bisect {
    let rows = change.batch_size.unwrap_or(u32::MAX).min(MAX_CHANGED);
    Bisect::new(rows as usize)
}

/// Returns whether the events keep their IDs or get new ones.
pub(super) const fn id_policy(change: &Change) -> Redriven {
    if change.new_id { Redriven::NewId } else { Redriven::SameId }
}

fn is_row_error(error: &dyn DatabaseError) -> bool {
    let Some(sqlstate) = error.code() else { return false };
    ROW_ERROR_CLASSES.iter().any(|class| sqlstate.starts_with(class))
}
