//! Services move to our outbox from others, and back, while they write: with the scripts of `docs/migrating.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::EventId;
use outbox_testkit::services::postgres::Options;
use serde_json::Value;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::interval;
use uuid::Uuid;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{pass, seconds, until, within};
use crate::fixtures::load;
use crate::fixtures::pages::{below, page};
use crate::fixtures::relay::RelayConfig;

/// So many, and one event each 40 ms from each: 200 a second.
const WRITERS: usize = 8;

/// Another outbox, as services and its relay use it. `$1` is the event, `$2` its aggregate.
struct Other {
    /// The heading of its scripts.
    heading: &'static str,
    table: &'static str,
    insert: &'static str,
    /// Some services delete what they have inserted at once: the log has it.
    delete: Option<&'static str>,
    /// Publishes some events.
    publish: &'static str,
    /// It sorts by the beginning of transactions, which is right only where they don't wait for each other.
    sorts_by_time: bool,
}

const DEBEZIUM: Other = Other {
    heading: "## From Debezium",
    // A slot is made by a transaction that has written nothing.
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

const PROCESSED_AT: Other = Other {
    heading: "## From `outbox_events` with `processed_at`",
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

const STATUS: Other = Other {
    heading: "## From `outbox` with `status`",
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
                SELECT id FROM outbox WHERE status = 'pending' AND available_at <= now()
                 ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED
              ), sent AS (
                UPDATE outbox AS o SET status = 'sent' FROM batch WHERE o.id = batch.id RETURNING o.*
              )
              SELECT payload ->> 'event' FROM sent ORDER BY id",
    sorts_by_time: false,
};

/// The events that were inserted into a table of this name, as a connector reads them from the log: see "Logical
/// Replication Message Formats" in PostgreSQL's manual.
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
            // `N`, the number of columns; then `t` and the length before the text of the first.
            b'I' if relation == Some(&message[1..5]) => {
                let id = std::str::from_utf8(&message[13..49]).unwrap();
                events.push(id.parse().unwrap());
            }
            _ => {}
        }
    }
    events
}

/// One round of the other relay: the transaction is open while it publishes.
async fn publish(conn: &mut PgConnection, other: &Other, seen: &Mutex<Vec<EventId>>) -> sqlx::Result<()> {
    let mut seen = seen.lock().await;
    let mut tx = conn.begin().await?;
    let events: Vec<Uuid> = if other.delete.is_some() {
        inserted(&sqlx::query_scalar(other.publish).fetch_all(&mut *tx).await?, "outboxevent")
    } else {
        let events: Vec<String> = sqlx::query_scalar(other.publish).fetch_all(&mut *tx).await?;
        events.iter().map(|event| event.parse().unwrap()).collect()
    };
    pass(Duration::from_millis(10)).await;
    tx.commit().await?;
    seen.extend(events.into_iter().map(EventId::from_uuid));
    Ok(())
}

/// Changes an aggregate and writes its event, in the caller's transaction. For the outbox's table it waits no longer than a
/// second; for other services that change the same aggregate, as long as they take.
async fn write(tx: &mut PgConnection, other: &Other, aggregate: &str) -> sqlx::Result<()> {
    let event = Uuid::now_v7();
    let sql = "WITH changed AS (
                 INSERT INTO aggregates VALUES ($2, 1)
                 ON CONFLICT (name) DO UPDATE SET version = aggregates.version + 1 RETURNING version
               )
               INSERT INTO ledger SELECT $1, $2, version FROM changed";
    sqlx::query(sql).bind(event).bind(aggregate).execute(&mut *tx).await?;
    run(tx, "SET LOCAL lock_timeout = '1s'").await;
    let written = sqlx::query(other.insert).bind(event).bind(aggregate).execute(&mut *tx).await?;
    assert_eq!(written.rows_affected(), 1, "object-relational mappers want to see the row");
    if let Some(sql) = other.delete {
        let deleted = sqlx::query(sql).bind(event).execute(&mut *tx).await?;
        assert_eq!(deleted.rows_affected(), 1);
    }
    Ok(())
}

/// What the services tell and are told.
#[derive(Debug, Default)]
struct Service {
    is_over: AtomicBool,
    /// How often one was held up for a second. On a busy machine that may happen to whatever they wait for.
    late: AtomicU64,
}

/// A service. One transaction in twenty is rolled back.
async fn serve(url: String, other: &'static Other, number: usize, service: Arc<Service>) {
    let mut conn = PgConnection::connect(&url).await.unwrap();
    let mut ticks = interval(Duration::from_millis(40));
    let owner = if other.sorts_by_time { number } else { 0 };
    while !service.is_over.load(Relaxed) {
        ticks.tick().await;
        let mut tx = conn.begin().await.unwrap();
        if let Err(error) = write(&mut tx, other, &format!("{owner}-{}", fastrand::u8(0..10))).await {
            assert!(is_refused_lock(&error), "{error}");
            service.late.fetch_add(1, Relaxed);
            tx.rollback().await.unwrap();
            continue;
        }
        if fastrand::u8(0..20) == 0 { tx.rollback().await } else { tx.commit().await }.unwrap();
    }
}

