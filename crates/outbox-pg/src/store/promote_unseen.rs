//! Tracks which scheduled events a relay's batches may not have seen yet. No I/O.
//!
//! A batch starts at a due time, to skip dead rows. An event that commits afterwards can be due before that time, and
//! its successors would overtake it. Each batch therefore looks at the unseen events by row ID, and starts no later
//! than the first of them. It cannot notice an `UPDATE` of a due time.

use std::collections::BTreeMap;

use crate::db::schema::filled;

/// The row IDs above which unseen events can be. The default covers all events.
#[derive(Debug, Clone, Default)]
pub(super) struct Unseen {
    /// The start time of the server that the other fields apply to. A failover or a restore can bring promoted events
    /// back and repeat row IDs, so on another server all events are unseen.
    server: Option<i64>,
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
    pub(super) server: i64,
    /// The highest row ID above the floor.
    pub(super) last_id: Option<i64>,
    /// The IDs of the transactions in progress.
    pub(super) running: Vec<i64>,
}

impl Unseen {
    /// Covers no event, so that a batch keeps its start.
    pub(super) fn nothing() -> Self {
        Self { floor: i64::MAX, ..Self::default() }
    }

    /// Returns what remains unseen after a batch that was filled with `self`.
    pub(super) fn after(&self, seen: &Seen) -> Self {
        let before = if self.server == Some(seen.server) { self } else { &Self::default() };

        let floor_of = |xid: &i64| before.running.get(xid).copied().unwrap_or(before.floor);
        Self {
            server: Some(seen.server),
            floor: before.next_floor,
            next_floor: before.next_floor.max(seen.last_id.unwrap_or(0)),
            running: seen.running.iter().map(|xid| (*xid, floor_of(xid))).collect(),
        }
    }

    /// Fills in `{server}`, `{floor}`, and the lists `{xids}` and `{xid_floors}`.
    pub(super) fn fill(&self, template: &str) -> String {
        let server = self.server.map_or("NULL".to_owned(), |started| started.to_string());
        let floor = self.floor.to_string();
        let xids = list(self.running.keys());
        let xid_floors = list(self.running.values());
        filled(
            template,
            &[("{server}", &server), ("{floor}", &floor), ("{xids}", &xids), ("{xid_floors}", &xid_floors)],
        )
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
            unseen = unseen.after(&Seen { server: 1, last_id, running });
            assert_eq!(unseen.fill("{floor} [{xids}] [{xid_floors}]"), expected);
        }

        let after_failover = unseen.after(&Seen { server: 2, last_id: Some(5), running: vec![8] });
        assert_eq!(after_failover.fill("{server} {floor} [{xids}] [{xid_floors}]"), "2 0 [8] [0]");
    }
}
