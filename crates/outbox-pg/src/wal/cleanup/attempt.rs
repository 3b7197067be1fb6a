//! One attempt to delete the copied rows of a source table whose retention has passed.
//!
//! If the server refuses the deletion, its message is saved in the database, so that other relays and `wal status` can
//! report it. A problem that inspecting the table reveals is not saved, because they inspect the table themselves.

use std::time::Duration;

use sqlx::PgConnection;

use super::target::{Deleted, Target, begin, recover_from_refusal};
use crate::db::schema::SchemaName;
use crate::wal::TableMapping;
use crate::wal::error::Result;
use crate::wal::replication::WalSender;

pub(super) struct Attempt<'a> {
    schema: &'a SchemaName,
    table: &'a TableMapping,
    idle_timeout: Duration,
    /// Set by `delete` once inspecting the table has found no problem. `save_failure` does nothing without it.
    target: Option<Target<'a>>,
}

impl<'a> Attempt<'a> {
    pub(super) const fn new(schema: &'a SchemaName, table: &'a TableMapping, idle_timeout: Duration) -> Self {
        Self { schema, table, idle_timeout, target: None }
    }

    /// Runs one clean-up transaction. Fails only if the connection does.
    pub(super) async fn run(mut self, conn: &mut PgConnection, wal_sender: &WalSender) -> Result<Outcome> {
        let reason = match self.delete(conn, wal_sender).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => recover_from_refusal(conn, error).await?.message,
        };

        // Saving the reason is optional, so the server may refuse that too.
        if let Err(error) = self.save_failure(conn, &reason).await {
            recover_from_refusal(conn, error).await?;
        }
        Ok(Outcome::Refused(reason))
    }

    async fn delete(&mut self, conn: &mut PgConnection, wal_sender: &WalSender) -> sqlx::Result<Outcome> {
        let mut transaction = begin(conn, self.idle_timeout).await?;

        let outcome = match Target::inspect(&mut transaction, self.schema, self.table).await? {
            None => Outcome::Refused("the table does not exist".to_owned()),
            Some(Target { table_problem: Some(reason), .. } | Target { role_problem: Some(reason), .. }) => {
                Outcome::Refused(reason)
            }
            Some(target) => {
                let target = self.target.insert(target);
                Outcome::Deleted(target.delete_due(&mut transaction, wal_sender).await?)
            }
        };

        transaction.commit().await?;
        Ok(outcome)
    }

    async fn save_failure(&self, conn: &mut PgConnection, reason: &str) -> sqlx::Result<()> {
        let Some(target) = &self.target else { return Ok(()) };

        let mut transaction = begin(conn, self.idle_timeout).await?;
        target.save_failure(&mut transaction, reason).await?;
        transaction.commit().await
    }
}

pub(super) enum Outcome {
    Deleted(Deleted),
    /// Nothing was deleted, for this reason.
    Refused(String),
}
