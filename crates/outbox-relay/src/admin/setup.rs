//! Inspects and changes the database objects of one outbox: its tables and its triggers.
//!
//! `run_query` gives a query a timeout and classifies its error. The changes run without that timeout.

use outbox_pg::layout::{self, Layout};
use outbox_pg::migrate::{self, MigrationStatus};

#[cfg(feature = "cli")]
use super::check::{Connections, Finding, Requirements, check_database};
use super::database::{Database, run_query};
use super::error::{AdminError, Result};
use super::request::TriggerChange;

/// The operations on an outbox's setup. It borrows the connection of an `AdminService`.
#[derive(Debug)]
pub(crate) struct SetupAdmin<'a> {
    pub(super) database: &'a mut Database,
}

impl SetupAdmin<'_> {
    /// Returns the database's layout, which shows whether it is a distributed one, such as Citus.
    pub(crate) async fn read_layout(&mut self) -> Result<Layout> {
        let (connection, schema) = self.database.ensure_open().await?;
        run_query(schema, layout::read(connection, schema)).await
    }

    /// Applies pending migrations, without a client-side timeout, and returns their versions.
    pub(crate) async fn migrate(&mut self) -> Result<Vec<i64>> {
        // The layout is needed only to explain an error: a migration may fail because of the kind of database.
        let layout = self.read_layout().await?;

        let (connection, schema) = self.database.ensure_open().await?;
        migrate::up(connection, schema)
            .await
            .map_err(|error| AdminError::database(&error, schema).explained_by(&layout))
    }

    /// Adds or removes the doorbell trigger. Returns whether anything changed.
    pub(crate) async fn change_trigger(&mut self, change: TriggerChange) -> Result<bool> {
        let (connection, schema) = self.database.ensure_open().await?;
        let changed = match change {
            TriggerChange::AddDoorbell => migrate::add_doorbell(connection, schema).await,
            TriggerChange::RemoveDoorbell => migrate::remove_doorbell(connection, schema).await,
        };
        changed.map_err(|error| AdminError::database(&error, schema))
    }

    /// Returns which migrations have been applied, and which are pending.
    pub(crate) async fn read_migrations(&mut self) -> Result<MigrationStatus> {
        let (connection, schema) = self.database.ensure_open().await?;
        run_query(schema, migrate::status(connection, schema)).await
    }

    /// Checks that a relay with these requirements could run on the database.
    #[cfg(feature = "cli")]
    pub(crate) async fn check(&mut self, requirements: &Requirements<'_>, connections: Connections) -> Vec<Finding> {
        match check_database(self.database, requirements, connections).await {
            Ok(findings) => findings,
            Err(error) => vec![error.into()],
        }
    }
}
