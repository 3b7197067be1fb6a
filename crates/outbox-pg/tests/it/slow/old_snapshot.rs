//! Tests that nothing slows down while an old snapshot, such as that of a long `pg_dump`, prevents vacuuming.

use std::time::{Duration, Instant};

use outbox_core::{Position, Span};
use outbox_fixtures::tier::{is_full, workload};
use outbox_fixtures::wait::until;
use outbox_pg::inbox::Inbox;
use outbox_pg::unstable::{Advance, ConsumerMigrations, LocalQueue, SubscriptionKey};
use outbox_pg::{PgConfig, PgStore, SchemaName};
use outbox_testkit::services::postgres::{Options, Postgres};
use sqlx::PgConnection;
use tokio::time::interval;
use uuid::Uuid;

use crate::database::{number, run};
use crate::lane::{Reader, connect, dedicated_server, migrated};

/// A fragment of SQL that occurs only in the forward read statement.
const FORWARD: &str = "e.fits::int AS page";

/// The number of events in a typical read.
const READ: usize = 100;

async fn insert(conn: &mut PgConnection, events: usize) {
    let sql = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
         SELECT 'order', i % 5000, 'changed', '{{}}' FROM generate_series(1, {events}) AS i"
    );
    run(conn, &sql).await.unwrap();
}

/// Opens a transaction that takes a snapshot and then stays idle.
async fn old_snapshot(server: &Postgres) -> PgConnection {
    let mut conn = connect(server).await;
    run(&mut conn, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM outbox.events").await.unwrap();
    conn
}

/// Returns the number of buffer pages accessed by the last logged statement that contains the given text.
fn pages(server: &Postgres, statement: &str) -> u64 {
    let log = std::fs::read_to_string(server.log()).unwrap();
    let (_, plan) = log.rsplit_once(statement).expect("the statement was logged");
    let buffers = plan
        .lines()
        .find_map(|line| line.trim().strip_prefix("Buffers: shared "))
        .unwrap_or_else(|| panic!("the plan reports no buffer usage: {plan}"));
    let counts = buffers.split(' ').filter_map(|part| part.strip_prefix("hit=").or(part.strip_prefix("read=")));
    counts.map(|count| count.parse::<u64>().unwrap()).sum()
}

/// Starts a server that logs the page accesses of every statement.
fn explaining_server() -> Postgres {
    let options = Options::default()
        .with_setting("session_preload_libraries", "auto_explain")
        .with_setting("auto_explain.log_min_duration", "0")
        .with_setting("auto_explain.log_analyze", "on")
        .with_setting("auto_explain.log_buffers", "on");
    dedicated_server(options)
}

#[tokio::test]
async fn read_does_not_scan_dead_rows_retained_by_old_snapshot() {
    let server = explaining_server();
    let mut conn = migrated(&server).await;
    let mut reader = Reader::open(&server.url()).await;
    let mut touched = async |reader: &mut Reader| {
        insert(&mut conn, READ).await;
        let events = reader.read(READ).await.events;
        assert_eq!(events.len(), READ);
        reader.settle(&events).await;
        pages(&server, FORWARD)
    };
    touched(&mut reader).await;
    let before = touched(&mut reader).await;

    let _old = old_snapshot(&server).await;
    let mut conn = connect(&server).await;
    let rounds: u64 = workload(4, 4, 10);
    for _ in 0..rounds {
        insert(&mut conn, 5_000).await;
        let events = reader.read(5_000).await.events;
        assert_eq!(events.len(), 5_000);
        reader.settle(&events).await;
    }
    // Each read rescans the ID range of the previous one. Do two small reads first, so that the measured read does not
    // rescan the last 5,000 events.
    touched(&mut reader).await;
    touched(&mut reader).await;
    let during = touched(&mut reader).await;
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 0);
    let all = pages(&server, "SELECT count(*) FROM outbox.events");
    println!("pages of a read: {before} before, {during} with {rounds} times 5,000 dead rows on {all} pages");
    assert!(all > 50 * rounds, "the table should still hold dead rows: {all} pages");
    // The margin allows for one more index level, and for the events to span one more page in both table and index.
    assert!(during <= before + 6, "{before} before, {during} now");
}

