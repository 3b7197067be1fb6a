//! What the operator commands that change capture have in common.
//!
//! A command first opens a [`Locked`], whose advisory lock excludes other commands. It ends by committing a [`Change`],
//! which rewrites the row of `capture_position` and adds an audit record in one transaction.

use serde_json::json;
use sqlx::{PgConnection, Postgres, Transaction};

use super::checks::{self, Purpose, Report};
use super::config::CaptureConfig;
use super::endpoints::Endpoints;
use super::error::{CALL_TIMEOUT, Result};
use super::replication::ReplicationSession;
use super::state::{Observed, Stored, begin_with_row_locked};
use crate::admin::operator::{Operator, audit};
use crate::db::schema::SchemaName;

/// The connections of a command that has locked out other changes to the slot.
pub(super) struct Locked<'a> {
    pub(super) schema: &'a SchemaName,
    pub(super) config: &'a CaptureConfig,
    /// The row, the slot and the publication as they were when the lock was taken.
    pub(super) observed: Observed,
    /// Holds the lock until it is dropped.
    pub(super) replication: ReplicationSession,
    pub(super) conn: PgConnection,
}

impl<'a> Locked<'a> {
    /// Opens both connections, locks out other changes to the slot and reads the state.
    pub(super) async fn open(
        endpoints: &Endpoints,
        schema: &'a SchemaName,
        config: &'a CaptureConfig,
        slot: WhichSlot,
    ) -> Result<Self> {
        let mut conn = endpoints.connect_database().await?;
        let mut replication = endpoints.connect_replication().await?;
        replication.lock_out_slot_changes(schema).await?;

        let observed = match slot {
            WhichSlot::Configured => Observed::load_for_slot(&mut conn, schema, &config.slot).await?,
            WhichSlot::Stored => Observed::load(&mut conn, schema).await?,
        };
        observed.require_same_server(&replication.wal_sender)?;

        Ok(Self { schema, config, observed, replication, conn })
    }

    /// Checks the server settings, the privileges, the publication and the table mappings.
    pub(super) async fn run_checks(&mut self, purpose: Purpose) -> Result<Report> {
        let application_name = &self.replication.wal_sender.application_name;
        checks::run(&mut self.conn, self.schema, self.config, application_name, purpose).await
    }

    /// Returns a row for the configuration, this server and the `observed` publication, with capture off.
    pub(super) fn new_row(&self) -> Stored {
        Stored {
            slot_name: Some(self.config.slot.clone()),
            prefix: self.config.message_prefix.clone(),
            system_identifier: Some(self.replication.wal_sender.system_identifier.clone()),
            fingerprint: self.observed.fingerprint.clone(),
            ..Stored::default()
        }
    }

    /// Overwrites the row in a transaction of its own.
    pub(super) async fn save_without_audit(&mut self, row: &Stored) -> Result<()> {
        let mut transaction = begin_with_row_locked(&mut self.conn, self.schema, CALL_TIMEOUT).await?;
        row.save(&mut transaction, self.schema).await?;
        Ok(transaction.commit().await?)
    }
}

/// The replication slot that a command works on.
#[derive(Clone, Copy)]
pub(super) enum WhichSlot {
    /// The one that the configuration names.
    Configured,
    /// The one that `capture_position` names.
    Stored,
}

/// A command's change to the `capture_position` row, and the other values of its audit record.
pub(super) struct Change<'a> {
    /// The command's name in `audit`.
    pub(super) action: &'a str,
    pub(super) old: &'a Stored,
    pub(super) new: &'a Stored,
    /// Why events may be missing at the old position, if they may.
    pub(super) gap_reason: Option<&'a str>,
    pub(super) backfilled_rows: u64,
}

impl Change<'_> {
    /// Writes the new row, adds an audit record and commits. `transaction` must have locked the row.
    pub(super) async fn commit_with_audit(
        self,
        mut transaction: Transaction<'_, Postgres>,
        schema: &SchemaName,
        operator: &Operator,
    ) -> Result<()> {
        let Self { action, old, new, gap_reason, backfilled_rows } = self;
        new.save(&mut transaction, schema).await?;

        let details =
            json!({ "slot": new.slot_name, "from": old.position.lsn, "to": new.position.lsn, "gap": gap_reason });
        audit(&mut transaction, schema, action, &details, operator, backfilled_rows).await?;

        Ok(transaction.commit().await?)
    }
}
