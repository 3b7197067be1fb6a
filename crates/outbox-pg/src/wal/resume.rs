//! The operator commands that resume capture after it has halted.
//!
//! `wal accept` resumes after a gap, and `wal skip` after a transaction that the server cannot send. Both rewrite the
//! single row of `capture_position` (`Stored`).

use super::checks::Purpose;
use super::error::{CALL_TIMEOUT, CaptureError, Result};
use super::gap::Gap;
use super::locked::{Change, Locked};
use super::position::{Lsn, Position};
use super::probe;
use super::replication::SlotSnapshot;
use super::state::{CaptureState, Observed, Stored, UNKNOWN_TIME, begin_with_row_locked, not_initialized};
use crate::admin::operator::Operator;

/// Whether capture may resume although events are lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DataLoss {
    Refuse,
    Accept,
}

/// Turns capture back on after a halt, with a new slot if the old one is unusable.
pub(super) async fn accept(locked: &mut Locked<'_>, operator: &Operator, data_loss: DataLoss) -> Result<()> {
    check_setup(locked, data_loss).await?;

    let gap_reason = locked.observed.describe_gap(Some(&locked.replication.wal_sender), UNKNOWN_TIME);
    if data_loss == DataLoss::Refuse
        && let Some(reason) = &gap_reason
    {
        require_no_data_loss(locked, reason)?;
    }

    if locked.observed.slot_is_lost() || is_slot_undecodable(locked) {
        replace_slot(locked).await?;
    }

    turn_back_on(locked, gap_reason.as_deref(), operator).await
}

/// Fails unless capture has been set up with the configured slot, and the setup checks pass.
async fn check_setup(locked: &mut Locked<'_>, data_loss: DataLoss) -> Result<()> {
    let stored = &locked.observed.stored;
    if stored.state == CaptureState::Off {
        return Err(not_initialized());
    }
    stored.require_slot_name(&locked.config.slot)?;

    let purpose = match data_loss {
        DataLoss::Refuse => Purpose::Resume,
        DataLoss::Accept => Purpose::ForcedResume,
    };
    locked.run_checks(purpose).await?.require_no_errors()?;
    Ok(())
}

/// Fails if the gap has lost events. Only the text of its reason can tell, because nothing else is stored about a gap.
fn require_no_data_loss(locked: &Locked<'_>, gap_reason: &str) -> Result<()> {
    if !Gap::reason_means_loss(gap_reason) {
        return Ok(());
    }

    let further_loss = if is_slot_undecodable(locked) {
        ". This server needs a new slot, so all uncopied events would be lost"
    } else {
        ""
    };
    let remedy = "recover the events with a backfill, or pass --force";
    Err(CaptureError::refused(format!("{gap_reason}{further_loss}; {remedy}")))
}

/// Before PostgreSQL 18, a slot cannot decode changes made while the publication did not exist. It is therefore useless
/// once the publication has been dropped and created again.
fn is_slot_undecodable(locked: &Locked<'_>) -> bool {
    locked.replication.wal_sender.major_version < 18 && locked.observed.publication_was_recreated()
}

async fn replace_slot(locked: &mut Locked<'_>) -> Result<()> {
    // An invalidated or undecodable slot still exists.
    if locked.observed.slot_exists() {
        locked.replication.drop_slot(&locked.config.slot).await?;
    }

    locked.replication.create_slot(&locked.config.slot, SlotSnapshot::Discard).await?;
    Ok(())
}

/// Turns capture on at the earliest position from which the slot can send events that are not yet copied.
async fn turn_back_on(locked: &mut Locked<'_>, gap_reason: Option<&str>, operator: &Operator) -> Result<()> {
    // This row accepts the publication as it was before the setup checks. If it has changed since, capture halts again.
    let row = locked.new_row();
    let is_stored_position_valid = locked.observed.stored_position_is_valid(&locked.replication.wal_sender);

    // A relay may still be advancing the stored position, so lock its row and read the positions again.
    let mut transaction = begin_with_row_locked(&mut locked.conn, locked.schema, CALL_TIMEOUT).await?;
    let latest = Observed::load(&mut transaction, locked.schema).await?;
    let slot_lsn = latest.slot_position().ok_or_else(|| CaptureError::unavailable("the slot was lost again"))?;

    let position = if is_stored_position_valid {
        // The slot cannot stream from before its own position, and events before the stored one are already copied.
        Position::at(slot_lsn).max(latest.stored.position)
    } else {
        // The stored position refers to another WAL, as after a restore.
        Position::at(slot_lsn)
    };

    let new = row.turned_on_at(position);
    let change = Change { action: "wal accept", old: &latest.stored, new: &new, gap_reason, backfilled_rows: 0 };
    change.commit_with_audit(transaction, locked.schema, operator).await
}

/// Skips the transaction at which capture is halted, provided that the server cannot send it. Returns the position of
/// its commit.
pub(super) async fn skip(locked: &mut Locked<'_>, operator: &Operator) -> Result<Lsn> {
    let Locked { schema, config, observed, replication, conn } = locked;
    let old = &observed.stored;
    observed.require_no_gap(Some(&replication.wal_sender))?;
    old.require_on_and_matching(config)?;

    // A relay that halts inside a transaction has stored the LSN of that transaction's commit. Stream the transaction
    // again, to confirm that the server fails to send it. The future is boxed because it is large.
    let commit = old.position.lsn;
    let probe = probe::find_send_error(replication, &config.slot, commit, observed.flush_lsn);
    let Some(send_error) = Box::pin(probe).await? else {
        return Err(CaptureError::refused(
            "capture is not halted at a transaction that the server cannot send; nothing was skipped",
        ));
    };

    let mut transaction = begin_with_row_locked(conn, schema, CALL_TIMEOUT).await?;
    let is_row_unchanged = Observed::load(&mut transaction, schema).await?.stored == *old;
    if !is_row_unchanged {
        return Err(CaptureError::unavailable("the capture position changed; nothing was skipped"));
    }

    // Store a position just after the commit. The server omits every transaction that commits before the position at
    // which a stream starts.
    let new = Stored { position: Position::at(Lsn(commit.0 + 1)), ..old.clone() };
    let reason = send_error.to_string();
    let change = Change { action: "wal skip", old, new: &new, gap_reason: Some(&reason), backfilled_rows: 0 };
    change.commit_with_audit(transaction, schema, operator).await?;
    Ok(commit)
}
