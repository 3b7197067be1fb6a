//! Tests that retention deletes only the history and dead letters that no relay keeps, and that a missing history
//! partition does not block delivery.

use std::time::Duration;

use outbox_core::{Acquisition, RouteReport, Selection, Store as _};
use outbox_fixtures::committed;
use outbox_fixtures::wait::until;
use outbox_pg::retention::longest_inbox_keep;
use outbox_pg::{Outbox, Partition, PgConfig, PgStore, Retention, SchemaName};
use outbox_testkit::proxy::FaultProxy;
use sqlx::{AssertSqlSafe, PgConnection};

use crate::database::{Database, event, number, run};
use crate::lane::{Reader, wait_until};

/// Inserts rows that are several years old into each event table.
const OLD: &str = "
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, created_at)
    SELECT 'order', n, 'changed', '1', '2020-01-01' FROM generate_series(1, 3000) AS n;
    INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, blocked, next_attempt_at, updated_at)
    SELECT id, event_id, bucket, aggregate_type, aggregate_id, 3, id % 2 = 0, '2020-01-01', '2020-01-01'
      FROM outbox.events WHERE id <= 1000;
    INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, created_at, due_at)
    SELECT 'order', n, 'expired', '1', '2020-01-01', '2020-01-02' FROM generate_series(1, 1000) AS n;
    INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts,
                                     reason_kind, reason, died_at)
    SELECT n, gen_random_uuid(), 'order', n, 'changed', '1', '2020-01-01', 1, 'failed', 'x', '2020-01-01'
      FROM generate_series(1, 1000) AS n;
    INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, published_at)
    SELECT n, gen_random_uuid(), 'order', n, 'changed', '1', '2020-01-01', 0, '2020-01-01' FROM generate_series(1, 1000) AS n";

/// Returns the row count and a checksum of a table's contents.
async fn contents(conn: &mut PgConnection, table: &str) -> String {
    let sql = format!(
        "SELECT count(*) || ' ' || md5(coalesce(string_agg(t::text, ',' ORDER BY id), '')) FROM outbox.{table} AS t"
    );
    sqlx::query_scalar(AssertSqlSafe(sql)).persistent(false).fetch_one(conn).await.unwrap()
}

/// Pending, retrying, blocked and scheduled events are kept regardless of age. Dead letters are kept unless a retention
/// period is configured for them.
#[tokio::test(flavor = "multi_thread")]
async fn retention_deletes_only_history_and_dead_letters() {
    let database = Database::migrated("retention_final");
    let mut conn = database.connect().await;
    run(&mut conn, OLD).await.unwrap();
    let unfinished = ["events", "retries", "scheduled"];
    let mut before = Vec::new();
    for table in unfinished {
        before.push(contents(&mut conn, table).await);
    }
    let letters = contents(&mut conn, "dead_letters").await;
    let retention = || Retention::new(&PgConfig::new(database.url())).unwrap();
    let retention = || retention().with_history(Duration::from_secs(1), Partition::Day);

    let running = tokio::spawn(retention().run());
    wait_until(&mut conn, "SELECT NOT EXISTS (SELECT FROM outbox.history)").await;
    running.abort();
    assert_eq!(contents(&mut conn, "dead_letters").await, letters);
    let running = tokio::spawn(retention().with_dead_letters(Duration::from_secs(1)).run());
    wait_until(&mut conn, "SELECT NOT EXISTS (SELECT FROM outbox.dead_letters)").await;
    running.abort();
    for (table, before) in unfinished.iter().zip(before) {
        assert_eq!(contents(&mut conn, table).await, before, "{table}");
    }
}

const WEEK: Duration = Duration::from_secs(7 * 86_400);
const CENTURY: Duration = Duration::from_secs(36_500 * 86_400);

/// Counts the rows of [`OLD`] that can expire, which are 2,000.
const EXPIRABLE: &str = "SELECT (SELECT count(*) FROM outbox.history) + (SELECT count(*) FROM outbox.dead_letters)";

/// Makes every time in the stated retention periods older than a day.
const PASS_A_DAY: &str = r#"
    UPDATE outbox.config_in_force SET retention = regexp_replace(retention::text, '"\d{4}-', '"2020-', 'g')::jsonb"#;

fn keeping(database: &Database, keep: Duration) -> Retention {
    let retention = Retention::new(&PgConfig::new(database.url())).unwrap();
    retention.with_history(keep, Partition::Day).with_dead_letters(keep)
}

/// Runs retention to completion. A single run gives up if a lock is taken, as by autovacuum.
async fn complete(retention: &mut Retention) {
    until("retention completes", async || Box::pin(retention.run_once()).await).await;
}

#[tokio::test]
async fn longest_retention_applies_until_a_day_after_it_was_last_stated() {
    let database = Database::migrated("retention_longest");
    let mut conn = database.connect().await;
    run(&mut conn, OLD).await.unwrap();
    let (mut production, mut laptop) = (keeping(&database, CENTURY), keeping(&database, WEEK));

    // Neither a day beside the longer period counts, nor a day in which no relay runs.
    for _ in 0..2 {
        complete(&mut production).await;
        run(&mut conn, PASS_A_DAY).await.unwrap();
        complete(&mut laptop).await;
        complete(&mut laptop).await;
        assert_eq!(number(&mut conn, EXPIRABLE).await, 2000);
    }

    run(&mut conn, PASS_A_DAY).await.unwrap();
    complete(&mut laptop).await;
    assert_eq!(number(&mut conn, EXPIRABLE).await, 0);
}

