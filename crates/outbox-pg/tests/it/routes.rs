//! Tests of several routes in one database: filtered reads, gaps in row IDs, and the active route configuration.

use std::sync::Arc;
use std::time::{Duration, Instant};

use outbox_core::{Acquisition, Filter, Lane, Ownership, ReadRequest, RouteReport, Routes, Store, StoreErrorKind};
use outbox_fixtures::tier::workload;
use outbox_pg::{PgConfig, PgStore};
use outbox_testkit::services::postgres::Options;
use sqlx::{Connection as _, PgConnection};
use tokio::task::JoinSet;

use crate::database::{Database, number, run};
use crate::lane::{
    WAITING, begin, dedicated_server, extra_reads, forward, ids, migrated, skip_to_next_sample, wait_until,
};

const LEASE: Duration = Duration::from_secs(600);

fn filter(aggregate_types: &[&str]) -> Filter {
    Filter::default().aggregate_types(aggregate_types.iter().copied()).unwrap()
}

fn routes() -> Routes {
    Routes::new([("carts", filter(&["cart"])), ("rest", filter(&[]))]).unwrap()
}

fn store(url: &str) -> Arc<PgStore> {
    Arc::new(PgStore::new(&PgConfig::new(url), "test").unwrap())
}

async fn lane(store: &PgStore, routes: &Routes, name: &str) -> Box<dyn Lane> {
    let owned =
        store.acquire(&routes.selection(name).unwrap(), LEASE, &RouteReport::default()).await.unwrap().owned().unwrap();
    store.open_lane(&owned).await.unwrap()
}

async fn insert(conn: &mut PgConnection, aggregate_type: &str, events: u32) {
    let sql = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
         SELECT '{aggregate_type}', i, 'changed', '{{}}' FROM generate_series(1, {events}) AS i"
    );
    run(conn, &sql).await.unwrap();
}

/// Reads until the lane has caught up. Returns the row IDs and the number of reads.
async fn read_all(lane: &mut dyn Lane) -> (Vec<i64>, usize) {
    let (mut found, mut reads) = (Vec::new(), 0);
    loop {
        let batch = lane.read(forward(1000)).await.unwrap();
        reads += 1;
        found.extend(ids(&batch.events));
        if batch.complete {
            return (found, reads);
        }
        assert!(reads < 1000, "the lane never caught up");
    }
}

/// After an `ALTER TABLE` that rewrites the table, snapshots taken before its commit see the table as empty.
#[tokio::test]
async fn table_rewrite_does_not_hide_events() {
    let database = Database::migrated("written_anew");
    let (mut conn, store) = (database.connect().await, store(database.url()));
    let mut carts = lane(&store, &routes(), "carts").await;
    assert_eq!(read_all(&mut *carts).await.0, [0; 0]);
    insert(&mut conn, "cart", 3).await;
    run(&mut conn, "BEGIN; ALTER TABLE outbox.events ADD COLUMN more uuid DEFAULT gen_random_uuid()").await.unwrap();
    let (read, ()) = tokio::join!(carts.read(forward(1000)), async {
        // `pg_stat_activity` does not change within a transaction, so poll on another connection.
        wait_until(&mut database.connect().await, WAITING).await;
        run(&mut conn, "COMMIT").await.unwrap();
    });
    assert_eq!(ids(&read.unwrap().events), [1, 2, 3]);
    assert_eq!(read_all(&mut *carts).await.0, [0; 0]);
}

/// Restored rows keep their IDs, and a sequence can be reset. A filtered route must still read rows at any distance
/// above the sequence value.
#[tokio::test]
async fn ids_far_above_sequence_value_are_read() {
    let database = Database::migrated("above_sequence");
    let mut conn = database.connect().await;
    let store = store(database.url());
    let owned = store
        .acquire(&routes().selection("carts").unwrap(), LEASE, &RouteReport::default())
        .await
        .unwrap()
        .owned()
        .unwrap();
    let mut read = Vec::new();
    for above in [150_000, 10_000_000, i64::MAX - 100] {
        let restart = format!("ALTER SEQUENCE outbox.events_id_seq RESTART {above}");
        run(&mut conn, &restart).await.unwrap();
        insert(&mut conn, "order", 5).await;
        insert(&mut conn, "cart", 5).await;
        read.extend(above + 5..above + 10);
        run(&mut conn, "ALTER SEQUENCE outbox.events_id_seq RESTART").await.unwrap();
        let mut carts = store.open_lane(&owned).await.unwrap();
        assert_eq!(read_all(&mut *carts).await.0, read);
        // The lane finds both IDs from the sequence and IDs assigned manually above it.
        insert(&mut conn, "cart", 1).await;
        assert_eq!(read_all(&mut *carts).await.0, [1]);
        let by_hand = format!(
            "INSERT INTO outbox.events (id, aggregate_type, aggregate_id, event_type, payload) OVERRIDING SYSTEM VALUE \
             VALUES ({}, 'cart', 'a', 'changed', '{{}}')",
            above + 20
        );
        run(&mut conn, &by_hand).await.unwrap();
        assert_eq!(read_all(&mut *carts).await.0, [above + 20]);
        assert_eq!(read_all(&mut *carts).await.0, [0; 0]);
        run(&mut conn, "DELETE FROM outbox.events WHERE id = 1").await.unwrap();
        read.push(above + 20);
    }
}

