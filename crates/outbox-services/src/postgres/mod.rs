//! PostgreSQL: private servers, the shared server of a test run, and a separate database for each test.
//!
//! Most tests use [`test_database`]. A test that stops or kills its server starts a private one with
//! [`Postgres::start`].

mod binaries;
mod database;
mod pooler;
mod server;
mod standby;

pub use binaries::{BIN_VARIABLE, Binaries};
pub use database::{TestDb, URL_VARIABLE, shared, test_database, test_database_or_skip};
pub use pooler::Pooler;
pub use server::{Mode, Options, Postgres};

pub use crate::process::Detached;
