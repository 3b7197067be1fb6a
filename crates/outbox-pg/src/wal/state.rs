//! Reads and writes the stored state of capture, and compares that state with the replication slot and the publication.
//!
//! The table `capture_position` has one row, [`Stored`], which says whether capture is on and how far it has copied.
//! [`Observed`] adds what the server currently says about the slot and the publication. Relays and operator commands
//! load it, and call its `require_…` methods before they act.
//!
//! - A gap is first detected in the current state, and then stored in the row, where it stays until an operator
//!   accepts it.
//! - The fingerprint is text that describes the publication and its tables. It is stored at setup, so a different
//!   current value shows that the publication has changed.
//! - A caller that has a WAL sender can detect two more gaps: that the server is another cluster, and that the slot is
//!   ahead while the caller holds it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, Postgres, Transaction};

use super::config::CaptureConfig;
use super::error::{CALL_TIMEOUT, CaptureError, Result, with_timeout};
use super::gap::Gap;
use super::position::{Lsn, Position};
use super::replication::WalSender;
use crate::db::schema::SchemaName;
use crate::db::{session, statement};

/// The value that disables a timeout of [`begin_with_row_locked`] or [`begin_sql`].
pub(super) const NO_TIMEOUT: Duration = Duration::ZERO;

/// The `wal_sender` of a caller without a replication connection.
pub(super) const NO_WAL_SENDER: Option<&WalSender> = None;

/// The `complete_until` of a caller that does not know when a gap began.
pub(super) const UNKNOWN_TIME: Option<&str> = None;

/// The state of the `capture_position` row, the replication slot and the publication, read by one statement.
#[derive(Debug, Deserialize)]
pub(super) struct Observed {
    /// The `capture_position` row, or default values if the table was truncated.
    #[serde(default)]
    pub(super) stored: Stored,
    /// The replication slot, or `None` if this database has no logical slot of that name.
    pub(super) slot: Option<Slot>,
    /// Text that changes if the publication or its list of tables does. `None` if the publication is missing.
    pub(super) fingerprint: Option<String>,
    /// The end of the flushed WAL.
    #[serde(rename = "flushed")]
    pub(super) flush_lsn: Lsn,
    /// The end of the WAL, including records that are not yet flushed.
    #[serde(rename = "inserted")]
    pub(super) insert_lsn: Lsn,
    /// The server's clock, as a `timestamptz` literal.
    #[serde(rename = "time")]
    pub(super) server_time: String,
    /// When the slot was last released or the server started. Available only on PostgreSQL 17 and later.
    inactive_since: Option<String>,
    /// The entries of `synchronized_standby_slots` that no standby is reading, joined with commas for a message.
    absent_standbys: Option<String>,
    /// When the server started, which distinguishes it from its replicas and restored copies.
    server_started: i64,
    database: String,
}

impl Observed {
    /// Loads the current state, for the slot that `capture_position` names.
    pub(super) async fn load(conn: &mut PgConnection, schema: &SchemaName) -> Result<Self> {
        Self::query(conn, schema, None).await
    }

    /// Like [`load`](Self::load), but for the slot and the publication called `name`.
    pub(super) async fn load_for_slot(conn: &mut PgConnection, schema: &SchemaName, name: &str) -> Result<Self> {
        Self::query(conn, schema, Some(name)).await
    }

    async fn query(conn: &mut PgConnection, schema: &SchemaName, name: Option<&str>) -> Result<Self> {
        with_timeout(CALL_TIMEOUT, async {
            let mut transaction = session::begin_query(conn).await?;
            let json: Option<String> =
                statement::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/observe.sql"))))
                    .bind(name)
                    .fetch_optional(&mut *transaction)
                    .await?;
            transaction.commit().await?;

            let Some(json) = json else {
                return Err(CaptureError::unavailable("the server is a replica; capture needs the primary"));
            };
            serde_json::from_str(&json)
                .map_err(|error| CaptureError::refused(format!("invalid capture state: {error}")))
        })
        .await
    }