/// Rollbacks and deletions can leave arbitrarily large gaps in the row IDs.
#[tokio::test]
async fn large_id_gap_is_crossed_in_few_reads() {
    let database = Database::migrated("gap");
    let mut conn = database.connect().await;
    insert(&mut conn, "cart", 1).await;
    run(&mut conn, "SELECT setval('outbox.events_id_seq', 10000000000)").await.unwrap();
    insert(&mut conn, "order", 3).await;
    insert(&mut conn, "cart", 1).await;
    let mut lane = lane(&store(database.url()), &routes(), "carts").await;
    let started = Instant::now();
    let (found, reads) = read_all(&mut *lane).await;
    assert_eq!(found, [1, 10_000_000_004]);
    assert!(reads < 40 + extra_reads(started.elapsed()), "{reads} reads");
}

/// Relays with two different route configurations race to acquire buckets. Only one configuration may have owners at a
/// time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_route_configurations_are_never_active_together() {
    let database = Database::migrated("in_force");
    let lists = [routes(), Routes::new([("carts", filter(&["cart", "bag"])), ("rest", filter(&[]))]).unwrap()];
    let stores: Vec<_> = (0..4).map(|_| store(database.url())).collect();
    let mut conn = database.connect().await;
    let mut rounds_of = [0, 0];
    for round in 0..workload(4, 12, 12) {
        let mut claims = JoinSet::new();
        for (index, store) in stores.iter().enumerate() {
            let (store, routes) = (Arc::clone(store), lists[(index + round) % 2].clone());
            for name in ["carts", "rest"] {
                let (store, selection) = (Arc::clone(&store), routes.selection(name).unwrap());
                claims.spawn(async move {
                    (Arc::clone(&store), store.acquire(&selection, LEASE, &RouteReport::default()).await.unwrap())
                });
            }
        }
        // Keep every relay that joined, even without buckets, because it may acquire some later.
        let joined = |(store, won)| match won {
            Acquisition::Owned(ownership) => Some((store, ownership)),
            Acquisition::Lost | Acquisition::Standby { .. } => None,
        };
        let owned: Vec<(Arc<PgStore>, Ownership)> = claims.join_all().await.into_iter().filter_map(joined).collect();
        let of_first = owned.iter().filter(|(_, owned)| *owned.selection.routes() == lists[0]).count();
        assert!(of_first == 0 || of_first == owned.len(), "round {round}: {of_first} of {}", owned.len());
        let buckets: usize = owned.iter().map(|(_, owned)| owned.tokens.len()).sum();
        assert!([64, 128].contains(&buckets), "round {round}: {buckets} of two routes");
        rounds_of[usize::from(of_first == 0)] += 1;
        // `condition IS NULL` selects the relays that have just joined. Standby relays already have a stored condition.
        let members = "SELECT DISTINCT config_fingerprint FROM outbox.relays WHERE condition IS NULL";
        let fingerprints = number(&mut conn, &format!("SELECT count(*) FROM ({members}) AS of_members")).await;
        assert_eq!(fingerprints, 1, "round {round}");
        let active = &format!("SELECT count(*) FROM outbox.config_in_force WHERE fingerprint = ({members})");
        assert_eq!(number(&mut conn, active).await, 1, "round {round}");
        for (store, owned) in owned {
            store.release(&owned).await.unwrap();
        }
    }
    println!("rounds won by each list: {rounds_of:?}");
}

#[tokio::test]
async fn relay_stays_on_standby_if_it_cannot_parse_the_active_route_configuration() {
    let database = Database::migrated("unreadable");
    let (first, second) = (store(database.url()), store(database.url()));
    let routes = routes();
    first.acquire(&routes.selection("carts").unwrap(), LEASE, &RouteReport::default()).await.unwrap().owned().unwrap();
    let mut conn = database.connect().await;
    // Simulate a format written by a newer version.
    run(&mut conn, "UPDATE outbox.config_in_force SET routes = '{\"of\": \"the future\"}'").await.unwrap();
    let other = Routes::everything("all");
    let waits = second.acquire(&other.selection("all").unwrap(), LEASE, &RouteReport::default()).await.unwrap();
    let difference = "this version cannot read the active route configuration".to_owned();
    assert_eq!(waits, Acquisition::Standby { difference, is_paused: false });
}

