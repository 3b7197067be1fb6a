//! Tracks which scheduled events a relay's batches may not have seen yet. No I/O.
//!
//! A batch starts at a due time, to skip dead rows. An event that commits afterwards can be due before that time, and
//! its successors would overtake it. Each batch therefore looks at the unseen events by row ID, and starts from the
//! beginning if one of them is *late* in this way.

use std::collections::BTreeMap;

use crate::db::schema::filled;

/// The row IDs above which unseen events can be. The default covers all events.
#[derive(Debug, Clone, Default)]
pub(super) struct Unseen {
    /// The highest row ID that the last batch but one has seen. A snapshot does not list the newest transactions, so it
    /// takes one more batch until a transaction with a lower row ID is in `running`.
    floor: i64,
    /// The highest row ID that any batch has seen.
    next_floor: i64,
    /// The transactions that were running during the last batch, each with the floor from when it was first listed.
    /// That floor applies once the transaction has ended, so a long one costs a single scan.
    running: BTreeMap<i64, i64>,
}

/// What a batch has seen.
#[derive(Debug)]
pub(super) struct Seen {
    /// The highest row ID above the floor.
    pub(super) last_id: Option<i64>,
    /// The IDs of the transactions in progress.
    pub(super) running: Vec<i64>,
}

impl Unseen {
    /// Covers no event, so that a batch keeps its start.
    pub(super) fn nothing() -> Self {
        Self { floor: i64::MAX, next_floor: i64::MAX, running: BTreeMap::new() }
    }

    /// Returns what remains unseen after a batch that was filled with `self`.
    pub(super) fn after(&self, seen: &Seen) -> Self {
        let floor_of = |xid: &i64| self.running.get(xid).copied().unwrap_or(self.floor);
        Self {
            floor: self.next_floor,
            next_floor: self.next_floor.max(seen.last_id.unwrap_or(0)),
            running: seen.running.iter().map(|xid| (*xid, floor_of(xid))).collect(),
        }
    }

    /// Fills in `{floor}`, and the lists `{xids}` and `{xid_floors}`.
    pub(super) fn fill(&self, template: &str) -> String {
        let floor = self.floor.to_string();
        let xids = list(self.running.keys());
        let xid_floors = list(self.running.values());
        filled(template, &[("{floor}", &floor), ("{xids}", &xids), ("{xid_floors}", &xid_floors)])
    }
}

fn list<'a>(numbers: impl Iterator<Item = &'a i64>) -> String {
    numbers.map(i64::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_lags_by_a_batch_and_running_transactions_keep_their_first_floor() {
        let batches = [
            (Some(10), vec![], "0 [] []"),
            (Some(20), vec![], "10 [] []"),
            (Some(30), vec![7], "20 [7] [10]"),
            (None, vec![7, 8], "30 [7,8] [10,20]"),
            (Some(25), vec![8], "30 [8] [20]"),
            (None, vec![], "30 [] []"),
        ];
        let mut unseen = Unseen::default();
        for (last_id, running, expected) in batches {
            unseen = unseen.after(&Seen { last_id, running });
            assert_eq!(unseen.fill("{floor} [{xids}] [{xid_floors}]"), expected);
        }
    }
}
