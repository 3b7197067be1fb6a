//! Runs every operation that locks rows concurrently. All statements lock in the same order, so none deadlocks.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use outbox_core::{
    Capabilities, Confirmed, Envelope, ErrorKind, EventId, PublishError, PublishReport, Publisher, Store as _,
    StoreErrorKind,
};
use outbox_fixtures::committed;
use outbox_pg::dead_letters::{self, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{
    Outbox, Partition, PgConfig, PgStore, Retention, SchemaName, blocked, history, migrate, retention, status,
};
use outbox_relay::OnDead;
use sqlx::{Connection as _, PgConnection};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::embedded::{Embedded, config, quiet_relay};
use crate::fixtures::load::{self, Load, event};
use crate::fixtures::recorder::Recorder;

const RELAYS: usize = 8;

/// Fails or rejects a random 25% of events until failures are switched off.
#[derive(Debug)]
struct Flaky {
    recorder: Arc<Recorder>,
    is_healthy: AtomicBool,
}

#[async_trait]
impl Publisher for Flaky {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.recorder.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        for (index, event) in events.iter().enumerate() {
            let refused = match fastrand::u8(0..20) {
                _ if self.is_healthy.load(Relaxed) => None,
                0..4 => Some(ErrorKind::Failed),
                4 => Some(ErrorKind::Rejected),
                _ => None,
            };
            let outcome = match refused {
                Some(kind) => Err(PublishError::new(kind, "injected failure")),
                None => self.recorder.publish(std::slice::from_ref(event)).await.into_outcomes(1).remove(0),
            };
            report.set(index, outcome);
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

/// Runs relays one after another for a few seconds each. Every second relay is aborted instead of shut down.
async fn relays(url: String, number: usize, publisher: Arc<Flaky>, end: CancellationToken) {
    let mut generation = 0_usize;
    while !end.is_cancelled() {
        generation += 1;
        let mut config = config();
        (config.lease, config.poll_interval, config.max_attempts) = (seconds(3), Duration::from_millis(50), 2);
        (config.retry_initial, config.retry_max) = (Duration::from_millis(5), Duration::from_millis(20));
        config.on_dead = if number.is_multiple_of(2) { OnDead::Block } else { OnDead::Continue };
        let store = Arc::new(PgStore::new(&PgConfig::new(url.as_str()), "moody").unwrap().with_history());
        let relay = quiet_relay(store).publish(config, Arc::clone(&publisher)).build().unwrap();
        let shutdown = CancellationToken::new();
        let mut running = JoinSet::new();
        running.spawn(relay.run(shutdown.clone().cancelled_owned()));
        let lifetime = Duration::from_millis(fastrand::u64(if is_full() { 2_000..8_000 } else { 1_000..4_000 }));
        tokio::select! {
            ended = running.join_next() => panic!("a relay exited unexpectedly: {ended:?}"),
            () = pass(lifetime) => {}
            () = end.cancelled() => {}
        }
        if (generation + number).is_multiple_of(2) {
            running.abort_all();
        } else {
            shutdown.cancel();
            running.join_next().await.unwrap().unwrap().unwrap();
        }
    }
}

/// Runs random operator and maintenance actions until `end`.
async fn operate(url: String, end: CancellationToken, done: Arc<AtomicU64>) {
    let (schema, all, operator) = (SchemaName::default(), Selector::default(), Operator::default());
    let mut conn = PgConnection::connect(&url).await.unwrap();
    let store = PgStore::new(&PgConfig::new(url.as_str()), "promoting").unwrap();
    let outbox = Outbox::default();
    while !end.is_cancelled() {
        let affected = match fastrand::u8(0..9) {
            0 => {
                dead_letters::redrive(&mut conn, &schema, &all, &operator, Redriven::SameId, 0, 500)
                    .await
                    .unwrap()
                    .affected
            }
            1 => blocked::retry(&mut conn, &schema, &all, &operator, 0).await.unwrap().affected,
            2 => blocked::skip(&mut conn, &schema, &all, &operator, 0).await.unwrap().affected,
            3 => {
                let found = history::find(&mut conn, &schema, &all, 0, 50, seconds(10)).await.unwrap();
                let moved = history::replay(&mut conn, &schema, &all, &operator, Redriven::SameId, &found).await;
                moved.unwrap().unwrap_or(0) as u64
            }
            4 => {
                let long_ago = SystemTime::now() - seconds(86_400);
                match retention::purge(&mut conn, &schema, long_ago, &operator, 0).await {
                    Ok(purged) => purged.events,
                    // Tolerate `lock_not_available` (55P03), because `purge` fails instead of waiting for a lock.
                    Err(error) if error.sqlstate() == Some("55P03") => 0,
                    Err(error) => panic!("{error}"),
                }
            }
            5 => {
                let delay = Duration::from_millis(fastrand::u64(0..50));
                for _ in 0..20 {
                    committed!(&mut conn, |tx| outbox.enqueue_in(tx, delay, &event(Uuid::now_v7(), "later", 1)))
                        .await
                        .unwrap();
                }
                20
            }
            6 => store.promote("orders").await.unwrap().events,
            7 => u64::from(migrate::status(&mut conn, &schema).await.unwrap().is_current()),
            _ => status::status(&mut conn, &schema).await.unwrap().pending.count.rows,
        };
        done.fetch_add(affected, Relaxed);
        tokio::task::yield_now().await;
    }
}

/// Inserts blocked events and deletes them from two stores at once, in different orders. This simulates former bucket
/// owners that receive late acknowledgements. The test does not expect these events to be delivered.
async fn confirm_late(url: String, end: CancellationToken) {
    const BLOCKED: &str = "
        WITH written AS (
          INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
          SELECT 'spent', n % 7, 'spent', '1' FROM generate_series(1, 100) AS n RETURNING *
        )
        INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, blocked)
        SELECT id, event_id, bucket, aggregate_type, aggregate_id, 1, true FROM written RETURNING id, event_id";
    let mut conn = PgConnection::connect(&url).await.unwrap();
    let store = || PgStore::new(&PgConfig::new(url.as_str()), "late").unwrap();
    let (one, other) = (store(), store().with_history());
    while !end.is_cancelled() {
        let rows: Vec<(i64, Uuid)> = sqlx::query_as(BLOCKED).fetch_all(&mut conn).await.unwrap();
        let confirmed =
            |(id, event_id)| Confirmed { id, event_id: EventId::from_uuid(event_id), retried: true, locked: false };
        let forwards: Vec<Confirmed> = rows.into_iter().map(confirmed).collect();
        let mut shuffled = forwards.clone();
        fastrand::shuffle(&mut shuffled);
        tokio::join!(settle(&one, &forwards), settle(&other, &shuffled));
    }
}

/// Settles the events, retrying as a relay does. While a history partition is being created, PostgreSQL rejects
/// concurrent inserts into the default partition; the next attempt succeeds.
async fn settle(store: &PgStore, confirmed: &[Confirmed]) {
    while let Err(error) = store.settle("orders", confirmed).await {
        let is_moved = format!("{error:?}").contains("violates partition constraint");
        assert!(error.kind() == StoreErrorKind::Failed && is_moved, "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_relay_and_operator_actions_do_not_deadlock() {
    let db = Database::shared("deadlocks");
    let length = if is_full() { seconds(600) } else { seconds(4) };
    load::prepare(&db).await;
    let recorder = Recorder::new();
    let end = CancellationToken::new();
    let publisher = Arc::new(Flaky { recorder: Arc::clone(&recorder), is_healthy: AtomicBool::new(false) });
    let mut working = JoinSet::new();
    for number in 0..RELAYS {
        working.spawn(relays(db.url(), number, Arc::clone(&publisher), end.clone()));
    }
    let done = Arc::new(AtomicU64::new(0));
    for _ in 0..3 {
        working.spawn(operate(db.url(), end.clone(), Arc::clone(&done)));
    }
    for _ in 0..2 {
        working.spawn(confirm_late(db.url(), end.clone()));
    }
    let mut retaining = JoinSet::new();
    for _ in 0..2 {
        let retention = Retention::new(&PgConfig::new(db.url())).unwrap();
        let retention = retention.with_history(seconds(86_400), Partition::Day).with_dead_letters(seconds(86_400));
        retaining.spawn(async move { retention.run().await });
    }
    let mut writers = load::spawn(&db.url(), &Load { writers: 4, ..Load::ordinary(usize::MAX) });
    pass(length).await;
    until("writers, relays and operators have made progress", async || {
        if let Some(ended) = working.try_join_next() {
            panic!("a task ended early: {ended:?}");
        }
        db.number("SELECT count(*) FROM ledger").await > 100 && recorder.distinct() > 0 && done.load(Relaxed) > 100
    })
    .await;
    end.cancel();
    while let Some(ended) = working.join_next().await {
        ended.unwrap();
    }
    writers.shutdown().await;
    retaining.shutdown().await;

    // Drain the outbox with failures switched off, redriving dead letters and retrying blocked events.
    publisher.is_healthy.store(true, Relaxed);
    db.expire_leases().await;
    let last = Embedded::alone(&db.url(), config(), &publisher).await;
    let (schema, all, operator) = (SchemaName::default(), Selector::default(), Operator::default());
    until("all events are delivered", || async {
        let mut conn = db.connect().await;
        dead_letters::redrive(&mut conn, &schema, &all, &operator, Redriven::SameId, 0, 1_000).await.unwrap();
        blocked::retry(&mut conn, &schema, &all, &operator, 0).await.unwrap();
        (db.count("events").await, db.count("dead_letters").await) == (0, 0)
    })
    .await;
    last.stop().await;
    let verdict = load::history(&db).await.judge(recorder.arrivals());
    println!("{verdict}; operators changed {}", done.load(Relaxed));
    assert_eq!(verdict.lost, 0, "{verdict}");
    // Wait for all sessions to end before reading the deadlock count, because a session may not report its
    // statistics until then.
    let sessions = "SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database()";
    until("all sessions have ended", || async { db.number(sessions).await == 0 }).await;
    let deadlocks = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()";
    assert_eq!(db.number(deadlocks).await, 0);
}
