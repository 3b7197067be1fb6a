//! PostgreSQL: private servers, the shared server of a test run, and a separate database for each test.
//!
//! Most tests use [`require_database`]. A test that stops or kills its server starts a private one with
//! [`Postgres::start`].

mod binaries;
mod database;
pub(crate) mod download;
mod pooler;
mod psql;
mod server;
mod session;
mod standby;
mod wrappers;

pub use binaries::{BIN_VARIABLE, Binaries};
pub use database::{
    TestDb, major_of, require_copy, require_database, require_major, shared, test_database, test_database_or_skip,
};
pub use pooler::Pooler;
pub use server::{Mode, Options, Postgres};
pub use session::Session;

pub use crate::process::Detached;

/// Holds the URL of an existing server. Its user must be allowed to create databases.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_PG_URL";
