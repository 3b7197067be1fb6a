//! Tests that a lane reports changes that invalidate its row IDs, such as a server restart, and that a new lane reads
//! from zero. Also covers very large IDs.

use std::time::{Duration, Instant};

use outbox_core::{
    Change, Condition, ReadRequest, ReadScope, RouteReport, Selection, Store as _, StoreErrorKind, WriteBack,
    WriteBackStatus,
};
use outbox_fixtures::wait::{block_until_rows, until};
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::{Mode, Options};

use crate::database::{Database, run};
use crate::lane::{ROUTE, Reader, confirmed, connect, dedicated_server, extra_reads, forward, ids, insert, migrated};

/// Retries reading until it fails with an error other than `Unavailable`, and returns that error.
async fn next_error(reader: &mut Reader) -> (StoreErrorKind, String) {
    for _ in 0..20 {
        let error = reader.lane.read(forward(10)).await.unwrap_err();
        if error.kind() != StoreErrorKind::Unavailable {
            return (error.kind(), error.to_string());
        }
    }
    panic!("the server has restarted but is still unavailable");
}

async fn reopened(reader: &mut Reader) -> Vec<i64> {
    reader.lane = reader.store.open_lane(&reader.ownership).await.unwrap();
    reader.ids(100).await
}

#[tokio::test]
async fn lane_detects_sequence_reset() {
    let database = Database::migrated("resets");
    let mut conn = database.connect().await;
    let mut reader = Reader::open(database.url()).await;
    let mut read = Vec::new();
    for _ in 0..5 {
        read.push(insert(&mut conn, "a").await);
    }
    assert_eq!(reader.ids(100).await, read);
    // The second round allocates more IDs than the first, so the sequence value alone does not reveal the reset.
    for taken in [2, 9] {
        run(&mut conn, "TRUNCATE outbox.events RESTART IDENTITY").await.unwrap();
        for _ in 0..taken {
            insert(&mut conn, "a").await;
        }
        for _ in 0..2 {
            let (kind, detail) = next_error(&mut reader).await;
            assert!(kind == StoreErrorKind::Restarted && detail.contains("reset"), "{kind:?} {detail}");
        }
        assert_eq!(reopened(&mut reader).await, (1..=taken).collect::<Vec<i64>>());
        reader.assert_no_unread_events().await;
    }
    run(&mut conn, "SELECT setval('outbox.events_id_seq', 3)").await.unwrap();
    assert_eq!(next_error(&mut reader).await.0, StoreErrorKind::Restarted);
    // `TRUNCATE` and `VACUUM FULL` are harmless as long as the sequence is not restarted.
    run(&mut conn, "SELECT setval('outbox.events_id_seq', 100); TRUNCATE outbox.events").await.unwrap();
    assert_eq!(reopened(&mut reader).await, [0; 0]);
    run(&mut conn, "TRUNCATE outbox.events").await.unwrap();
    run(&mut conn, "VACUUM FULL outbox.events").await.unwrap();
    let next = insert(&mut conn, "a").await;
    assert_eq!(reader.ids(100).await, [next]);
}

/// A copy has the same file nodes as its template, and the sequence passes its old value between two reads.
#[tokio::test]
async fn lane_detects_a_database_that_was_recreated_from_a_template() {
    let database = Database::migrated("recreated");
    let template = Database::migrated("recreated_template");
    let mut reader = Reader::open(database.url()).await;
    let mut conn = database.connect().await;
    for _ in 0..2 {
        insert(&mut conn, "a").await;
    }
    assert_eq!(reader.ids(100).await, [1, 2]);

    // Both statements give up if a session takes 5 s to exit.
    let mut admin = template.connect().await;
    for sql in [
        format!("DROP DATABASE \"{}\" WITH (FORCE)", database.name()),
        format!("CREATE DATABASE \"{}\" TEMPLATE \"{}\"", database.name(), template.name()),
    ] {
        until("the database is recreated", async || run(&mut admin, &sql).await.is_ok()).await;
    }
    let mut conn = database.connect().await;
    for _ in 0..5 {
        insert(&mut conn, "a").await;
    }

    assert_eq!(next_error(&mut reader).await.0, StoreErrorKind::Restarted);
    assert_eq!(reopened(&mut reader).await, [1, 2, 3, 4, 5]);
}