async fn schedule(conn: &mut PgConnection, count: u32, age: &str) {
    let sql = format!(
        "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at) \
         SELECT 'order', '1', 'due', '1', clock_timestamp() - interval '{age}' FROM generate_series(1, {count})"
    );
    run(conn, &sql).await.unwrap();
}

#[tokio::test]
async fn promotion_skips_dead_rows_and_still_releases_late_events_first() {
    // The logged text of a prepared statement includes those that were prepared with it, so this is part of the plan.
    const CHECK: &str = "Index Cond: ((due_at >=";
    let server = explaining_server();
    let mut conn = migrated(&server).await;
    let store = PgStore::new(&PgConfig::new(server.url()), "test").unwrap();
    let promote = async || crate::scheduled::promote(&store).await;

    let _old = old_snapshot(&server).await;
    schedule(&mut conn, 30_000, "1 hour").await;
    run(&mut conn, "DELETE FROM outbox.scheduled").await.unwrap();
    assert_eq!(promote().await, 0);
    let full_scan = pages(&server, CHECK);
    assert!(full_scan > 300, "{full_scan} pages");

    // A stall can make the next full scan due, but not every time.
    let skips_dead_rows = async |conn: &mut PgConnection| {
        until("a call skips the dead rows", async || {
            schedule(conn, 1, "0 s").await;
            assert_eq!(promote().await, 1);
            pages(&server, CHECK) < 20 && pages(&server, "AS bytes_before") < full_scan / 2
        })
        .await;
    };
    let promotes_both_in_order = async |conn: &mut PgConnection| {
        assert_eq!(promote().await, 2);
        let old_one_is_last = "SELECT (created_at < now() - interval '12 hours')::int::bigint
                                 FROM outbox.events ORDER BY id DESC LIMIT 1";
        assert_eq!(number(conn, old_one_is_last).await, 0);
    };

    skips_dead_rows(&mut conn).await;
    schedule(&mut conn, 1, "1 day").await;
    schedule(&mut conn, 1, "0 s").await;
    promotes_both_in_order(&mut conn).await;

    // An event of a long transaction has a lower row ID than those that were promoted in the meantime.
    let mut long = connect(&server).await;
    run(&mut long, "BEGIN").await.unwrap();
    schedule(&mut long, 1, "1 day").await;
    for _ in 0..3 {
        skips_dead_rows(&mut conn).await;
    }
    schedule(&mut long, 1, "0 s").await;
    run(&mut long, "COMMIT").await.unwrap();
    promotes_both_in_order(&mut conn).await;

    // A timer is moved to the past long after the batches have seen its row ID.
    schedule(&mut conn, 1, "-1 day").await;
    for _ in 0..3 {
        skips_dead_rows(&mut conn).await;
    }
    run(&mut conn, "UPDATE outbox.scheduled SET due_at = now() - interval '1 day'").await.unwrap();
    schedule(&mut conn, 1, "0 s").await;
    promotes_both_in_order(&mut conn).await;

    // While a peer holds the lock, batches see the old event without moving it.
    skips_dead_rows(&mut conn).await;
    let lock = "BEGIN; SELECT pg_advisory_xact_lock(
                  hashtextextended('outbox scheduled', pg_typeof(NULL::outbox.scheduled)::oid::bigint))";
    run(&mut long, lock).await.unwrap();
    schedule(&mut conn, 1, "1 day").await;
    schedule(&mut conn, 1, "0 s").await;
    for _ in 0..3 {
        assert_eq!(promote().await, 0);
    }
    run(&mut long, "COMMIT").await.unwrap();
    promotes_both_in_order(&mut conn).await;

    skips_dead_rows(&mut conn).await;
    schedule(&mut conn, 1, "1 day").await;
    until("a full scan finds the old event", async || promote().await == 1).await;
}