    /// Fails if the replication connection leads to another database or server than this state came from. Different
    /// servers are only a temporary error, because that can happen briefly during a failover.
    pub(super) fn require_same_server(&self, wal_sender: &WalSender) -> Result<()> {
        if self.database != wal_sender.database {
            return Err(CaptureError::refused("wal.url and database.url name different databases"));
        }
        if self.server_started != wal_sender.server_started {
            return Err(CaptureError::unavailable("wal.url and database.url lead to different servers"));
        }
        Ok(())
    }

    /// Returns the process ID of the WAL sender that holds the slot.
    pub(super) fn slot_holder(&self) -> Option<i32> {
        self.slot?.active_pid
    }

    /// Whether the slot exists, even if it is invalidated.
    pub(super) fn slot_exists(&self) -> bool {
        self.slot.is_some()
    }

    /// Whether a process is reading the slot.
    pub(super) fn slot_is_active(&self) -> bool {
        self.slot_holder().is_some()
    }

    /// Returns the slot, unless it is missing or invalidated.
    pub(super) fn valid_slot(&self) -> Option<Slot> {
        self.slot.filter(|slot| !slot.invalidated)
    }

    /// Returns the slot's confirmed position, or `None` if the slot is missing, invalidated or still being created.
    pub(super) fn slot_position(&self) -> Option<Lsn> {
        self.valid_slot()?.confirmed
    }

    /// Whether capture cannot stream from the slot, because it is missing, invalidated or still being created.
    pub(super) fn slot_is_lost(&self) -> bool {
        self.slot_position().is_none()
    }

    /// Whether the stored position refers to this server's WAL. After a restore, it may not.
    pub(super) fn stored_position_is_valid(&self, wal_sender: &WalSender) -> bool {
        !self.was_stored_by_other_cluster(wal_sender) && !self.stored_position_is_beyond_wal()
    }

    fn was_stored_by_other_cluster(&self, wal_sender: &WalSender) -> bool {
        self.stored.system_identifier.as_ref() != Some(&wal_sender.system_identifier)
    }

    fn stored_position_is_beyond_wal(&self) -> bool {
        self.stored.position.lsn > self.flush_lsn
    }

    /// Whether the current state shows a gap, whether or not one is stored.
    pub(super) fn has_detected_gap(&self) -> bool {
        self.detect_gap(NO_WAL_SENDER).is_some()
    }

    /// Returns the most severe reason why events may be missing, if any. Capture must check this itself, because the
    /// server raises no error when a stream starts at the wrong position.
    fn detect_gap(&self, wal_sender: Option<&WalSender>) -> Option<Gap> {
        if wal_sender.is_some_and(|wal_sender| self.was_stored_by_other_cluster(wal_sender)) {
            return Some(Gap::OtherServer);
        }
        if self.stored_position_is_beyond_wal() {
            return Some(Gap::BeyondWal);
        }

        let Some(slot) = self.slot else { return Some(Gap::SlotMissing) };
        if slot.invalidated {
            return Some(Gap::SlotInvalidated);
        }

        // A slot that is ahead of the stored position can no longer send the events in between. But slots are not
        // transactional: if another relay holds the slot, it may have advanced both since this query's snapshot, which
        // still shows the old position. So compare them only if the slot is free or held by the caller.
        let is_free_or_ours = match slot.active_pid {
            None => true,
            Some(holder) => wal_sender.is_some_and(|ours| ours.pid == holder),
        };
        if is_free_or_ours && slot.confirmed.is_some_and(|confirmed| confirmed > self.stored.position.lsn) {
            return Some(Gap::SlotAhead);
        }

        if self.fingerprint.is_none() || self.publication_was_recreated() {
            return Some(Gap::PublicationDropped);
        }
        if self.publication_has_changed() {
            return Some(Gap::PublicationChanged);
        }
        None
    }

