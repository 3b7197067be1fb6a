//! Runs the cut-over and rollback scripts of `adopt --sql` while services keep writing.

mod orms;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::EventId;
use outbox_fixtures::tier::workload;
use serde_json::Value;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::fixture::Fixture;
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{guarded, pass, until};
use crate::fixtures::load;

/// The limit on how long a script's wait for a lock can hold up the services that queue behind it.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '500ms';";

/// The SQL of a legacy outbox and its relay. `$1` is the event ID and `$2` the aggregate ID.
struct Legacy {
    name: &'static str,
    /// The flags of `adopt` that describe the relay.
    flags: &'static [&'static str],
    /// The result of the drain query once the relay has published all that it will.
    drained: &'static str,
    /// Creates the table, unless an ORM does, and its first rows.
    table: &'static str,
    insert: &'static str,
    /// Some services delete each row immediately after inserting it, because their relay reads the WAL.
    delete: Option<&'static str>,
    /// Returns the next batch of events and marks it as published.
    publish: &'static str,
    /// Whether the relay sorts by transaction start time, which preserves order only if writers do not share
    /// aggregates.
    sorts_by_time: bool,
}

const DEBEZIUM: Legacy = Legacy {
    name: "outboxevent",
    flags: &["--old-slot", "debezium"],
    drained: "t",
    // A replication slot must be created in a transaction that has not written anything.
    table: "BEGIN;
            CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL,
              aggregateid varchar(255) NOT NULL, type varchar(255) NOT NULL, payload jsonb);
            CREATE PUBLICATION dbz_publication FOR ALL TABLES;
            COMMIT;
            SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')",
    insert: "INSERT INTO outboxevent VALUES ($1, 'order', $2, 'changed', jsonb_build_object('event', $1::uuid))",
    delete: Some("DELETE FROM outboxevent WHERE id = $1"),
    publish: "SELECT data FROM pg_logical_slot_get_binary_changes('debezium', NULL, NULL, 'proto_version', '1',
                                                                  'publication_names', 'dbz_publication')",
    sorts_by_time: false,
};

const PROCESSED_AT: Legacy = Legacy {
    name: "outbox_events",
    flags: &[],
    // The three rows that exhausted their attempts count as waiting until they are requeued.
    drained: "f|3",
    table: "CREATE TABLE outbox_events (
              id UUID PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type VARCHAR(100) NOT NULL,
              aggregate_id VARCHAR(100) NOT NULL, event_type VARCHAR(100) NOT NULL, payload JSONB NOT NULL,
              attempts INT NOT NULL DEFAULT 0, created_at TIMESTAMPTZ NOT NULL DEFAULT NOW(), processed_at TIMESTAMPTZ);
            WITH given_up AS (
              INSERT INTO ledger SELECT gen_random_uuid(), 'given up', n FROM generate_series(1, 3) AS n RETURNING *
            )
            INSERT INTO outbox_events (id, aggregate_type, aggregate_id, event_type, payload, attempts, created_at)
            SELECT event_id, 'order', aggregate, 'changed', jsonb_build_object('event', event_id), 5,
                   now() + version * interval '1 ms' FROM given_up",
    insert: "INSERT INTO outbox_events (id, aggregate_type, aggregate_id, event_type, payload)
             VALUES ($1, 'order', $2, 'changed', jsonb_build_object('event', $1::uuid))",
    delete: None,
    publish: "WITH batch AS (
                SELECT id FROM outbox_events WHERE processed_at IS NULL AND attempts < 5
                 ORDER BY created_at LIMIT 50 FOR UPDATE SKIP LOCKED
              ), sent AS (
                UPDATE outbox_events AS o SET processed_at = now() FROM batch WHERE o.id = batch.id RETURNING o.*
              )
              SELECT payload ->> 'event' FROM sent ORDER BY created_at",
    sorts_by_time: true,
};

