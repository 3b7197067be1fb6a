//! Relays, producers and operator commands work through PgBouncer in transaction mode, where each transaction may run
//! in a different server session.

use std::time::Instant;

use futures_util::future::join_all;
use outbox_core::EventId;
use outbox_pg::{Doorbell, Outbox, PgConfig, SchemaName, migrate};
use outbox_testkit::services::postgres::Pooler;
use outbox_testkit::services::require;
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, Executor as _, PgConnection};
use tokio::task::{JoinSet, block_in_place};
use uuid::Uuid;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, seconds, until};
use crate::fixtures::load::event;
use crate::fixtures::race::{drain, race};
use crate::fixtures::relay::{Relay, RelayConfig};
use crate::fixtures::tap::Tap;

/// Counts the exclusive advisory locks, such as a sleeping relay's doorbell lock.
const ADVISORY_LOCKS: &str =
    "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND granted
                     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

struct Pooled {
    db: Database,
    url: String,
    _pooler: Pooler,
}

impl Pooled {
    fn start(name: &str) -> Self {
        let db = Database::shared(name);
        let pooler = block_in_place(|| Pooler::start(&db.authority(), &|line| println!("{line}")));
        let pooler = require("pgbouncer", pooler);
        let url = pooler.url_of(db.url().rsplit('/').next().unwrap());
        Self { db, url, _pooler: pooler }
    }

    /// Connects as an application would. PgBouncer rejects the `extra_float_digits` startup parameter.
    async fn connect(&self) -> PgConnection {
        self.url.parse::<PgConnectOptions>().unwrap().extra_float_digits(None).connect().await.unwrap()
    }

    /// Commits `events` events from concurrent producers, alternating between the library and the SQL function.
    async fn produce(&self, events: usize) -> Vec<EventId> {
        let mut producers = JoinSet::new();
        for producer in 0..8 {
            let mut conn = self.connect().await;
            producers.spawn(async move {
                let outbox = Outbox::default().without_named_statements();
                let mut written = Vec::new();
                for number in 0..events / 8 {
                    let mut tx = conn.begin().await.unwrap();
                    let id = Uuid::now_v7();
                    if number.is_multiple_of(2) {
                        let aggregate = format!("{producer}-{}", number % 5);
                        outbox.enqueue(&mut tx, &event(id, &aggregate, 1)).await.unwrap();
                    } else {
                        let call = format!("SELECT outbox.enqueue('order', 'x', 'y', '1', event_id => '{id}')");
                        run(&mut tx, &call).await;
                    }
                    tx.commit().await.unwrap();
                    written.push(EventId::from_uuid(id));
                }
                written
            });
        }
        producers.join_all().await.into_iter().flatten().collect()
    }
}