/// The sequence goes on, and the next owner gets the same fencing tokens as the first.
#[tokio::test]
async fn truncation_stops_every_read_and_write_back_of_the_former_owner() {
    let database = Database::migrated("truncated");
    let mut conn = database.connect().await;
    let mut stale = Reader::open(database.url()).await;
    stale.assert_no_unread_events().await;

    run(&mut conn, "TRUNCATE outbox.events, outbox.buckets, outbox.relays, outbox.config_in_force").await.unwrap();
    let id = insert(&mut conn, "a").await;
    let mut owner = Reader::open(database.url()).await;
    assert_eq!(owner.ownership.tokens, stale.ownership.tokens);
    let event = owner.read(100).await.events.remove(0);

    let scope = ReadScope::Keys { keys: vec![event.key], after: 0, through: id };
    let errors = [
        stale.lane.read(ReadRequest { scope, ..forward(10) }).await.unwrap_err(),
        stale.lane.sweep(0).await.unwrap_err(),
        stale.lane.read(forward(10)).await.unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [StoreErrorKind::Restarted; 3]);

    let dead = [WriteBack {
        id,
        event_id: event.envelope.event_id,
        bucket: event.bucket,
        attempts: 1,
        crashes: 0,
        kind: "rejected",
        error: "no".to_owned(),
        change: Change::Dead,
    }];
    assert_eq!(stale.store.write_back(&stale.ownership, &dead).await.unwrap(), [WriteBackStatus::Fenced]);
    assert_eq!(owner.store.write_back(&owner.ownership, &dead).await.unwrap(), [WriteBackStatus::Done]);

    // Only an acquisition brings this row back.
    run(&mut conn, "DELETE FROM outbox.config_in_force").await.unwrap();
    assert!(
        !owner.store.renew(&owner.ownership, &Condition::default(), &RouteReport::default()).await.unwrap().is_held()
    );
}

/// `pg_restore` creates the tables, loads their rows and then adds the keys, which a relay's own rows would violate.
#[tokio::test]
async fn relay_neither_creates_rows_nor_reads_until_a_restore_has_added_the_keys() {
    let database = Database::migrated("restoring");
    let mut conn = database.connect().await;
    let reader = Reader::open(database.url()).await;
    let restoring = "SET search_path = outbox; TRUNCATE buckets, relays, config_in_force;
                     ALTER TABLE config_in_force DROP CONSTRAINT config_in_force_pkey;
                     ALTER TABLE buckets DROP CONSTRAINT buckets_pkey;
                     ALTER TABLE events DROP CONSTRAINT events_pkey";
    run(&mut conn, restoring).await.unwrap();

    let selection = &reader.ownership.selection;
    let lease = reader.ownership.lease;
    for (table, key) in [("config_in_force", "one_row"), ("buckets", "route, bucket")] {
        assert!(reader.store.acquire(selection, lease, &RouteReport::default()).await.is_err(), "{table} has no key");
        run(&mut conn, &format!("ALTER TABLE {table} ADD PRIMARY KEY ({key})")).await.unwrap();
    }
    let owned = reader.store.acquire(selection, lease, &RouteReport::default()).await.unwrap().owned().unwrap();

    assert_eq!(reader.store.open_lane(&owned).await.unwrap_err().kind(), StoreErrorKind::Unprepared);
    run(&mut conn, "ALTER TABLE events ADD PRIMARY KEY (id)").await.unwrap();
    assert!(reader.store.open_lane(&owned).await.is_ok());
}

