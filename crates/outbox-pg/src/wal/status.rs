//! The status of capture, as the database shows it.

use serde::Serialize;
use sqlx::{AssertSqlSafe, PgConnection};

use super::error::{CALL_TIMEOUT, CaptureError, with_timeout};
use super::position::Lsn;
use super::state::{CaptureState, NO_WAL_SENDER, Observed, UNKNOWN_TIME};
use crate::db::schema::SchemaName;
use crate::db::{session, statement};

/// The status of an outbox in which capture has left no trace.
const UNUSED: CaptureStatus = CaptureStatus {
    state: CaptureState::Off,
    slot: None,
    message_prefix: None,
    position: None,
    lag_bytes: None,
    slot_active: false,
    retained_bytes: None,
    safe_bytes: None,
    gap_reason: None,
    problem: None,
    cleanup_problem: None,
};

/// Reads the status. Needs the `SELECT` privilege on `capture_position`, and no replication connection.
///
/// # Errors
/// Fails on a replica, or if the query fails. Discard the connection after an `Unavailable` error.
pub async fn status(conn: &mut PgConnection, schema: &SchemaName) -> Result<CaptureStatus, CaptureError> {
    // Every relay samples the status, even if capture was never set up. That case gets a much cheaper query.
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/is_unused.sql"))));
    let (is_unused,) = with_timeout(CALL_TIMEOUT, async { Ok(session::fetch_one(conn, query).await?) }).await?;
    if is_unused {
        return Ok(UNUSED);
    }

    let observed = Observed::load(conn, schema).await?;
    Ok(CaptureStatus::of(observed))
}

/// The status of capture according to the database, independent of any running relay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CaptureStatus {
    /// The stored state.
    pub state: CaptureState,
    /// The replication slot's name. It can be set while capture is off, after an interrupted `wal init` or `wal drop`.
    pub slot: Option<String>,
    /// The prefix of captured messages.
    pub message_prefix: Option<String>,
    /// All transactions that committed below this position are copied.
    pub position: Option<Lsn>,
    /// Bytes of WAL written after the capture position, which capture has yet to process.
    pub lag_bytes: Option<u64>,
    /// Whether a process is reading the slot.
    pub slot_active: bool,
    /// Bytes of WAL that the slot retains. `None` if it is missing or invalidated.
    pub retained_bytes: Option<u64>,
    /// Bytes of WAL that can be written before the slot risks invalidation. `None` without `max_slot_wal_keep_size`.
    pub safe_bytes: Option<u64>,
    /// Why events may be missing. Can be set before a relay has recorded the gap.
    pub gap_reason: Option<String>,
    /// Why capture is not copying events although it is set up, including a gap.
    pub problem: Option<String>,
    /// Why source clean-up is failing. Only [`CaptureAdmin::status`](super::CaptureAdmin::status) sets it, because it
    /// depends on the table mappings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cleanup_problem: Option<String>,
}

impl CaptureStatus {
    pub(super) fn of(observed: Observed) -> Self {
        let bytes_after = |lsn: Lsn| observed.flush_lsn.0.saturating_sub(lsn.0);

        // A stored position of zero means that there is none.
        let stored_lsn = observed.stored.position.lsn;
        let position = if stored_lsn == Lsn::default() { None } else { Some(stored_lsn) };

        let retained_from = observed.valid_slot().and_then(|slot| slot.restart);
        let safe_bytes = observed.slot.and_then(|slot| slot.safe_bytes);
        let gap_reason = observed.describe_gap(NO_WAL_SENDER, UNKNOWN_TIME);

        Self {
            state: observed.stored.state,
            position,
            lag_bytes: position.map(bytes_after),
            slot_active: observed.slot_is_active(),
            retained_bytes: retained_from.map(bytes_after),
            safe_bytes: safe_bytes.map(|bytes| bytes.try_into().unwrap_or(0)),
            problem: problem(&observed, gap_reason.as_deref()),
            gap_reason,
            cleanup_problem: None,
            slot: observed.stored.slot_name,
            message_prefix: observed.stored.prefix,
        }
    }
}

/// Returns why capture is not copying events although it is set up.
fn problem(observed: &Observed, gap_reason: Option<&str>) -> Option<String> {
    if observed.stored.state == CaptureState::Off {
        return None;
    }

    if let Some(reason) = gap_reason {
        Some(CaptureError::gap(reason).to_string())
    } else if let Some(stall) = observed.standby_stall() {
        Some(stall)
    } else if !observed.slot_is_active() {
        Some("no relay is reading the slot; if one is running, its /readyz and its log give the reason".to_owned())
    } else {
        None
    }
}