const STATUS: Legacy = Legacy {
    name: "outbox",
    flags: &["--published", "status=sent"],
    drained: "f|3",
    table: "CREATE TABLE outbox (
              id BIGSERIAL PRIMARY KEY, aggregate_type TEXT NOT NULL, aggregate_id TEXT NOT NULL, event_type TEXT NOT NULL,
              payload JSONB NOT NULL, status TEXT NOT NULL DEFAULT 'pending',
              available_at TIMESTAMPTZ NOT NULL DEFAULT now(), attempts INT NOT NULL DEFAULT 0, locked_at TIMESTAMPTZ,
              locked_by TEXT, created_at TIMESTAMPTZ NOT NULL DEFAULT now());
            WITH given_up AS (
              INSERT INTO ledger SELECT gen_random_uuid(), 'given up', n FROM generate_series(1, 3) AS n RETURNING *
            )
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, status)
            SELECT 'order', aggregate, 'changed', jsonb_build_object('event', event_id), 'failed'
              FROM given_up ORDER BY version",
    insert: "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             VALUES ('order', $2, 'changed', jsonb_build_object('event', $1::uuid))",
    delete: None,
    publish: "WITH batch AS (
                SELECT id FROM outbox WHERE status = 'pending' AND available_at <= clock_timestamp()
                 ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED
              ), sent AS (
                UPDATE outbox AS o SET status = 'sent' FROM batch WHERE o.id = batch.id RETURNING o.*
              )
              SELECT payload ->> 'event' FROM sent ORDER BY id",
    sorts_by_time: false,
};

/// Extracts the IDs of the events inserted into `table` from `pgoutput` messages. See "Logical Replication Message
/// Formats" in the PostgreSQL manual.
fn inserted(messages: &[Vec<u8>], table: &str) -> Vec<Uuid> {
    let mut relation = None;
    let mut events = Vec::new();
    for message in messages {
        match message[0] {
            b'R' => {
                let name = message[5..].split(|byte| *byte == 0).nth(1).expect("schema and name");
                if name == table.as_bytes() {
                    relation = Some(&message[1..5]);
                }
            }
            // An `Insert` message. The first column, the event ID, starts at byte 13: after the type, the relation ID,
            // `N`, the column count, `t` and the value's length.
            b'I' if relation == Some(&message[1..5]) => {
                let id = std::str::from_utf8(&message[13..49]).unwrap();
                events.push(id.parse().unwrap());
            }
            _ => {}
        }
    }
    events
}

/// Publishes one batch as the legacy relay would, with its transaction open throughout.
async fn publish(conn: &mut PgConnection, legacy: &Legacy, seen: &Mutex<Vec<EventId>>) -> sqlx::Result<()> {
    let mut seen = seen.lock().await;
    let mut tx = conn.begin().await?;
    let events: Vec<Uuid> = if legacy.delete.is_some() {
        inserted(&sqlx::query_scalar(legacy.publish).fetch_all(&mut *tx).await?, legacy.name)
    } else {
        let events: Vec<String> = sqlx::query_scalar(legacy.publish).fetch_all(&mut *tx).await?;
        events.iter().map(|event| event.parse().unwrap()).collect()
    };
    pass(Duration::from_millis(10)).await;
    tx.commit().await?;
    seen.extend(events.into_iter().map(EventId::from_uuid));
    Ok(())
}

/// Updates an aggregate and inserts its event in the caller's transaction.
async fn write(tx: &mut PgConnection, legacy: &Legacy, aggregate: &str) -> sqlx::Result<()> {
    let event = Uuid::now_v7();
    let sql = "WITH changed AS (
                 INSERT INTO aggregates VALUES ($2, 1)
                 ON CONFLICT (name) DO UPDATE SET version = aggregates.version + 1 RETURNING version
               )
               INSERT INTO ledger SELECT $1, $2, version FROM changed";
    sqlx::query(sql).bind(event).bind(aggregate).execute(&mut *tx).await?;
    let written = sqlx::query(legacy.insert).bind(event).bind(aggregate).execute(&mut *tx).await?;
    assert_eq!(written.rows_affected(), 1, "ORMs require an affected row count of 1");
    if let Some(sql) = legacy.delete {
        let deleted = sqlx::query(sql).bind(event).execute(&mut *tx).await?;
        assert_eq!(deleted.rows_affected(), 1);
    }
    Ok(())
}