#[tokio::test]
async fn consumer_skips_old_versions_of_its_position_and_dead_rows_of_its_queue() {
    let server = explaining_server();
    let mut conn = migrated(&server).await;
    ConsumerMigrations::new(Inbox::default(), SchemaName::default()).apply(&mut conn).await.unwrap();
    let queue = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    let subscription = SubscriptionKey { id: Uuid::nil(), name: "orders".to_owned() };

    let _old = old_snapshot(&server).await;
    let age = "SET auto_explain.log_min_duration = -1;
        DO $$ DECLARE place tid; BEGIN
          SET LOCAL enable_seqscan = off;
          INSERT INTO outbox.positions (subscription_id, partition, subscription, stored_until, server)
          VALUES ('00000000-0000-0000-0000-000000000000', '', 'orders', '{0}', '') RETURNING ctid INTO place;
          FOR n IN 1..20000 LOOP
            UPDATE outbox.positions SET seen_at = now() WHERE ctid = place RETURNING ctid INTO place;
          END LOOP;
        END $$;
        RESET auto_explain.log_min_duration";
    run(&mut conn, age).await.unwrap();
    insert(&mut conn, 20_000).await;
    run(&mut conn, "DELETE FROM outbox.events WHERE id <= 19990").await.unwrap();
    run(&mut conn, "VACUUM ANALYZE").await.unwrap();

    let mut accesses = Vec::new();
    for start in 0..20 {
        let spans = [Span::new("", Position::new(start), Position::new(start + 1))];
        let advance = Advance { subscription: &subscription, spans: &spans, logs: &[].into() };
        assert_eq!(queue.store_at(&mut conn, &[], Some(advance)).await.unwrap(), Some(0));
        accesses.push(pages(&server, "AS places"));
    }
    // The first has no hint. An update that leaves its page also checks every version for a duplicate key.
    assert!(accesses[0] > 200 && accesses.iter().filter(|pages| **pages > 30).count() <= 3, "{accesses:?}");

    let mut accesses = Vec::new();
    for _ in 0..2 {
        assert_eq!(queue.count(&mut conn, 100).await.unwrap(), 10);
        accesses.push(pages(&server, "AS capped"));
    }
    assert!(accesses[0] > 200 && accesses[1] < 20, "{accesses:?}");

    run(&mut conn, "DELETE FROM outbox.events; SELECT setval('outbox.events_id_seq', 20)").await.unwrap();
    insert(&mut conn, 3).await;
    assert_eq!(queue.count(&mut conn, 100).await.unwrap(), 3, "row IDs have gone back");
}

#[tokio::test]
async fn backlog_count_reads_the_followers_of_a_blocked_event_only_once() {
    let server = explaining_server();
    let mut conn = migrated(&server).await;
    let queue = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());

    // One aggregate keeps its 5,000 events, among the dead rows of the others.
    let _old = old_snapshot(&server).await;
    let block = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                 SELECT 'account', i % 4, 'changed', '{}' FROM generate_series(1, 20000) AS i;
                 DELETE FROM outbox.events WHERE aggregate_id <> '1';
                 INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked)
                 SELECT id, event_id, bucket, aggregate_type, aggregate_id, true FROM outbox.events ORDER BY id LIMIT 1";
    run(&mut conn, block).await.unwrap();
    insert(&mut conn, 10).await;
    run(&mut conn, "VACUUM ANALYZE").await.unwrap();

    let mut accesses = Vec::new();
    for _ in 0..2 {
        assert_eq!(queue.count(&mut conn, 100).await.unwrap(), 11);
        accesses.push(pages(&server, "AS capped"));
    }
    assert!(accesses[0] > 200 && accesses[1] < 30, "{accesses:?}");
    assert_eq!(queue.count(&mut conn, 5).await.unwrap(), 5);

    run(&mut conn, "DELETE FROM outbox.events WHERE aggregate_type = 'order'").await.unwrap();
    for _ in 0..2 {
        assert_eq!(queue.count(&mut conn, 100).await.unwrap(), 1);
    }
    assert!(pages(&server, "AS capped") < 30);
    assert_eq!(queue.count(&mut conn, 1).await.unwrap(), 1, "blocked events fill the queue");
}