fn text(output: &std::process::Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

async fn delivered(relays: &[&str], relay: &Relay, events: &[EventId]) {
    until("all events are delivered", || async {
        let output = relays.iter().fold(relay.output(), |all, more| all + more);
        events.iter().all(|id| output.contains(&id.to_string()))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_and_commands_work_through_transaction_pooler() {
    let pooled = Pooled::start("pooler");
    let config = RelayConfig::new(&pooled.url);
    let config = config.with_short_lease().with("route.0.stdout", "{}");
    migrate::down(&mut pooled.connect().await, &SchemaName::default(), 0).await.unwrap();
    text(&config.call(&["migrate", "up"]));
    assert!(migrate::status(&mut pooled.connect().await, &SchemaName::default()).await.unwrap().is_current());
    until("the check warns about the pooler", async || {
        let report = text(&config.call(&["check", "--connect"]));
        report.contains("warning: database.url: ") && report.contains("set database.listen_url")
    })
    .await;

    // Without `listen_url` the relays poll. One of them is killed during delivery.
    let (first, second) = (config.start().await, config.start().await);
    let events = if is_full() { 1_600 } else { 160 };
    let early = pooled.produce(events).await;
    // Pause the relay before reading its output, so that it cannot print more events before the kill.
    first.pause();
    let before = first.output();
    first.kill9().await;
    let late = pooled.produce(events).await;
    delivered(&[&before], &second, &late).await;
    until("the outbox is empty", || async { pooled.db.count("events").await == 0 }).await;
    delivered(&[&before], &second, &early).await;
    assert!(second.logged("set database.listen_url") == 1, "{}", second.log_text());

    // Operator commands also work through the pooler.
    let dead = "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload,
                       created_at, attempts, reason_kind, reason)
                SELECT n, gen_random_uuid(), 'a', 'b', 'c', '1', now(), 1, 'rejected', 'x'
                  FROM generate_series(1, 20) AS n RETURNING event_id";
    let rows = pooled.connect().await.fetch_all(sqlx::raw_sql(dead)).await.unwrap();
    let ids = rows.iter().map(|row| EventId::from_uuid(sqlx::Row::get(row, 0))).collect::<Vec<_>>();
    assert!(text(&config.call(&["status"])).contains("dead letters    20\n"));
    assert_eq!(text(&config.call(&["dead-letters", "list"])).lines().count(), 20);
    text(&config.call(&["dead-letters", "show", &ids[0].to_string()]));
    text(&config.call(&["dead-letters", "redrive", "--all", "--reason", "mended"]));
    delivered(&[], &second, &ids).await;
    let written = text(&config.call(&[
        "enqueue",
        "--aggregate-type",
        "a",
        "--aggregate-id",
        "b",
        "--event-type",
        "c",
        "--payload",
        "1",
    ]));
    until("the event is delivered", || async { second.output().contains(written.trim()) }).await;
    assert_eq!(second.stop().await, Some(0));

    // The doorbell check must always detect the pooler. The server sessions that a check gets depend on how many
    // checks run at once, so try several levels of concurrency.
    let doorbell = Doorbell::new(&PgConfig::new(&pooled.url), seconds(60)).unwrap();
    for together in [1, 2, 3, 4].repeat(if is_full() { 10 } else { 3 }) {
        let started = Instant::now();
        for checked in join_all((0..together).map(|_| doorbell.check())).await {
            // A check that waits for 2 s may fail with a timeout instead.
            let error = checked.unwrap_err().to_string();
            assert!(error.contains("shares its session") || started.elapsed() >= seconds(2), "{error}");
        }
    }

    // No locks or `LISTEN` subscriptions remain in the pooled sessions.
    assert_eq!(pooled.db.number(ADVISORY_LOCKS).await, 0);
    let mut conn = pooled.connect().await;
    for _ in 0..8 {
        let channels = "SELECT count(*) FROM pg_listening_channels()";
        assert_eq!(sqlx::Row::get::<i64, _>(&conn.fetch_one(sqlx::raw_sql(channels)).await.unwrap(), 0), 0);
    }

    // With a direct `listen_url`, an idle relay sleeps until a commit notifies it.
    let config = config.with("database.listen_url", &pooled.db.url()).with("relay.poll_interval", "1h");
    until("the check passes", async || !text(&config.call(&["check", "--connect"])).contains("polls")).await;
    let relay = config.start().await;
    for _ in 0..3 {
        until("the relay sleeps", || async { pooled.db.number(ADVISORY_LOCKS).await == 1 }).await;
        let events = pooled.produce(8).await;
        delivered(&[], &relay, &events).await;
    }
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn order_at_commit_works_through_transaction_pooler() {
    let pooled = Pooled::start("pooler_order");
    let config = RelayConfig::new(&pooled.url).with("route.0.stdout", "{}");
    expect(call(&config, "migrate up"), 0, &[]);
    let mut slow = pooled.connect().await;
    let mut fast = pooled.connect().await;

    // Producers get the server sessions of earlier producers, and of a command whose inserts keep their row IDs.
    for _ in 0..2 {
        expect(call(&config, "dead-letters redrive --all"), 0, &[]);
        let in_lock_order = race(&mut slow, &mut fast).await;
        assert_eq!(drain(&config), in_lock_order);
    }
}

/// Delivers ten events one at a time, and returns the statements that the relay sent meanwhile.
async fn statements_of_a_trickle(db: &Database, relay: &Relay, tap: &Tap) -> Vec<String> {
    let mut conn = db.connect().await;
    for _ in 0..10 {
        delivered(&[], relay, &[crate::fixtures::doorbell::enqueue(&mut conn).await]).await;
    }
    tap.take()
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_through_a_pooler_are_prepared_once_per_backend() {
    let pooled = Pooled::start("pooler_plans");
    let tap = Tap::start(&pooled.url).await;
    let config = RelayConfig::new(&tap.url(&pooled.url)).with("database.listen_url", &pooled.db.url());
    let relay = config.with("route.0.stdout", "{}").start().await;
    // A read whose text is sent may be planned. That ends once each of the pooler's backends has been met.
    until("ten reads only execute their plans", async || {
        let statements = statements_of_a_trickle(&pooled.db, &relay, &tap).await;
        let count = |text: &str| statements.iter().filter(|statement| statement.contains(text)).count();
        count("READ ONLY;\nEXECUTE outbox_") >= 10 && count("AS processes") == 0
    })
    .await;
}

/// The proxy stands in for a pooler that disconnects clients who use SQL `PREPARE`.
#[tokio::test(flavor = "multi_thread")]
async fn reads_are_unprepared_after_a_pooler_refuses_prepare() {
    let db = Database::shared("pooler_refusing");
    let refuses = |statement: &str| statement.contains("PREPARE outbox_");
    let tap = Tap::refusing(&db.url(), refuses).await;
    let relay = RelayConfig::new(&tap.url(&db.url())).with("route.0.stdout", "{}").start().await;
    let statements = statements_of_a_trickle(&db, &relay, &tap).await;
    assert_eq!(statements.iter().filter(|statement| refuses(statement)).count(), 1);
}