/// Writes an event every 40 ms, as an application would. About 5% of transactions roll back.
async fn serve(url: String, legacy: &'static Legacy, number: usize, stop: CancellationToken) {
    let mut conn = PgConnection::connect(&url).await.unwrap();
    let mut ticks = interval(Duration::from_millis(40));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let owner = if legacy.sorts_by_time { number } else { 0 };
    while !stop.is_cancelled() {
        ticks.tick().await;
        let mut tx = conn.begin().await.unwrap();
        write(&mut tx, legacy, &format!("{owner}-{}", fastrand::u8(0..10))).await.unwrap();
        if fastrand::u8(0..20) == 0 { tx.rollback().await } else { tx.commit().await }.unwrap();
    }
}

/// Runs a script that has a lock timeout. Returns `false` if it timed out.
async fn try_script(conn: &mut PgConnection, script: &str) -> bool {
    let started = Instant::now();
    let result = sqlx::raw_sql(AssertSqlSafe(script)).execute(&mut *conn).await;
    println!("a script took {:?}: {:?}", started.elapsed(), result.as_ref().map(drop).map_err(ToString::to_string));
    let Err(error) = result else { return true };
    assert!(is_lock_timeout(&error), "{error}");
    run(conn, "ROLLBACK").await;
    false
}

/// Whether the error is a lock timeout (`lock_not_available`).
fn is_lock_timeout(error: &sqlx::Error) -> bool {
    error.as_database_error().and_then(|error| error.code()).as_deref() == Some("55P03")
}

/// Runs a script while a service's transaction is open. The script must time out, and the other services must resume
/// before that transaction ends.
async fn assert_yields_to_an_open_transaction(db: &Database, service_url: &str, legacy: &Legacy, script: &str) {
    assert!(script.contains(LOCK_TIMEOUT), "{script}");
    let mut service = PgConnection::connect(service_url).await.unwrap();
    let mut tx = service.begin().await.unwrap();
    write(&mut tx, legacy, "slow").await.unwrap();

    let mut conn = db.connect().await;
    let is_applied = guarded("the script times out", try_script(&mut conn, script)).await;
    assert!(!is_applied, "the script did not wait for an open transaction");

    let committed = "SELECT count(*) FROM ledger";
    let before = db.number(committed).await;
    until("the other services resume", async || db.number(committed).await > before + 10).await;
    tx.commit().await.unwrap();
}

/// Returns the ledger's ID for an event that the relay printed.
fn ledger_id(event: &Value) -> EventId {
    let id = event["payload"]["event"].as_str().unwrap_or_else(|| panic!("not the committed payload: {event}"));
    EventId::from_uuid(id.parse().unwrap())
}

