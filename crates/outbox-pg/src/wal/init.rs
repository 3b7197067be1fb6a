//! The steps of `wal init`, which creates the replication slot and turns on capture.
//!
//! Creating a slot is not transactional, so the single row of `capture_position` is written twice. Before the slot is
//! created, the row gets its name, with capture still off. A later `init` can thereby recognize the slot of one that
//! was interrupted. The second write turns capture on.

use super::backfill::Backfill;
use super::checks::Purpose;
use super::cleanup::{self, Caller, Role};
use super::error::{CALL_TIMEOUT, CaptureError, CaptureErrorKind, Result, with_timeout};
use super::existing_rows;
use super::locked::{Change, Locked};
use super::position::{Lsn, Position};
use super::replication::SlotSnapshot;
use super::start::{Handover, InitProgress, Start};
use super::state::{NO_TIMEOUT, Stored, begin_with_row_locked};
use crate::admin::check::{Finding, Severity};
use crate::admin::operator::Operator;

/// The SQLSTATE with which the server refuses a slot name that is taken.
const DUPLICATE_OBJECT: &str = "42710";

/// Turns on capture, which must be off. Returns the number of existing rows that a backfill has copied.
pub(super) async fn run(
    locked: &mut Locked<'_>,
    start: &Start,
    operator: &Operator,
    progress: &mut impl FnMut(InitProgress),
) -> Result<u64> {
    let schema = locked.schema;
    let config = locked.config;

    require_own_slot(locked)?;
    check_setup(locked, progress).await?;

    match start {
        Start::Now => {
            let slot_start = create_slot_on_empty_tables(locked, progress).await?;
            turn_on_at(locked, slot_start, operator).await?;
            Ok(0)
        }
        Start::SkipExisting => {
            let slot_start = reuse_or_create_slot(locked, progress).await?;
            turn_on_at(locked, slot_start, operator).await?;
            Ok(0)
        }
        Start::AfterSlot(previous_slot) => {
            let handover = Handover { schema, own_slot: &config.slot, previous_slot };
            handover.validate(&mut locked.conn).await?;

            let slot_start = reuse_or_create_slot(locked, progress).await?;
            let previous_end = handover.wait(&mut locked.conn, slot_start, progress).await?;
            turn_on_at(locked, previous_end, operator).await?;
            Ok(0)
        }
        Start::Backfill { order_by, since } => {
            let backfill = Backfill { schema, config, order_by, since: since.as_deref() };
            backfill_and_turn_on(locked, &backfill, operator, progress).await
        }
    }
}

/// Fails if this outbox has another slot than the configured one, or if that one belongs to another consumer.
fn require_own_slot(locked: &Locked<'_>) -> Result<()> {
    let Locked { config, observed, .. } = locked;
    observed.stored.require_slot_name(&config.slot)?;

    // `init` stores the name before it creates the slot, so a slot without a stored name is another consumer's.
    if observed.slot_exists() && observed.stored.slot_name.is_none() {
        let problem = "exists and was not created for this outbox; choose another capture.slot";
        return Err(CaptureError::refused(format!("replication slot {:?} {problem}", config.slot)));
    }
    Ok(())
}

/// Fails if a setup check fails. Passes warnings to `progress`, including those about the clean-up that deletes copied
/// rows from their tables.
async fn check_setup(locked: &mut Locked<'_>, progress: &mut impl FnMut(InitProgress)) -> Result<()> {
    let warnings = locked.run_checks(Purpose::Setup).await?.require_no_errors()?;
    for warning in warnings {
        progress(InitProgress::Warning(warning));
    }

    let caller = Caller { role: Role::Relay, is_capture_running: false };
    for problem in cleanup::find_problems(&mut locked.conn, locked.schema, locked.config, caller).await? {
        progress(InitProgress::Warning(Finding { severity: Severity::Warning, text: problem.to_string() }));
    }
    Ok(())
}

