//! The errors of applying and reverting migrations.

use std::fmt;

use thiserror::Error;

use crate::db::error::debug_messages;

/// A migration error. The schema is unchanged.
#[derive(Error)]
#[non_exhaustive]
pub enum MigrateError {
    /// The schema is newer than this release.
    #[error("the schema has unknown migration {version}: use a newer release")]
    Unknown {
        /// The migration's version.
        version: i64,
    },
    /// Another program keeps its own migrations in this schema.
    #[error(
        "the table _sqlx_migrations in schema {schema} belongs to another application: use a separate schema for the \
         outbox (database.schema)"
    )]
    Foreign {
        /// The quoted schema name.
        schema: String,
    },
    /// An applied migration has a different checksum than in this release.
    #[error("migration {version} was applied with a different checksum")]
    Changed {
        /// The migration's version.
        version: i64,
    },
    /// Another tool began this migration and did not finish it.
    #[error("migration {version} was left unfinished by another tool: fix it and the table _sqlx_migrations")]
    Unfinished {
        /// The migration's version.
        version: i64,
    },
    /// The connection is already in a transaction.
    #[error("the connection is already inside a transaction")]
    InTransaction,
    /// The schema does not exist and could not be created.
    #[error(
        "schema \"{schema}\" could not be created; let an administrator create it, or grant CREATE on the database"
    )]
    CreateSchema {
        /// The schema name.
        schema: String,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// A table lock timed out after two seconds. Retry when the blocking transactions have ended.
    #[error("timed out waiting for a table lock, to avoid blocking producers; retry later: {holders}")]
    InUse {
        /// The process, user and age of the oldest transactions that use the outbox tables.
        holders: String,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// A migration failed.
    #[error("migration {version} failed")]
    Step {
        /// The migration's version.
        version: i64,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// Any other database error.
    #[error("the migrations could not be run")]
    Database(#[from] sqlx::Error),
    /// The schema has outbox tables but no migration records, and does not match a known version.
    #[error("schema {schema} has no migration records and cannot be verified: {reason}")]
    Unverified {
        /// The quoted schema name.
        schema: String,
        /// The first difference, with the remedy.
        reason: String,
    },
}

impl fmt::Debug for MigrateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_messages(self, f)
    }
}
