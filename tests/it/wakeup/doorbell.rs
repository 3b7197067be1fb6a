//! An idle relay sleeps until a commit notifies it. Fallback polling is set to an hour, so only the doorbell wakes it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use outbox_core::Event as _;
use outbox_pg::{Doorbell, Outbox, PgConfig, SchemaName, migrate};
use sqlx::Connection as _;
use sqlx::postgres::{PgListener, PgNotification};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::doorbell::{DOORBELL_LOCKS, DoorbellRelay, FALLBACK, enqueue, wait_asleep};
use crate::fixtures::load::event;
use crate::fixtures::recorder::Recorder;
use crate::fixtures::relay::RelayConfig;

/// Commits bursts of one to four concurrent transactions. Each burst starts after the previous one was delivered, so a
/// later notification cannot mask a missed one.
async fn assert_no_missed_wakeup(relays: usize) {
    let db = Database::shared(&format!("doorbell_{relays}"));
    let recorder = Recorder::new();
    let relays: Vec<DoorbellRelay> =
        (0..relays).map(|_| DoorbellRelay::start(&PgConfig::new(db.url()), &recorder)).collect();
    wait_asleep(&db).await;
    let commits: usize = if is_full() { 100_000 } else { 300 };
    let mut conns = Vec::new();
    for _ in 0..4 {
        conns.push(db.connect().await);
    }
    let (mut committed, mut slowest, begun) = (0, Duration::ZERO, Instant::now());
    while committed < commits {
        let burst = fastrand::usize(1..=4);
        // Vary the delay so that commits occur both while the relay is still awake and after it has gone to sleep.
        pass(Duration::from_micros(fastrand::u64(0..if fastrand::bool() { 2_000 } else { 40_000 }))).await;
        let mut writers = JoinSet::new();
        for mut conn in conns.drain(..burst) {
            writers.spawn(async move {
                let id = if fastrand::bool() {
                    enqueue(&mut conn).await
                } else {
                    let mut tx = conn.begin().await.unwrap();
                    let id = enqueue(&mut tx).await;
                    tokio::task::yield_now().await;
                    tx.commit().await.unwrap();
                    id
                };
                (conn, id, Instant::now())
            });
        }
        while let Some(written) = writers.join_next().await {
            let (conn, id, at) = written.unwrap();
            slowest = slowest.max(recorder.wait_for(id).await.saturating_duration_since(at));
            conns.push(conn);
            committed += 1;
        }
    }
    println!("{committed} commits in {:?}, the slowest was delivered after {slowest:?}", begun.elapsed());
    assert_eq!((recorder.arrivals().len(), recorder.distinct()), (committed, committed));
    for relay in relays {
        relay.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn no_commit_is_missed_by_one_sleeping_relay() {
    assert_no_missed_wakeup(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_commit_is_missed_by_three_sleeping_relays() {
    assert_no_missed_wakeup(3).await;
}

/// A route with an unavailable broker never becomes idle, so its process never sleeps and producers stop notifying. The
/// other routes must still poll.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_route_does_not_stop_other_routes_from_polling() {
    let db = Database::shared("doorbell_held_up");
    let config = RelayConfig::new(&db.url());
    let config = config.with("route.0.name", "away").with("route.0.match.aggregate_type", "away");
    let config = config.with("route.0.rabbitmq.url", "amqp://127.0.0.1:1").with("route.0.batch_size", "10");
    let config = config.with("route.0.rabbitmq.exchange", "away");
    let config = config.with("route.1.name", "rest").with("route.1.stdout", "{}").with("relay.poll_interval", "1s");
    let relay = config.start().await;
    wait_asleep(&db).await;
    db.psql("SELECT outbox.enqueue('away', n::text, 'x', '1') FROM generate_series(1, 2000) AS n");
    let arrives = async |id: &str| {
        db.psql(&format!("SELECT outbox.enqueue('order', '{id}', 'x', '1')"));
        until(id, || async { relay.output().contains(id) }).await;
    };
    for number in 0..3 {
        arrives(&format!("rung-{number}")).await;
    }
    db.psql("DROP TRIGGER outbox_doorbell ON outbox.events");
    for number in 0..3 {
        arrives(&format!("found-{number}")).await;
    }
    relay.stop().await;
}

/// Returns a notification that the server has already sent, without waiting for one.
async fn next_notification(listener: &mut PgListener) -> Option<PgNotification> {
    sqlx::query("SELECT 1").execute(&mut *listener).await.unwrap();
    listener.next_buffered()
}

/// Producers notify only while a relay holds the doorbell lock, which the relay releases as soon as it wakes.
#[tokio::test(flavor = "multi_thread")]
async fn commits_notify_only_while_a_relay_sleeps() {
    let db = Database::shared("doorbell_rings");
    let recorder = Recorder::new();
    let mut conn = db.connect().await;
    let events = number(&mut conn, "SELECT 'outbox.events'::regclass::oid::bigint").await;
    let mut listener = PgListener::connect(&db.url()).await.unwrap();
    listener.listen(&format!("outbox_{events}")).await.unwrap();
    // No relay is listening yet, so these commits send no notification.
    for _ in 0..20 {
        enqueue(&mut conn).await;
    }
    assert!(next_notification(&mut listener).await.is_none());
    let relay = DoorbellRelay::start(&PgConfig::new(db.url()), &recorder);
    recorder.wait_distinct(20).await;
    // The relay may release the lock again before a commit.
    let mut notification = None;
    until("a commit notifies the sleeping relay", async || {
        wait_asleep(&db).await;
        recorder.wait_for(enqueue(&mut conn).await).await;
        notification = next_notification(&mut listener).await;
        notification.is_some()
    })
    .await;
    let notification = notification.unwrap();
    let (numbers, event_type) = notification.payload().split_once('\n').unwrap();
    let [transaction, bucket, aggregate_type] = numbers.split(' ').collect::<Vec<_>>()[..] else { panic!("{numbers}") };
    assert!(transaction.parse::<u64>().is_ok() && bucket.parse::<u8>().unwrap() < 64, "{numbers}");
    let sent = event(Uuid::nil(), "any", 1);
    assert_eq!((aggregate_type, event_type), (&*sent.aggregate_type(), &*sent.event_type()), "no ID and no data");
    relay.stop().await;
}

/// A listener inside a transaction would let the notification queue fill up, after which producers could not commit.
#[tokio::test(flavor = "multi_thread")]
async fn listener_never_holds_a_long_transaction() {
    const LISTENERS: &str =
        "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND granted
                              AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    let db = Database::shared("doorbell_listener");
    let recorder = Recorder::new();
    let relay = DoorbellRelay::start(&PgConfig::new(db.url()), &recorder);
    wait_asleep(&db).await;
    let mut conn = db.connect().await;
    let listener = number(&mut conn, &LISTENERS.replace("pid", "pid::bigint")).await;
    let mut writers = JoinSet::new();
    for _ in 0..16 {
        let mut conn = db.connect().await;
        let recorder = Arc::clone(&recorder);
        writers.spawn(async move {
            loop {
                let id = enqueue(&mut conn).await;
                recorder.wait_for(id).await;
            }
        });
    }

    // The writers keep the relay busy, so a transaction that lasts as long as the load would never end.
    let in_transaction = format!("SELECT count(xact_start) FROM pg_stat_activity WHERE pid = {listener}");
    for step in 1..=if is_full() { 3_200 } else { 10 } {
        recorder.wait_distinct(step * 100).await;
        until("the listener is outside a transaction", async || number(&mut conn, &in_transaction).await == 0).await;
    }
    let used = "SELECT (pg_notification_queue_usage() * 1000)::bigint";
    until("the notification queue is nearly empty", async || number(&mut conn, used).await == 0).await;
    writers.shutdown().await;
    relay.stop().await;
}

/// Uses a large transaction, long aggregate IDs and a schema name of maximum length.
#[tokio::test(flavor = "multi_thread")]
async fn doorbell_does_not_fail_large_producer_transaction() {
    let db = Database::shared("doorbell_limits");
    let schema: SchemaName = "s".repeat(63).parse().unwrap();
    let mut conn = db.connect().await;
    migrate::up(&mut conn, &schema).await.unwrap();
    let recorder = Recorder::new();
    let relay = DoorbellRelay::start(&PgConfig::new(db.url()).with_schema(schema.clone()), &recorder);
    wait_asleep(&db).await;
    let mut tx = conn.begin().await.unwrap();
    let events: Vec<_> = (0..10_000).map(|n| event(Uuid::now_v7(), &format!("{n:0>250}"), 1)).collect();
    let outbox = Outbox::new(schema);
    outbox.enqueue_many(&mut tx, &events).await.unwrap();
    for _ in 0..100 {
        outbox.enqueue(&mut tx, &event(Uuid::now_v7(), "one by one", 1)).await.unwrap();
    }
    tx.commit().await.unwrap();
    recorder.wait_distinct(10_100).await;
    relay.stop().await;
}

/// The server repeatedly terminates the listener session while producers commit.
#[tokio::test(flavor = "multi_thread")]
async fn terminated_listener_reconnects_without_stalling_delivery() {
    let db = Database::shared("doorbell_lost");
    let recorder = Recorder::new();
    let mut conn = db.connect().await;
    let relay = DoorbellRelay::start(&PgConfig::new(db.url()), &recorder);
    let rounds = if is_full() { 3 } else { 2 };
    for _ in 0..rounds {
        wait_asleep(&db).await;
        run(
            &mut conn,
            "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'
               AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
        )
        .await;
        let id = enqueue(&mut conn).await;
        recorder.wait_for(id).await;
    }
    relay.stop().await;
}

/// If notifications cannot reach the relay, it polls and does not take the doorbell lock.
#[tokio::test(flavor = "multi_thread")]
async fn relay_falls_back_to_polling_if_notifications_do_not_arrive_or_the_trigger_is_missing() {
    let db = Database::shared("doorbell_none");
    let other = Database::shared("doorbell_elsewhere");
    let mut conn = db.connect().await;
    // Listen on a different database, which receives no notifications.
    let elsewhere = PgConfig::new(db.url()).with_listen_url(other.url());
    let error = Doorbell::new(&elsewhere, FALLBACK).unwrap().check().await.unwrap_err();
    assert!(error.lacks_notifications() && !error.lacks_trigger(), "{error}");
    let recorder = Recorder::new();
    let relay = DoorbellRelay::start(&elsewhere, &recorder);
    for _ in 0..3 {
        let id = enqueue(&mut conn).await;
        recorder.wait_for(id).await;
    }
    assert_eq!((db.number(DOORBELL_LOCKS).await, other.number(DOORBELL_LOCKS).await), (0, 0));
    relay.stop().await;
    assert!(migrate::remove_doorbell(&mut conn, &SchemaName::default()).await.unwrap());
    assert!(!migrate::remove_doorbell(&mut conn, &SchemaName::default()).await.unwrap());
    let error = Doorbell::new(&PgConfig::new(db.url()), FALLBACK).unwrap().check().await.unwrap_err();
    assert!(error.lacks_trigger() && !error.lacks_notifications(), "{error}");
    let relay = DoorbellRelay::start(&PgConfig::new(db.url()), &recorder);
    for _ in 0..3 {
        let id = enqueue(&mut conn).await;
        recorder.wait_for(id).await;
    }
    assert_eq!(db.number(DOORBELL_LOCKS).await, 0);
    // The relay detects the restored trigger without a restart.
    assert!(migrate::add_doorbell(&mut conn, &SchemaName::default()).await.unwrap());
    wait_asleep(&db).await;
    relay.stop().await;
}

/// A sleeping relay periodically checks that the doorbell trigger still exists on the same table.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn sleeping_relay_detects_dropped_or_recreated_trigger() {
    let db = Database::shared("doorbell_gone");
    let (mut conn, schema, recorder) = (db.connect().await, SchemaName::default(), Recorder::new());
    let relay = DoorbellRelay::with_fallback(&PgConfig::new(db.url()), &recorder, seconds(2));
    wait_asleep(&db).await;
    assert!(migrate::remove_doorbell(&mut conn, &schema).await.unwrap());
    until("the relay polls", || async { db.number(DOORBELL_LOCKS).await == 0 }).await;
    assert!(migrate::add_doorbell(&mut conn, &schema).await.unwrap());
    wait_asleep(&db).await;
    // Recreate the table with a new OID, as restoring a dump would.
    migrate::down(&mut conn, &schema, 0).await.unwrap();
    migrate::up(&mut conn, &schema).await.unwrap();
    let ours = format!("{DOORBELL_LOCKS} AND objid = 'outbox.events'::regclass");
    until("the relay holds the new table's doorbell lock", || async { db.number(&ours).await == 1 }).await;
    let id = enqueue(&mut conn).await;
    recorder.wait_for(id).await;
    relay.stop().await;
}

/// The doorbell trigger of earlier schema versions uses a different advisory lock key, so it would not wake a relay. A
/// relay must therefore not sleep while that trigger is installed.
#[tokio::test(flavor = "multi_thread")]
async fn migration_replaces_old_trigger_and_keeps_its_enabled_state() {
    const BEFORE: i64 = 20_261_218_000_001;
    let db = Database::shared("doorbell_earlier");
    let (mut conn, schema, recorder) = (db.connect().await, SchemaName::default(), Recorder::new());
    migrate::down(&mut conn, &schema, BEFORE).await.unwrap();
    let relay = DoorbellRelay::start(&PgConfig::new(db.url()), &recorder);
    // The relay requires the current schema, and starts delivering after the migration.
    let early = enqueue(&mut conn).await;
    migrate::up(&mut conn, &schema).await.unwrap();
    recorder.wait_for(early).await;
    wait_asleep(&db).await;
    let id = enqueue(&mut conn).await;
    recorder.wait_for(id).await;
    relay.stop().await;
    let state = "SELECT ascii(tgenabled)::bigint FROM pg_trigger WHERE tgname = 'outbox_doorbell'";
    for (order, state_after) in [("DISABLE", b'D'), ("ENABLE ALWAYS", b'A')] {
        migrate::down(&mut conn, &schema, BEFORE).await.unwrap();
        run(&mut conn, &format!("ALTER TABLE outbox.events {order} TRIGGER outbox_doorbell")).await;
        migrate::up(&mut conn, &schema).await.unwrap();
        assert_eq!(db.number(state).await, i64::from(state_after), "{order}");
    }
}

/// The binary uses the doorbell by default, and `check` reports a mismatch between the trigger and the configuration.
#[tokio::test(flavor = "multi_thread")]
async fn binary_uses_doorbell_by_default_and_check_reports_a_broken_doorbell_setup() {
    let db = Database::shared("doorbell_binary");
    let config = RelayConfig::new(&db.url());
    let other = Database::shared("doorbell_deaf");
    let config = config.with("route.0.stdout", "{}").with("relay.poll_interval", "1h");
    let check = |config: &RelayConfig| String::from_utf8(config.call(&["check", "--connect"]).stdout).unwrap();
    let relay = config.start().await;
    wait_asleep(&db).await;
    let id = enqueue(&mut db.connect().await).await;
    until("the event is printed", || async { relay.output().contains(&id.to_string()) }).await;
    until("the check finds no problem", async || !check(&config).contains("rings")).await;
    assert!(check(&config.clone().with("relay.wakeup", "poll")).contains("migrate up --no-doorbell"));
    // Listening on another database simulates a pooler that does not forward notifications.
    let report = check(&config.clone().with("database.listen_url", &other.url()));
    assert!(report.contains("warning: database.listen_url: ") && report.contains("behind a pooler"), "{report}");
    let up = config.call(&["migrate", "up", "--no-doorbell"]);
    assert!(String::from_utf8_lossy(&up.stdout).contains("doorbell trigger removed"), "{up:?}");
    // A plain `migrate up`, as run at every deployment, does not restore the trigger.
    for (args, is_missing) in [(&["migrate", "up"][..], true), (&["migrate", "up", "--doorbell"], false)] {
        let up = config.call(args);
        assert!(up.status.success(), "{up:?}");
        assert_eq!(check(&config).contains("the doorbell trigger is missing"), is_missing, "{}", check(&config));
    }
    assert!(relay.is_alive());
}