    /// Returns the text that explains a stored or detected gap, or `None` if there is neither.
    /// `complete_until` is a server time before which all committed events are known to be copied.
    pub(super) fn describe_gap(&self, wal_sender: Option<&WalSender>, complete_until: Option<&str>) -> Option<String> {
        match self.stored.state {
            CaptureState::Off => None,
            CaptureState::On => {
                let gap = self.detect_gap(wal_sender)?;
                Some(gap.reason(self.stored.position.lsn, &self.phrase_for_gap_start(complete_until)))
            }
            CaptureState::Gap => Some(self.current_gap_reason(wal_sender)),
        }
    }

    /// Returns the reason for a stored gap as it should read now: a cause that is detected now comes first, if it is
    /// more severe than those that the stored reason names.
    pub(super) fn current_gap_reason(&self, wal_sender: Option<&WalSender>) -> String {
        let stored_reason = self.stored.gap_reason.as_deref().unwrap_or("no reason recorded");

        match self.detect_gap(wal_sender) {
            Some(gap) => gap.prepend_to_reason_if_more_severe(stored_reason),
            None => stored_reason.to_owned(),
        }
    }

    /// Says when a new gap began, as the end of the sentence "uncopied events begin …".
    fn phrase_for_gap_start(&self, complete_until: Option<&str>) -> String {
        if let Some(time) = complete_until {
            return format!("after {time}");
        }

        let latest_stop_time = self.inactive_since.as_ref().unwrap_or(&self.server_time);
        format!("where capture last stopped, no later than {latest_stop_time}")
    }

    /// Fails if a gap is stored, or if capture is on and one is detected.
    pub(super) fn require_no_gap(&self, wal_sender: Option<&WalSender>) -> Result<()> {
        match self.describe_gap(wal_sender, UNKNOWN_TIME) {
            Some(reason) => Err(CaptureError::gap(&reason)),
            None => Ok(()),
        }
    }

    /// Returns an explanation if the server is holding back the stream for a standby that is not connected. The server
    /// itself reports this only in its log.
    pub(super) fn standby_stall(&self) -> Option<String> {
        let slots = self.absent_standbys.as_ref()?;
        Some(format!(
            "capture is waiting for {slots} in synchronized_standby_slots, which no standby is reading; start the \
             standby, or remove it from the setting and reload"
        ))
    }

    /// Whether the publication or its tables differ from when the row was stored.
    pub(super) fn publication_has_changed(&self) -> bool {
        self.fingerprint != self.stored.fingerprint
    }

    /// Whether the publication was dropped and created again.
    pub(super) fn publication_was_recreated(&self) -> bool {
        publication_oid(self.stored.fingerprint.as_deref()) != publication_oid(self.fingerprint.as_deref())
    }
}

/// A fingerprint starts with the publication's OID.
fn publication_oid(fingerprint: Option<&str>) -> Option<&str> {
    fingerprint?.split(' ').next()
}

/// A row of `pg_replication_slots`.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Slot {
    active_pid: Option<i32>,
    /// The position that the slot's consumer has confirmed, or `None` while the slot is being created.
    confirmed: Option<Lsn>,
    invalidated: bool,
    /// The oldest WAL position that the slot retains.
    pub(super) restart: Option<Lsn>,
    /// How much more WAL can be written before the slot risks invalidation.
    pub(super) safe_bytes: Option<i64>,
}

/// The row of `capture_position`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(super) struct Stored {
    /// Every event up to this position has been copied.
    #[serde(flatten)]
    pub(super) position: Position,
    pub(super) state: CaptureState,
    /// The name of the replication slot and of the publication.
    #[serde(rename = "slot")]
    pub(super) slot_name: Option<String>,
    /// The prefix of the logical messages that are captured.
    pub(super) prefix: Option<String>,
    /// Identifies the cluster to whose WAL `position` refers.
    pub(super) system_identifier: Option<String>,
    /// The publication's fingerprint when capture was set up or last resumed.
    pub(super) fingerprint: Option<String>,
    pub(super) gap_reason: Option<String>,
}