#[tokio::test]
async fn only_a_working_relay_purges_and_not_beside_a_relay_that_cannot_state_its_retention() {
    let database = Database::migrated("retention_standby");
    let mut conn = database.connect().await;
    run(&mut conn, OLD).await.unwrap();
    let production = Reader::open(database.url()).await;
    let store = PgStore::new(&PgConfig::new(database.url()), "laptop").unwrap().with_history();
    let mut laptop = keeping(&database, WEEK).with_store(&store);
    let (routes, lease) = (Selection::everything("other"), Duration::from_secs(600));

    assert!(matches!(
        store.acquire(&routes, lease, &RouteReport::default()).await.unwrap(),
        Acquisition::Standby { .. }
    ));
    complete(&mut laptop).await;
    assert_eq!(number(&mut conn, EXPIRABLE).await, 2000);
    assert_eq!(number(&mut conn, "SELECT count(history_until) FROM outbox.config_in_force").await, 0);

    // The laptop's relay takes over when the other one, which is older, has stopped.
    run(&mut conn, "UPDATE outbox.relays SET version = '0.2.0' WHERE name = 'test'").await.unwrap();
    complete(&mut laptop).await;
    production.release().await;
    assert!(matches!(store.acquire(&routes, lease, &RouteReport::default()).await.unwrap(), Acquisition::Owned(_)));
    complete(&mut laptop).await;
    assert_eq!(number(&mut conn, EXPIRABLE).await, 2000);

    run(&mut conn, PASS_A_DAY).await.unwrap();
    complete(&mut laptop).await;
    assert_eq!(number(&mut conn, EXPIRABLE).await, 0);
}

#[tokio::test]
async fn inbox_is_kept_as_long_as_any_replica_keeps_it() {
    let database = Database::migrated("retention_inbox");
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    for (own, longest) in
        [(WEEK * 4, WEEK * 4), (WEEK * 2, WEEK * 4), (Duration::MAX, Duration::MAX), (WEEK * 2, CENTURY)]
    {
        assert_eq!(longest_inbox_keep(&mut conn, &schema, own).await.unwrap(), longest);
    }
}

/// Retention must not assume that the lock's holder will do the work: it may be the backend of a crashed relay.
#[tokio::test]
async fn retention_task_retries_while_another_session_holds_the_maintenance_lock() {
    let database = Database::migrated("retention_busy");
    let mut conn = database.connect().await;
    run(&mut conn, OLD).await.unwrap();
    run(&mut conn, "BEGIN; SELECT pg_advisory_xact_lock(hashtextextended('outbox history outbox', 0))").await.unwrap();
    let proxy = FaultProxy::start(database.authority()).await.unwrap();
    let retention = Retention::new(&PgConfig::new(proxy.url_for(database.url()))).unwrap();
    let running = tokio::spawn(retention.with_history(Duration::from_secs(1), Partition::Day).run());

    // Each attempt uses a new connection, so a second connection through the proxy shows that retention has retried.
    until("a second attempt", async || proxy.accepted() >= 2).await;
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history").await, 1000);
    run(&mut conn, "ROLLBACK").await.unwrap();
    wait_until(&mut conn, "SELECT NOT EXISTS (SELECT FROM outbox.history)").await;
    running.abort();
}

/// Enqueues, reads and settles the given number of events, one at a time.
async fn publish(conn: &mut PgConnection, reader: &mut Reader, events: i64) {
    for _ in 0..events {
        committed!(conn, |tx| Outbox::default().enqueue(tx, &event("written"))).await.unwrap();
        let events = reader.read(10).await.events;
        assert_eq!(events.len(), 1);
        reader.settle(&events).await;
    }
}

/// Simulates the last history partition's time range running out while no relay is creating new partitions.
#[tokio::test]
async fn missing_partition_does_not_block_settling_and_is_created_later() {
    const LAST: &str = "
        CREATE TABLE outbox.history_last (LIKE outbox.history INCLUDING CONSTRAINTS);
        ALTER TABLE outbox.history ATTACH PARTITION outbox.history_last FOR VALUES FROM ('2020-01-01Z') TO ('2220-01-01Z')";
    const ENDS_NOW: &str = "
        ALTER TABLE outbox.history DETACH PARTITION outbox.history_last;
        DO $$ BEGIN
          EXECUTE format('ALTER TABLE outbox.history ATTACH PARTITION outbox.history_last FOR VALUES FROM (%L) TO (%L)',
                         '2020-01-01Z'::timestamptz, clock_timestamp());
        END $$";
    let database = Database::migrated("retention_missing");
    let mut conn = database.connect().await;
    run(&mut conn, LAST).await.unwrap();
    let history_store = PgStore::new(&PgConfig::new(database.url()), "keeping").unwrap().with_history();
    let mut reader = Reader::with_store(history_store).await;
    publish(&mut conn, &mut reader, 20).await;
    run(&mut conn, ENDS_NOW).await.unwrap();
    publish(&mut conn, &mut reader, 30).await;
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history_last").await, 20);
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history_default").await, 30);

    while sqlx::query_scalar("SELECT outbox.extend_history(false)").fetch_one(&mut conn).await.unwrap() {}
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history_default").await, 0);
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history").await, 50);
    let ahead = "SELECT count(*) FROM outbox.history_partitions() WHERE begins_at > now()";
    assert_eq!(number(&mut conn, ahead).await, 3);
}
