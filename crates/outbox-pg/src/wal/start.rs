//! The point in the WAL at which capture begins, and the handover from the consumer of another replication slot.
//!
//! In a handover, `wal init` first creates capture's own slot. It then waits until the previous consumer has confirmed
//! the position at which that slot starts, and has been stopped. Capture begins at the consumer's final position, so no
//! event falls between the two.

use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::sleep;

use super::error::{CaptureError, Result};
use super::position::Lsn;
use super::state::Observed;
use crate::admin::check::Finding;
use crate::db::schema::SchemaName;

/// How often a handover polls the previous consumer's slot.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The point in the WAL at which capture begins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// Begins with the next commit, and fails if a table already has rows.
    #[default]
    Now,
    /// Begins with the next commit. Existing rows are skipped.
    SkipExisting,
    /// Begins by copying the existing rows, in one transaction. The replication role must be able to read them.
    Backfill {
        /// The column that orders the rows of each table.
        order_by: String,
        /// If set, only rows whose `order_by` column is at least this value are copied.
        since: Option<String>,
    },
    /// Takes over from the consumer of the named replication slot, such as Debezium, at the position where that
    /// consumer stops. Events that it has published but not confirmed to the server are delivered twice.
    AfterSlot(String),
}

/// A progress report from [`CaptureAdmin::init`](super::CaptureAdmin::init).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum InitProgress {
    /// A setup check found a risk that does not prevent capture.
    Warning(Finding),
    /// The replication slot is being created, which waits for open write transactions to end.
    CreatingSlot,
    /// The backfill has copied this many rows. They are not yet committed.
    Copied(u64),
    /// With [`Start::AfterSlot`], the previous consumer must keep running until it has confirmed this position.
    AwaitingPosition(Lsn),
    /// With [`Start::AfterSlot`], the previous consumer has caught up and must now be stopped.
    AwaitingStop,
}

/// The handover of [`Start::AfterSlot`].
pub(super) struct Handover<'a> {
    pub(super) schema: &'a SchemaName,
    pub(super) own_slot: &'a str,
    pub(super) previous_slot: &'a str,
}

impl Handover<'_> {
    /// Fails unless the previous slot is a valid logical slot of another consumer.
    pub(super) async fn validate(&self, conn: &mut PgConnection) -> Result<()> {
        self.previous_consumer(conn).await?;
        Ok(())
    }

    /// Waits until the previous consumer has confirmed `start`, the beginning of capture's own slot, and has stopped.
    /// Returns the consumer's final position.
    pub(super) async fn wait(
        &self,
        conn: &mut PgConnection,
        start: Lsn,
        progress: &mut impl FnMut(InitProgress),
    ) -> Result<Lsn> {
        let mut reported = None;
        loop {
            let consumer = self.previous_consumer(conn).await?;
            let step = if consumer.confirmed < start {
                InitProgress::AwaitingPosition(start)
            } else if consumer.is_running {
                InitProgress::AwaitingStop
            } else {
                return Ok(consumer.confirmed);
            };

            if reported.as_ref() != Some(&step) {
                reported = Some(step.clone());
                progress(step);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn previous_consumer(&self, conn: &mut PgConnection) -> Result<Consumer> {
        let name = self.previous_slot;
        let observed = Observed::load_for_slot(conn, self.schema, name).await?;

        match observed.slot_position() {
            Some(confirmed) if name != self.own_slot => {
                Ok(Consumer { confirmed, is_running: observed.slot_is_active() })
            }
            _ => Err(CaptureError::refused(format!(
                "{name:?} is not a valid logical slot of another consumer in this database"
            ))),
        }
    }
}

/// What a replication slot shows about its consumer.
struct Consumer {
    confirmed: Lsn,
    is_running: bool,
}