/// The plan is made while the analyzed table has one page, and nothing invalidates it.
#[tokio::test]
async fn kept_plan_of_a_consumer_skips_old_versions_of_its_position() {
    let server = explaining_server();
    let mut conn = migrated(&server).await;
    ConsumerMigrations::new(Inbox::default(), SchemaName::default()).apply(&mut conn).await.unwrap();
    let setup = "ALTER TABLE outbox.positions SET (autovacuum_enabled = off);
        INSERT INTO outbox.positions (subscription_id, partition, subscription, stored_until, server)
        VALUES ('00000000-0000-0000-0000-000000000000', '', 'orders', '{0}', '');
        ANALYZE outbox.positions";
    run(&mut conn, setup).await.unwrap();

    let mut queue = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    queue.set_direct(true);
    let mut direct = connect(&server).await;
    LocalQueue::keep_plans(&mut direct).await.unwrap();
    let subscription = SubscriptionKey { id: Uuid::nil(), name: "orders".to_owned() };
    let mut advance_from = async |start| {
        let spans = [Span::new("", Position::new(start), Position::new(start + 1))];
        let advance = Advance { subscription: &subscription, spans: &spans, logs: &[].into() };
        assert_eq!(queue.store_at(&mut direct, &[], Some(advance)).await.unwrap(), Some(0));
        pages(&server, "AS places")
    };
    advance_from(0).await;

    let _old = old_snapshot(&server).await;
    let age = "SET auto_explain.log_min_duration = -1; SET enable_seqscan = off;
        DO $$ DECLARE place tid := (SELECT ctid FROM outbox.positions); BEGIN
          FOR n IN 1..20000 LOOP
            UPDATE outbox.positions SET seen_at = now() WHERE ctid = place RETURNING ctid INTO place;
          END LOOP;
        END $$";
    run(&mut conn, age).await.unwrap();

    let mut accesses = Vec::new();
    for start in 1..=20 {
        accesses.push(advance_from(start).await);
    }
    assert!(accesses[0] > 200 && accesses.iter().filter(|pages| **pages > 30).count() <= 3, "{accesses:?}");
}

/// Reads and settles 500 events per second for the given duration, then prints the read latency.
async fn measure(reader: &mut Reader, server: &Postgres, state: &str, length: Duration) {
    let mut conn = connect(server).await;
    let (mut ticks, begun) = (interval(Duration::from_millis(20)), Instant::now());
    let (mut latencies, mut events) = (Vec::new(), 0_u32);
    while begun.elapsed() < length {
        ticks.tick().await;
        insert(&mut conn, 10).await;
        let read = Instant::now();
        let page = reader.read(1_000).await.events;
        latencies.push(read.elapsed());
        events += u32::try_from(page.len()).unwrap();
        reader.settle(&page).await;
    }
    assert_eq!(events as usize, latencies.len() * 10, "{state}: each read returns all previously committed events");
    latencies.sort();
    let dead = number(&mut conn, "SELECT pg_stat_get_dead_tuples('outbox.events'::regclass)").await;
    let rate = f64::from(events) / begun.elapsed().as_secs_f64();
    let (p50, p99) = (latencies[latencies.len() / 2], latencies[latencies.len() * 99 / 100]);
    println!("{state}: {rate:.0} events/s, a read takes {p50:.1?} (p50), {p99:.1?} (p99); {dead} dead rows");
}

/// Prints read latency, when run with `--full --no-capture`.
#[tokio::test]
#[ignore = "runs with --full"]
async fn measure_read_latency_under_old_snapshot() {
    let length = if is_full() { Duration::from_secs(60) } else { Duration::from_millis(300) };
    let server = dedicated_server(Options::default().with_setting("autovacuum_naptime", "10s"));
    migrated(&server).await;
    let mut reader = Reader::open(&server.url()).await;
    measure(&mut reader, &server, "before", length).await;
    let old = old_snapshot(&server).await;
    measure(&mut reader, &server, "an old snapshot is open", 10 * length).await;
    drop(old);
    measure(&mut reader, &server, "after", length).await;
    let mut writer = connect(&server).await;
    run(&mut writer, "BEGIN").await.unwrap();
    insert(&mut writer, 1).await;
    measure(&mut reader, &server, "a writer is open", length).await;
    run(&mut writer, "ROLLBACK").await.unwrap();
    measure(&mut reader, &server, "after it", length).await;
}