#[tokio::test]
async fn too_low_max_connections_is_rejected_with_required_minimum() {
    let database = Database::migrated("too_few");
    let store = PgStore::new(&PgConfig::new(database.url()).with_max_connections(5), "test").unwrap();
    let routes = routes();
    let error = store.acquire(&routes.selection("rest").unwrap(), LEASE, &RouteReport::default()).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unprepared);
    let expected = "max_connections: must be at least 6 for 2 routes (three for each), got 5";
    assert_eq!(error.to_string(), expected);
}

mod slow {
    use super::*;

    /// While an old snapshot blocks vacuum, the events that another route published remain as dead rows. A lane that has
    /// passed them must not scan them again.
    #[tokio::test]
    async fn cursor_advances_past_dead_rows_of_other_routes() {
        let server = dedicated_server(Options::default());
        let mut conn = migrated(&server).await;
        let mut old = begin(&server).await;
        run(&mut old, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM outbox.retries")
            .await
            .unwrap();
        let store = store(&server.url());
        let mut lane = lane(&store, &routes(), "carts").await;
        // One read scans 100,000 IDs.
        let dead_rows: u32 = workload(120_000, 120_000, 300_000);
        insert(&mut conn, "order", dead_rows).await;
        run(&mut conn, "DELETE FROM outbox.events").await.unwrap();
        for _ in 0..3 {
            read_all(&mut *lane).await;
        }
        let mut fastest = Duration::MAX;
        for _ in 0..10 {
            let began = Instant::now();
            let batch = lane.read(forward(1000)).await.unwrap();
            fastest = fastest.min(began.elapsed());
            assert!(batch.complete && batch.events.is_empty());
            assert_eq!(batch.covered_through, i64::from(dead_rows), "the cursor advances past dead rows");
        }
        println!("a poll behind {dead_rows} dead rows takes {fastest:?}");
        insert(&mut conn, "cart", 1).await;
        assert_eq!(read_all(&mut *lane).await.0, [i64::from(dead_rows) + 1]);
        old.close().await.unwrap();
    }

    /// Another route's backlog grows while a long transaction writes to this route. After the commit, its events must be
    /// read once and in order, although the look-back exceeds the ID range of a single read.
    #[tokio::test]
    async fn late_commit_is_found_despite_a_large_backlog_of_another_route() {
        let server = dedicated_server(Options::default());
        let mut conn = migrated(&server).await;
        let store = store(&server.url());
        let mut lane = lane(&store, &routes(), "carts").await;
        let mut slow = begin(&server).await;
        run(&mut slow, "SET LOCAL outbox.keep_row_ids = on").await.unwrap();
        insert(&mut slow, "cart", 3).await;
        let mut expected = vec![1, 2, 3];
        let mut passed = 0;
        for round in 0..workload(2, 2, 4) {
            insert(&mut conn, "order", 100_000).await;
            insert(&mut conn, "cart", 1).await;
            let id = 3 + (round + 1) * 100_001;
            assert_eq!(read_all(&mut *lane).await.0, [id]);
            passed = id;
        }
        // The lane then tracks the writer as long-running, so that it no longer holds back the low watermark.
        for _ in 0..2 {
            skip_to_next_sample().await;
            assert_eq!(read_all(&mut *lane).await.0, [0; 0]);
        }
        assert!(format!("{lane:?}").contains("long_writers: 1"), "{lane:?}");
        insert(&mut slow, "cart", 1).await;
        expected.push(passed + 1);
        assert_eq!(read_all(&mut *lane).await.0, [0; 0]);
        run(&mut slow, "COMMIT").await.unwrap();
        let (mut found, mut late) = (Vec::new(), 0);
        loop {
            let batch = lane.read(ReadRequest { max_events: 2, ..forward(2) }).await.unwrap();
            late += batch.late;
            found.extend(ids(&batch.events));
            if batch.complete {
                break;
            }
        }
        assert_eq!(found, expected);
        // Only the first page is sure to count as late. A full page moves the cursor back to its last row, so the remaining
        // events are above the cursor.
        assert!(late >= 1, "{late}");
        for _ in 0..3 {
            assert_eq!(read_all(&mut *lane).await.0, [0; 0], "an event was read twice");
        }
        assert!(lane.sweep(0).await.unwrap().unknown.is_empty());
    }
}