#[tokio::test]
async fn store_operations_support_full_64_bit_row_ids() {
    let database = Database::migrated("large_ids");
    let mut conn = database.connect().await;
    let mut reader = Reader::open(database.url()).await;
    for from in [3_000_000_000, (1 << 53) + 1, 9_223_372_036_854_775_000] {
        run(&mut conn, &format!("ALTER SEQUENCE outbox.events_id_seq RESTART {from}")).await.unwrap();
        reader.lane = reader.store.open_lane(&reader.ownership).await.unwrap();
        let mut written = Vec::new();
        for _ in 0..4 {
            written.push(insert(&mut conn, "a").await);
        }
        assert_eq!(written, (from..from + 4).collect::<Vec<i64>>());
        let events = reader.read(100).await.events;
        assert_eq!(ids(&events), written);
        let change = |index: usize, change| WriteBack {
            id: written[index],
            event_id: events[index].envelope.event_id,
            bucket: events[index].bucket,
            attempts: 1,
            crashes: 0,
            kind: "failed",
            error: "no".to_owned(),
            change,
        };
        let delay = Duration::from_secs(60);
        let changes = [change(0, Change::Retry { delay }), change(1, Change::Dead), change(2, Change::Retry { delay })];
        let statuses = reader.store.write_back(&reader.ownership, &changes).await.unwrap();
        assert_eq!(statuses, [WriteBackStatus::Done; 3]);
        let last = written[3];
        let (mut found, mut after, mut reads) = (Vec::new(), 0, 0);
        let started = Instant::now();
        while after < last {
            let scope = ReadScope::Keys { keys: vec![events[3].key], after, through: last };
            let again = reader.lane.read(ReadRequest { scope, dropped: vec![last], ..forward(10) }).await.unwrap();
            assert!(after < again.covered_through && again.complete == (again.covered_through == last));
            found.extend(ids(&again.events));
            (after, reads) = (again.covered_through, reads + 1);
        }
        assert_eq!(found, [last]);
        let limit = 50 + extra_reads(started.elapsed());
        assert!((2..limit).contains(&reads), "each read scans a bounded range but crosses gaps quickly: {reads} reads");
        reader.assert_no_unread_events().await;
        let mut settled: Vec<_> = [0, 2, 3].iter().map(|index| confirmed(&events[*index])).collect();
        settled.iter_mut().for_each(|event| event.retried = true);
        reader.store.settle(ROUTE, &settled).await.unwrap();
        let left: i64 =
            sqlx::query_scalar("SELECT (SELECT count(*) FROM outbox.events) + (SELECT count(*) FROM outbox.retries)")
                .fetch_one(&mut conn)
                .await
                .unwrap();
        assert_eq!(left, 0);
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn lane_detects_server_restart_and_crash_recovery() {
        let mut server = dedicated_server(Options::default());
        let mut conn = migrated(&server).await;
        let mut reader = Reader::open(&server.url()).await;
        let first = insert(&mut conn, "a").await;
        assert_eq!(reader.ids(100).await, [first]);
        // Until a prepared read has succeeded, a failure makes all reads unprepared, and those always look for a crash.
        reader.assert_no_unread_events().await;

        server.restart(Mode::Fast).unwrap();
        let (kind, detail) = next_error(&mut reader).await;
        assert!(kind == StoreErrorKind::Restarted && detail.contains("restarted or replaced"), "{kind:?} {detail}");
        let mut conn = connect(&server).await;
        assert_eq!(reopened(&mut reader).await, [first]);

        // Killing one backend makes the postmaster terminate the others and recover, keeping its own PID and start time.
        let pid: i32 = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut conn).await.unwrap();
        let mut watch = connect(&server).await;
        let mut other_lane = reader.open_another_lane().await;
        let killed = std::process::Command::new("sh").args(["-c", &format!("kill -9 {pid}")]).status().unwrap();
        assert!(killed.success());
        until("the postmaster terminates the other sessions", async || run(&mut watch, "SELECT 1").await.is_err())
            .await;
        block_until_rows(&server.url(), "SELECT 1", "1");

        // Another lane reconnects first, so this one finds a connection that works and has already been used.
        until("the other lane reads", async || other_lane.read(forward(10)).await.is_ok()).await;
        let (kind, detail) = next_error(&mut reader).await;
        assert!(kind == StoreErrorKind::Restarted && detail.contains("crash"), "{kind:?} {detail}");
        assert_eq!(reopened(&mut reader).await, [first]);
        reader.assert_no_unread_events().await;
    }

    /// A replica does not see the locks of the primary's writers, and its rows lag behind, so reading from it could skip
    /// events. Promotion must also be detected, although it preserves sessions and the server's start time.
    #[tokio::test(flavor = "multi_thread")]
    async fn store_rejects_replica_until_it_is_promoted() {
        let mut primary = dedicated_server(Options::default());
        let mut conn = migrated(&primary).await;
        let standby = primary.start_standby(&format!("127.0.0.1:{}", primary.port())).unwrap();
        let address = FaultProxy::start(format!("127.0.0.1:{}", primary.port())).await.unwrap();
        let mut reader = Reader::open(&address.url_for(&primary.url())).await;
        let first = insert(&mut conn, "a").await;
        let events = reader.read(100).await.events;
        assert_eq!(ids(&events), [first]);

        address.set_upstream(format!("127.0.0.1:{}", standby.port()));
        address.cut();
        let waiting = [(first, events[0].envelope.event_id)];
        for _ in 0..2 {
            let errors = [
                reader.lane.read(forward(10)).await.unwrap_err(),
                reader.lane.sweep(0).await.unwrap_err(),
                reader.store.retry_states(ROUTE, &waiting).await.unwrap_err(),
                reader
                    .store
                    .renew(&reader.ownership, &Condition::default(), &RouteReport::default())
                    .await
                    .unwrap_err(),
                reader
                    .store
                    .acquire(&Selection::everything("other"), Duration::from_secs(5), &RouteReport::default())
                    .await
                    .unwrap_err(),
            ];
            for error in errors {
                assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
            }
        }
        assert!(reader.lane.read(forward(10)).await.unwrap_err().to_string().contains("replica"));

        let second = insert(&mut conn, "a").await;
        block_until_rows(&standby.url(), "SELECT count(*) FROM outbox.events", "2");
        primary.stop(Mode::Fast).unwrap();
        standby.promote().unwrap();
        assert_eq!(next_error(&mut reader).await.0, StoreErrorKind::Restarted);
        assert_eq!(reopened(&mut reader).await, [first, second]);
        assert!(
            reader
                .store
                .renew(&reader.ownership, &Condition::default(), &RouteReport::default())
                .await
                .unwrap()
                .is_held()
        );
    }
}
