//! Outbox rows locked by a forgotten open transaction delay only their own events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use outbox_pg::{PgConfig, PgStore};
use outbox_testkit::memory::{MemoryPublisher, Scripted};
use tokio_util::sync::CancellationToken;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, seconds, until};
use crate::fixtures::embedded::{config, quiet_relay};
use crate::fixtures::recorder::Recorder;

/// Writes several windows of events while two rows are locked. Only the locked rows stay in the table.
async fn deliver_past_locked_rows(name: &str, keeps_history: bool) {
    let rounds = if is_full() { 5 } else { 2 };
    let db = Database::shared(name);
    let fill = |events: usize| {
        format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
             SELECT 'order', n % 100, 'changed', '1' FROM generate_series(1, {events}) AS n"
        )
    };
    let (mut conn, mut reader, mut deleter) = (db.connect().await, db.connect().await, db.connect().await);
    run(&mut conn, &fill(10)).await;
    run(&mut reader, "BEGIN; SELECT FROM outbox.events WHERE id = 3 FOR UPDATE").await;
    run(&mut deleter, "BEGIN; DELETE FROM outbox.events WHERE id = 7").await;

    let (recorder, shutdown) = (Recorder::new(), CancellationToken::new());
    let store = PgStore::new(&PgConfig::new(db.url()), "locked").unwrap();
    let store = if keeps_history { store.with_history() } else { store };
    let mut config = config();
    config.window = 500;
    let relay = quiet_relay(Arc::new(store)).publish(config, Arc::clone(&recorder)).build().unwrap();
    let health = relay.health().routes()[0].clone();
    let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    for round in 1..=rounds {
        run(&mut conn, &fill(2_000)).await;
        recorder.wait_distinct(10 + round * 2_000).await;
        until("all other events are deleted", || async { db.count("events").await == 2 }).await;
    }
    until("the status reports the locked events", || async { health.status().locked == 2 }).await;
    until("the relay is ready", || async { health.status().not_ready().is_none() }).await;
    run(&mut reader, "ROLLBACK").await;
    run(&mut deleter, "ROLLBACK").await;
    until("the unlocked events are deleted", || async { db.count("events").await == 0 }).await;
    shutdown.cancel();
    running.await.unwrap().unwrap();
    let all = 10 + rounds * 2_000;
    assert_eq!((recorder.distinct(), recorder.arrivals().len()), (all, all), "no event is duplicated");
    let copies = "SELECT count(DISTINCT event_id) FROM outbox.history";
    let kept = if keeps_history { i64::try_from(all).unwrap() } else { 0 };
    assert_eq!((db.number(copies).await, db.count("history").await), (kept, kept));
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_events_do_not_block_other_events() {
    deliver_past_locked_rows("locked", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_events_are_copied_to_history_once() {
    deliver_past_locked_rows("locked_history", true).await;
}

/// An operator's uncommitted `UPDATE` locks all retry rows. The relay can still record the failures of other events.
#[tokio::test(flavor = "multi_thread")]
async fn locked_retry_rows_delay_only_their_events() {
    let db = Database::shared("locked_retries");
    let fill = |aggregate: &str, events: usize| {
        format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
             SELECT 'order', '{aggregate}' || n, 'changed', '1' FROM generate_series(1, {events}) AS n"
        )
    };
    // The first five events keep failing, and so keep their retry rows, until those rows are locked.
    static IS_LOCKED: AtomicBool = AtomicBool::new(false);
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, nth| {
        let awaits_lock = event.aggregate_id.starts_with("bad one") && !IS_LOCKED.load(Relaxed);
        let fails = awaits_lock || event.aggregate_id.starts_with("bad") && nth <= 2;
        if fails { Scripted::fail(outbox_core::ErrorKind::Failed) } else { Scripted::Confirm }
    }));
    let mut config = config();
    (config.retry_initial, config.retry_max) = (seconds(1), seconds(1));
    (config.window, config.max_attempts) = (100, 1_000);
    let store = Arc::new(PgStore::new(&PgConfig::new(db.url()), "locked").unwrap());
    let relay = quiet_relay(store).publish(config, Arc::clone(&publisher)).build().unwrap();
    let (health, shutdown) = (relay.health().routes()[0].clone(), CancellationToken::new());
    let running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    let (mut conn, mut operator) = (db.connect().await, db.connect().await);
    run(&mut conn, &fill("bad one ", 5)).await;
    until("five events have retry rows", || async { db.count("retries").await == 5 }).await;
    run(&mut operator, "BEGIN; UPDATE outbox.retries SET next_attempt_at = now()").await;
    IS_LOCKED.store(true, Relaxed);
    let rounds = if is_full() { 5 } else { 2 };
    for round in 0..rounds {
        run(&mut conn, &fill(&format!("good {round} "), 300)).await;
        run(&mut conn, &fill(&format!("bad {round} "), 10)).await;
        until("all other events are delivered", || async { db.count("events").await == 5 }).await;
    }
    until("the status reports the locked events", || async { health.status().locked == 5 }).await;
    run(&mut operator, "ROLLBACK").await;
    until("the unlocked events are delivered", || async { db.count("events").await == 0 }).await;
    assert_eq!((db.count("retries").await, publisher.view(|view| view.copies())), (0, 0));
    shutdown.cancel();
    running.await.unwrap().unwrap();
}