impl Stored {
    /// Returns this row with capture on at `position`.
    pub(super) fn turned_on_at(self, position: Position) -> Self {
        Self { state: CaptureState::On, position, ..self }
    }

    /// Overwrites the row, in a transaction from [`begin_with_row_locked`].
    pub(super) async fn save(&self, transaction: &mut PgConnection, schema: &SchemaName) -> Result<()> {
        statement::query(AssertSqlSafe(schema.sql(include_str!("sql/row_save.sql"))))
            .bind(self.position.lsn.to_string())
            .bind(self.position.items_done)
            .bind(self.state.as_str())
            .bind(&self.slot_name)
            .bind(&self.prefix)
            .bind(&self.system_identifier)
            .bind(&self.fingerprint)
            .bind(&self.gap_reason)
            .execute(transaction)
            .await?;
        Ok(())
    }

    pub(super) fn require_on(&self) -> Result<()> {
        match self.state {
            CaptureState::On => Ok(()),
            CaptureState::Off => Err(not_initialized()),
            CaptureState::Gap => Err(CaptureError::gap(self.gap_reason.as_deref().unwrap_or("no reason recorded"))),
        }
    }

    /// Fails if the row names another slot than the configuration does.
    pub(super) fn require_slot_name(&self, configured: &str) -> Result<()> {
        match &self.slot_name {
            Some(slot) if slot != configured => Err(CaptureError::refused(format!(
                "capture.slot is {configured:?}, but this outbox uses {slot:?}; to change it, run \
                 `outbox-relay wal drop`"
            ))),
            _ => Ok(()),
        }
    }

    /// Fails unless capture is on, without a stored gap, and was set up with the configured slot and message prefix.
    pub(super) fn require_on_and_matching(&self, config: &CaptureConfig) -> Result<()> {
        self.require_on()?;
        self.require_slot_name(&config.slot)?;
        if self.prefix == config.message_prefix {
            return Ok(());
        }

        let stored = match &self.prefix {
            Some(prefix) => format!("{prefix:?}"),
            None => "none".to_owned(),
        };
        Err(CaptureError::refused(format!(
            "capture.message_prefix differs from the stored one ({stored}); to change it, run \
             `outbox-relay wal accept --reason prefix`"
        )))
    }
}

/// The stored state of capture.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum CaptureState {
    /// Capture was never initialized, or has been removed.
    #[default]
    Off,
    /// Capture is initialized, and a relay may stream from the slot.
    On,
    /// Halted, because events may be missing.
    Gap,
}

impl CaptureState {
    /// Returns `off`, `on` or `gap`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::On => "on",
            Self::Gap => "gap",
        }
    }
}

/// Returns the error for an operation that needs capture to be set up.
pub(super) fn not_initialized() -> CaptureError {
    CaptureError::refused("capture is not initialized; run `outbox-relay wal init`")
}

/// Returns the SQL that begins a write transaction with these timeouts. The SQL also selects the snapshot.
pub(super) fn begin_sql(statement_timeout: Duration, idle_timeout: Duration) -> String {
    include_str!("sql/begin.sql")
        .replace("{statement_ms}", &statement_timeout.as_millis().to_string())
        .replace("{idle_ms}", &idle_timeout.as_millis().to_string())
}

/// Begins a transaction and locks the `capture_position` row, which is recreated if it is missing.
pub(super) async fn begin_with_row_locked<'c>(
    conn: &'c mut PgConnection,
    schema: &SchemaName,
    timeout: Duration,
) -> Result<Transaction<'c, Postgres>> {
    let mut transaction = conn.begin_with(AssertSqlSafe(begin_sql(timeout, timeout))).await?;

    let lock = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/row_lock.sql"))));
    let is_missing = lock.execute(&mut *transaction).await?.rows_affected() == 0;
    if is_missing {
        let restore = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/row_restore.sql"))));
        restore.execute(&mut *transaction).await?;
    }

    Ok(transaction)
}