/// Runs a script that waits for a lock for a while. Whether it got it.
async fn try_to(conn: &mut PgConnection, script: &str) -> bool {
    let Err(error) = sqlx::raw_sql(AssertSqlSafe(script)).execute(&mut *conn).await else { return true };
    assert!(is_refused_lock(&error), "{error}");
    run(conn, "ROLLBACK").await;
    false
}

/// It has waited for a lock as long as it may.
fn is_refused_lock(error: &sqlx::Error) -> bool {
    error.as_database_error().and_then(|error| error.code()).as_deref() == Some("55P03")
}

/// The events in the order in which our relay has written them.
fn written(output: &str) -> Vec<EventId> {
    let event = |line: &str| serde_json::from_str::<Value>(line).unwrap()["payload"]["event"].as_str().unwrap().parse();
    output.lines().map(|line| EventId::from_uuid(event(line).unwrap())).collect()
}

/// To our outbox and back, under load: `cut`, `drained`, perhaps `given_up`, and `back` are the page's scripts.
async fn moves(other: &'static Other, [cut, place, drained, given_up, back]: [&str; 5]) {
    let options = Options::default().with_setting("wal_level", "logical");
    let Some(db) = Database::own_with(options).await else { return };
    let Some(config) = RelayConfig::new(&db.url()) else { return };
    within(seconds(100), async {
        let mut conn = db.connect().await;
        load::prepare(&db).await;
        run(&mut conn, other.table).await;
        let guide = page("migrating.md");
        let [functions] = below(&guide, "## Cut-over functions", "sql");
        run(&mut conn, functions).await;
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
                publish(&mut publisher, other, &published).await.unwrap();
            }
        });
        let (service, mut services) = (Arc::new(Service::default()), JoinSet::new());
        let url = db.url().replacen("postgres://postgres@", "postgres://service@", 1);
        for number in 0..WRITERS {
            services.spawn(serve(url.clone(), other, number, Arc::clone(&service)));
        }
        until(seconds(20), "the old relay works", async || seen.lock().await.len() >= 200).await;

        // The old relay is behind, and a service is slow: the cut waits for it, for a while.
        let behind = seen.lock().await;
        let mut slow = PgConnection::connect(&url).await.unwrap();
        let mut tx = slow.begin().await.unwrap();
        write(&mut tx, other, "slow").await.unwrap();
        until(seconds(20), "a try that holds no service up for a second", async || {
            let before = service.late.load(Relaxed);
            assert!(!try_to(&mut conn, cut).await, "it went past an open transaction");
            service.late.load(Relaxed) == before
        })
        .await;
        let late = service.late.load(Relaxed);
        tx.commit().await.unwrap();
        until(seconds(20), "the cut", async || try_to(&mut conn, cut).await).await;
        let drained = if place.is_empty() { drained.to_owned() } else { drained.replace("0/15B5898", &db.psql(place)) };
        assert_eq!(db.psql(&drained), "f", "the old relay has published nothing since");
        drop(behind);
        until(seconds(20), "the old relay has nothing left", async || db.psql(&drained) == "t").await;
        let before = seen.lock().await.len();
        run(&mut conn, given_up).await;
        until(seconds(20), "events wait", async || db.count("events").await > 100).await;

        let relay = config.with("route.0.stdout", "{}").start_with(&[]).await;
        until(seconds(20), "our relay works", async || relay.output().lines().count() > 400).await;
        assert_eq!(seen.lock().await.len(), before, "the old relay saw events of ours");
        relay.signal("TERM");
        let mut relay = relay;
        assert_eq!(relay.exit_code().await, Some(0));
        let ours = written(&relay.output());
        until(seconds(20), "events wait again", async || db.count("events").await > 50).await;
        until(seconds(20), "the way back", async || try_to(&mut conn, back).await).await;
        until(seconds(20), "the old relay works again", async || seen.lock().await.len() > before + 200).await;

        service.is_over.store(true, Relaxed);
        load::finish(services).await;
        assert_eq!(service.late.load(Relaxed), late, "a service was held up for a second");
        let history = load::history(&db).await;
        let arrived = async || {
            let seen = seen.lock().await;
            [&seen[..before], &ours, &seen[before..]].concat()
        };
        until(seconds(20), "all is published", async || history.judge(arrived().await).lost == 0).await;
        old_relay.shutdown().await;
        let verdict = history.judge(arrived().await);
        println!("{} by the old relay, {} by ours: {verdict}", seen.lock().await.len(), ours.len());
        assert!(verdict.holds_with(0), "{verdict}");
        assert_eq!(db.count("events").await, 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn from_debezium_and_back() {
    let page = page("migrating.md");
    let [cut, place, drained, back] = below(&page, DEBEZIUM.heading, "sql");
    moves(&DEBEZIUM, [cut, place, drained, "", back]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn from_a_table_with_processed_at_and_back() {
    let page = page("migrating.md");
    let [cut, drained, given_up, back] = below(&page, PROCESSED_AT.heading, "sql");
    moves(&PROCESSED_AT, [cut, "", drained, given_up, back]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn from_a_table_with_a_status_and_back() {
    let page = page("migrating.md");
    let [cut, drained, given_up, back] = below(&page, STATUS.heading, "sql");
    moves(&STATUS, [cut, "", drained, given_up, back]).await;
}
