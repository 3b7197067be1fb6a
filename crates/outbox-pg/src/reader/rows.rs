//! Decodes the rows that a route's reader fetches besides events: snapshots, the IDs of skipped or swept events, and
//! lock holders.

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::postgres::PgRow;
use sqlx::{FromRow, Row as _};

use crate::db::error::replica;
use crate::db::session::CallError;
use crate::reader::watermark::{LockHolder, Snapshot};

/// Returns the lock holders in the row of `sample.sql`.
pub(super) fn lock_holders(row: &PgRow) -> Result<Vec<LockHolder>, sqlx::Error> {
    let holders: Vec<String> = row.try_get("holders")?;
    let xids: Vec<String> = row.try_get("xids")?;
    Ok(with_xids(holders, &xids))
}

/// Pairs each lock holder with its top-level transaction ID. A holder is a virtual transaction ID, such as `3/7`. Each
/// entry of `xids` is a holder and one of its transaction IDs, such as `3/7 1042`.
///
/// A transaction with savepoints has several IDs, of which the top-level one is assigned first and is therefore the
/// oldest.
fn with_xids(holders: Vec<String>, xids: &[String]) -> Vec<LockHolder> {
    holders.into_iter().map(|vxid| LockHolder { xid: oldest_xid(&vxid, xids), vxid }).collect()
}

fn oldest_xid(vxid: &str, xids: &[String]) -> Option<u32> {
    xids.iter()
        .filter_map(|entry| entry.split_once(' '))
        .filter(|(holder, _)| *holder == vxid)
        .filter_map(|(_, xid)| xid.parse().ok())
        .reduce(older)
}

/// Returns the older of two transaction IDs. They wrap around, so `a` is older if it is less than 2^31 behind `b`.
fn older(a: u32, b: u32) -> u32 {
    if a.wrapping_sub(b) > u32::MAX / 2 { a } else { b }
}

/// Returns the snapshot in the row of `read_begin.sql`. Fails if the row comes from a replica.
pub(super) fn transaction_snapshot(row: &PgRow) -> Result<Snapshot, CallError> {
    let is_replica: bool = row.try_get(1)?;
    if is_replica {
        return Err(replica().into());
    }

    parse_snapshot(row.try_get(0)?)
}

/// Returns the snapshot in a row of `read_quick.sql`, if the read asked for it.
pub(super) fn quick_snapshot(row: &PgRow) -> Result<Option<Snapshot>, CallError> {
    let text: Option<&str> = row.try_get("snapshot")?;
    text.map(parse_snapshot).transpose()
}

fn parse_snapshot(text: &str) -> Result<Snapshot, CallError> {
    Snapshot::parse(text)
        .ok_or_else(|| StoreError::new(StoreErrorKind::Failed, format!("unreadable snapshot `{text}`")).into())
}

/// A row of `read_passed_over.sql`: an ordering key whose events a read has skipped.
pub(super) struct PassedOver {
    pub(super) key: u64,
    pub(super) highest_id: i64,
}

impl FromRow<'_, PgRow> for PassedOver {
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        Ok(Self { key: row.try_get::<i64, _>(0)?.cast_unsigned(), highest_id: row.try_get(1)? })
    }
}

/// A row of `sweep.sql` or `sweep_matching.sql`, the periodic scan for events that other reads have missed.
pub(super) struct SweepRow {
    pub(super) id: i64,
    pub(super) key: u64,
    /// The event belongs to the reader's route and buckets.
    pub(super) is_ours: bool,
}

impl SweepRow {
    /// `is_filtered` means that the row comes from `sweep_matching.sql`, whose third column is `is_ours`. A reader
    /// without a filter owns every row.
    pub(super) fn decode(row: &PgRow, is_filtered: bool) -> Result<Self, sqlx::Error> {
        Ok(Self {
            id: row.try_get(0)?,
            key: row.try_get::<i64, _>(1)?.cast_unsigned(),
            is_ours: if is_filtered { row.try_get(2)? } else { true },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_holder_with_several_transaction_ids_is_tracked_by_the_oldest() {
        let xids = ["3/7 4294967295".to_owned(), "3/7 2".to_owned(), "9/1 5".to_owned()];
        let holders = with_xids(vec!["3/7".into(), "4/4".into()], &xids);
        assert_eq!(holders[0], LockHolder { vxid: "3/7".into(), xid: Some(u32::MAX) });
        assert_eq!(holders[1], LockHolder { vxid: "4/4".into(), xid: None });
    }
}
