//! The errors of the inbox.

use std::fmt;
use std::time::Duration;

use outbox_core::MAX_NAME_BYTES;
use thiserror::Error;

use super::MIN_RETENTION;
use crate::db::error::debug_messages;

/// An error from an inbox operation.
#[derive(Error)]
#[non_exhaustive]
pub enum InboxError {
    /// The consumer name is not 1 to 255 bytes long, or contains U+0000. No SQL was sent, and the transaction remains
    /// usable.
    #[error("the consumer's name must have 1 to {MAX_NAME_BYTES} bytes and no U+0000, got {bytes} bytes")]
    Consumer {
        /// The length of the name in UTF-8 bytes.
        bytes: usize,
    },
    /// The retention is too short to cover redeliveries. Nothing was deleted.
    #[error(
        "a retention of {} days is too short: duplicates may arrive for {} days", given.as_secs() / 86_400, 
        MIN_RETENTION.as_secs() / 86_400
    )]
    ShortRetention {
        /// The requested retention.
        given: Duration,
    },
    /// The table or its schema could not be created or upgraded.
    #[error(
        "could not create or upgrade the inbox in schema \"{schema}\": let its owner run the SQL from `outbox-relay \
         inbox sql` or Inbox::sql, or grant this role CREATE for a new one"
    )]
    Create {
        /// The schema name.
        schema: String,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// The inbox table does not exist, or lacks a migration.
    #[error(
        "schema \"{schema}\" has no inbox table, or an outdated one: call Inbox::create, or run the SQL from Inbox::sql"
    )]
    Missing {
        /// The schema name.
        schema: String,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// The role lacks a required privilege.
    #[error(
        "this role lacks a privilege on the inbox: USAGE on schema \"{schema}\" and INSERT on its table \
         processed_events, which it must also be able to read; purging also needs DELETE, and read access to the \
         schema's other tables"
    )]
    Denied {
        /// The schema name.
        schema: String,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// Any other failure, such as a lost connection or a serialization failure. Roll back and wait for redelivery.
    #[error("the inbox query failed")]
    Database(#[from] sqlx::Error),
}

impl fmt::Debug for InboxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_messages(self, f)
    }
}
