//! Tracks which scheduled events a relay's batches may not have seen yet. No I/O.
//!
//! A batch starts at a due time, to skip dead rows. An event that commits afterwards can be due before that time, and
//! its successors would overtake it. Each batch therefore looks at the unseen events by row ID, and starts no later
//! than the first of them. An `UPDATE` of a due time gives its event a new row ID. A batch cannot notice an insert that
//! stalls for a whole batch between taking its row ID and its transaction ID.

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
#[derive(Debug, sqlx::FromRow)]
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
    use std::collections::BTreeSet;

    use super::*;

    /// A model of PostgreSQL's transactions and snapshots, and of the search in `promote.sql`.
    #[derive(Default)]
    struct Server {
        started: i64,
        last_id: i64,
        last_xid: i64,
        /// A snapshot lists only the open transactions below this one.
        highest_ended_xid: i64,
        /// The row IDs of each open transaction.
        open: BTreeMap<i64, Vec<i64>>,
        /// The committed rows.
        rows: BTreeSet<i64>,
    }

    impl Server {
        fn begin(&mut self) -> i64 {
            self.last_xid += 1;
            self.open.insert(self.last_xid, Vec::new());
            self.last_xid
        }

        fn insert(&mut self, xid: i64) {
            self.last_id += 1;
            self.open.get_mut(&xid).unwrap().push(self.last_id);
        }

        fn commit(&mut self, xid: i64) -> Vec<i64> {
            let ids = self.open.remove(&xid).unwrap();
            self.rows.extend(&ids);
            self.highest_ended_xid = self.highest_ended_xid.max(xid);
            ids
        }

        /// Runs a batch. Returns the row ID above which it has searched, and what it has seen.
        fn batch(&mut self, unseen: &Unseen) -> (i64, Seen) {
            let ended = unseen.running.iter().filter(|(xid, _)| !self.open.contains_key(xid));
            let lowest = ended.map(|(_, floor)| *floor).fold(unseen.floor, i64::min);
            let floor = if unseen.server.is_some_and(|started| started != self.started) { 0 } else { lowest };

            let seen = Seen {
                server: self.started,
                last_id: self.rows.last().copied().filter(|id| *id > floor),
                running: self.open.range(..self.highest_ended_xid).map(|(xid, _)| *xid).collect(),
            };

            let own_xid = self.begin();
            self.commit(own_xid);
            (floor, seen)
        }
    }

    #[test]
    fn every_batch_searches_all_rows_that_committed_since_the_last_one() {
        let (mut batches, mut full_searches) = (0, 0);
        for seed in 0..300 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut server = Server::default();
            let mut unseen = Unseen::default();
            let mut new_rows = BTreeSet::new();

            for _ in 0..300 {
                match (random.u8(..100), random.choice(server.open.keys().copied())) {
                    (0..20, _) => {
                        let xid = server.begin();
                        server.insert(xid);
                    }
                    (20..30, Some(xid)) => server.insert(xid),
                    (30..55, Some(xid)) => new_rows.extend(server.commit(xid)),
                    // Another relay promotes some rows, or a service cancels them.
                    (55..60, _) => server.rows.retain(|_| random.bool()),
                    // The response is lost.
                    (60..65, _) => drop(server.batch(&unseen)),
                    // A failover to a standby that is behind.
                    (65, _) => {
                        let last_id = random.i64(0..=server.last_id);
                        new_rows = (1..=last_id).collect();
                        let rows = new_rows.clone();
                        server = Server { started: server.started + 1, last_id, rows, ..Server::default() };
                    }
                    _ => {
                        let (floor, seen) = server.batch(&unseen);
                        let missed = new_rows.intersection(&server.rows).find(|id| **id <= floor);
                        assert_eq!(missed, None, "seed {seed}: {unseen:?}");

                        new_rows.clear();
                        unseen = unseen.after(&seen);
                        batches += 1;
                        full_searches += u32::from(floor == 0);
                    }
                }
            }
        }
        assert!(full_searches < batches / 4, "{full_searches} of {batches} batches searched all rows");
    }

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