/// Like [`reuse_or_create_slot`], but fails if a table has rows, which the slot's stream would lack.
async fn create_slot_on_empty_tables(locked: &mut Locked<'_>, progress: &mut impl FnMut(InitProgress)) -> Result<Lsn> {
    require_empty_tables(locked).await?;
    let slot_start = reuse_or_create_slot(locked, progress).await?;

    // The slot starts after the transactions that were open meanwhile, so look for their rows too.
    if let Err(error) = require_empty_tables(locked).await {
        // The operator may not come back, and an unused slot retains WAL.
        if error.kind() == CaptureErrorKind::Refused {
            locked.replication.drop_slot(&locked.config.slot).await?;
            locked.save_without_audit(&Stored::default()).await?;
        }
        return Err(error);
    }
    Ok(slot_start)
}

async fn require_empty_tables(locked: &mut Locked<'_>) -> Result<()> {
    with_timeout(CALL_TIMEOUT, existing_rows::require_none(&mut locked.conn, locked.schema, locked.config)).await
}

/// Reuses the slot of an interrupted `init`, or else creates one. Returns the WAL position at which the slot starts.
///
/// Reuse matters when capture takes over from another consumer. That consumer may already be stopped, and a new slot
/// would miss the events written since.
async fn reuse_or_create_slot(locked: &mut Locked<'_>, progress: &mut impl FnMut(InitProgress)) -> Result<Lsn> {
    // If the publication or its tables have changed since the slot was created, its stream may lack events.
    if !locked.observed.publication_has_changed()
        && let Some(slot_start) = locked.observed.slot_position()
    {
        return Ok(slot_start);
    }

    create_slot(locked, SlotSnapshot::Discard, progress).await
}

/// Stores the slot's name and creates the slot, in place of any that an interrupted `init` has left. Returns the WAL
/// position at which it starts.
async fn create_slot(
    locked: &mut Locked<'_>,
    snapshot: SlotSnapshot,
    progress: &mut impl FnMut(InitProgress),
) -> Result<Lsn> {
    if locked.observed.slot_exists() {
        locked.replication.drop_slot(&locked.config.slot).await?;
    }

    let row = locked.new_row();
    locked.save_without_audit(&row).await?;

    progress(InitProgress::CreatingSlot);
    let created = locked.replication.create_slot(&locked.config.slot, snapshot).await;

    // If the name is taken, the slot is another consumer's. Erase the name that was just stored, or a later command
    // would treat that slot as this outbox's and could drop it.
    if created.as_ref().is_err_and(|error| error.sqlstate() == Some(DUPLICATE_OBJECT)) {
        locked.save_without_audit(&Stored::default()).await?;
    }
    created
}

/// Turns capture on, so that it begins at the WAL position `start`.
async fn turn_on_at(locked: &mut Locked<'_>, start: Lsn, operator: &Operator) -> Result<()> {
    let new = locked.new_row().turned_on_at(Position::at(start));

    let transaction = begin_with_row_locked(&mut locked.conn, locked.schema, CALL_TIMEOUT).await?;
    init_change(&locked.observed.stored, &new).commit_with_audit(transaction, locked.schema, operator).await
}

/// Copies the rows that the tables already hold and turns capture on, in one transaction. Returns their number.
async fn backfill_and_turn_on(
    locked: &mut Locked<'_>,
    backfill: &Backfill<'_>,
    operator: &Operator,
    progress: &mut impl FnMut(InitProgress),
) -> Result<u64> {
    backfill.validate(&mut locked.replication).await?;

    // The tables are read in the snapshot of a new slot, so each row is either backfilled or streamed.
    let slot_start = create_slot(locked, SlotSnapshot::KeepForBackfill, progress).await?;
    let new = locked.new_row().turned_on_at(Position::at(slot_start));

    // A backfill can take any amount of time.
    let mut transaction = begin_with_row_locked(&mut locked.conn, locked.schema, NO_TIMEOUT).await?;
    let backfilled_rows =
        backfill.copy(&mut locked.replication, &mut transaction, |rows| progress(InitProgress::Copied(rows))).await?;

    let change = Change { backfilled_rows, ..init_change(&locked.observed.stored, &new) };
    change.commit_with_audit(transaction, locked.schema, operator).await?;
    Ok(backfilled_rows)
}

fn init_change<'a>(old: &'a Stored, new: &'a Stored) -> Change<'a> {
    Change { action: "wal init", old, new, gap_reason: old.gap_reason.as_deref(), backfilled_rows: 0 }
}