/// Cuts over from `legacy` to this outbox and rolls back under load, using the proposed mapping. `start_writers`
/// receives the services' database URL and their stop signal. Returns the events that the new relay printed.
async fn cut_over_and_roll_back(
    fixture: &Fixture,
    legacy: &'static Legacy,
    start_writers: impl AsyncFnOnce(String, CancellationToken) -> JoinSet<()>,
) -> Vec<Value> {
    let db = &fixture.db;
    // A script's lock timeout ends a deadlock before PostgreSQL looks for one, unless the machine stalls.
    db.psql("ALTER DATABASE postgres SET deadlock_timeout = '1h'");
    let events_per_phase: u16 = workload(40, 40, 200);
    let mut conn = db.connect().await;
    load::prepare(db).await;
    run(&mut conn, legacy.table).await;
    let script = |part: &str| fixture.adopt(legacy.name, "", &[&[part][..], legacy.flags].concat());
    let [cut_over, drain, back] = ["--sql=cutover", "--sql=drain", "--sql=rollback"].map(script);
    let requeue = legacy.delete.is_none().then(|| script("--sql=requeue"));
    run(
        &mut conn,
        "CREATE ROLE service LOGIN;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO service;
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO service",
    )
    .await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let mut old_relay = JoinSet::new();
    let (mut publisher, published) = (db.connect().await, Arc::clone(&seen));
    old_relay.spawn(async move {
        loop {
            publish(&mut publisher, legacy, &published).await.unwrap();
        }
    });
    let stop = CancellationToken::new();
    let url = db.url().replacen("postgres://postgres@", "postgres://service@", 1);
    let services = start_writers(url.clone(), stop.clone()).await;
    until("the old relay publishes", async || seen.lock().await.len() >= usize::from(events_per_phase)).await;

    // Stall the old relay, so that it has a backlog at the cut-over.
    let behind = seen.lock().await;
    assert_yields_to_an_open_transaction(db, &url, legacy, &cut_over).await;
    until("the cut-over succeeds", async || try_script(&mut conn, &cut_over).await).await;
    assert_ne!(db.psql(&drain), legacy.drained, "the stalled old relay still has a backlog");
    drop(behind);
    until("the old relay has drained its backlog", async || db.psql(&drain) == legacy.drained).await;
    let before = seen.lock().await.len();
    if let Some(requeue) = &requeue {
        until("the requeue succeeds", async || try_script(&mut conn, requeue).await).await;
        assert_eq!(db.psql(&drain), "t|0");
    }
    until("events accumulate in the new outbox", async || db.count("events").await > i64::from(events_per_phase / 2))
        .await;

    let relay = fixture.relay.clone().with("route.0.stdout", "{}").start_with(&[]).await;
    until("the new relay publishes", async || relay.output().lines().count() > usize::from(events_per_phase * 2)).await;
    assert_eq!(seen.lock().await.len(), before, "the old relay published events after the cut-over");
    relay.signal("TERM");
    let mut relay = relay;
    assert_eq!(relay.exit_code().await, Some(0));
    let printed: Vec<Value> = relay.output().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let ours: Vec<EventId> = printed.iter().map(ledger_id).collect();
    until("events accumulate again", async || db.count("events").await > i64::from(events_per_phase / 4)).await;
    println!("rolling back with {} pending events", db.count("events").await);
    assert_yields_to_an_open_transaction(db, &url, legacy, &back).await;
    until("the rollback succeeds", async || try_script(&mut conn, &back).await).await;
    until("the old relay publishes again", async || seen.lock().await.len() > before + usize::from(events_per_phase))
        .await;

    stop.cancel();
    load::finish(services).await;
    let history = load::history(db).await;
    let arrived = async || {
        let seen = seen.lock().await;
        [&seen[..before], &ours, &seen[before..]].concat()
    };
    until("all events are published", async || history.judge(arrived().await).lost == 0).await;
    old_relay.shutdown().await;
    let verdict = history.judge(arrived().await);
    println!("{} by the old relay, {} by ours: {verdict}", seen.lock().await.len(), ours.len());
    assert!(verdict.holds_with(0), "{verdict}");
    assert_eq!(db.count("events").await, 0);
    printed
}

/// Runs the scenario with writers that send the SQL of `legacy`.
async fn migrate_with_sql_writers(legacy: &'static Legacy) {
    let writers = async |url: String, stop: CancellationToken| -> JoinSet<()> {
        (0..workload(4, 4, 8)).map(|number| serve(url.clone(), legacy, number, stop.clone())).collect()
    };
    let fixture = Fixture::own().await;
    Box::pin(cut_over_and_roll_back(&fixture, legacy, writers)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_from_a_table_read_through_a_slot_and_its_rollback_work_under_load() {
    migrate_with_sql_writers(&DEBEZIUM).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn migration_from_a_table_with_a_processed_at_column_and_its_rollback_work_under_load() {
    migrate_with_sql_writers(&PROCESSED_AT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_from_a_table_with_a_status_column_and_its_rollback_work_under_load() {
    migrate_with_sql_writers(&STATUS).await;
}
