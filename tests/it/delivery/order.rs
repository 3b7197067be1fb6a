//! An embedded relay delivers concurrently written events once and in order.

use std::collections::HashSet;

use outbox_core::{EventId, NewEvent, Payload};
use outbox_pg::Outbox;
use sqlx::Connection as _;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, seconds, until};
use crate::fixtures::embedded::{Embedded, config};
use crate::fixtures::load::{self, Load};
use crate::fixtures::recorder::Recorder;

/// Asserts that all events arrive once and in order, without retries or help from the full sweep.
async fn judge(db: &Database, recorder: &Recorder, relay: Embedded) {
    let history = load::history(db).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    let (by_sweep, by_look_back) = (relay.late_by_full_sweep(), relay.late_by_look_back());
    relay.stop().await;
    let verdict = history.judge(recorder.arrivals());
    println!("{verdict}; {by_look_back} late by look-back, {by_sweep} by full sweep");
    assert!(verdict.holds(), "{verdict}");
    assert_eq!((verdict.duplicates, by_sweep), (0, 0), "{verdict}");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
}

/// Runs 16 writers that lock their aggregates, while another transaction stays open.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_and_long_running_writers_keep_order() {
    let (events, open) = if is_full() { (100_000, seconds(30)) } else { (400, seconds(3)) };
    let db = Database::own().await;
    load::prepare(&db).await;
    let recorder = Recorder::new();
    let relay = Embedded::start(&db.url(), config(), &recorder).await;
    let mut long = db.connect().await;
    let mut tx = long.begin().await.unwrap();
    let early = Uuid::now_v7();
    Outbox::default().enqueue(&mut tx, &load::event(early, "long", 1)).await.unwrap();
    let sql = "INSERT INTO ledger VALUES ($1, 'long', 1)";
    sqlx::query(sql).bind(early).execute(&mut *tx).await.unwrap();
    let writers = load::spawn(&db.url(), &Load::ordinary(events));
    recorder.assert_absent_for(EventId::from_uuid(early), open).await;
    tx.commit().await.unwrap();
    recorder.wait_for(EventId::from_uuid(early)).await;
    load::finish(writers).await;
    judge(&db, &recorder, relay).await;
}

/// More events than fit in the relay's queue are committed before it starts, and others while it runs.
#[tokio::test(flavor = "multi_thread")]
async fn backlog_and_new_events_are_delivered_once_and_in_order() {
    let (backlog, written): (usize, usize) = if is_full() { (500_000, 500_000) } else { (11_000, 1_000) };
    let db = Database::own().await;
    load::prepare(&db).await;
    load::fill(&db, i64::try_from(backlog).unwrap(), 5_000).await;
    let recorder = Recorder::new();
    let load = Load { writers: 8, aggregates: 2_000, batch: 25, pause_ms: 0..1, ..Load::ordinary(written) };
    let writers = load::spawn(&db.url(), &load);
    let relay = Embedded::start(&db.url(), config(), &recorder).await;
    load::finish(writers).await;
    recorder.wait_distinct(backlog + written).await;
    judge(&db, &recorder, relay).await;
}

/// One aggregate has nearly all the events, which must not delay those of other aggregates.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn hot_aggregate_does_not_starve_others() {
    let hot = if is_full() { 1_000_000 } else { 20_000 };
    let db = Database::own().await;
    load::prepare(&db).await;
    load::fill(&db, hot, 1).await;
    load::finish(load::spawn(&db.url(), &Load::ordinary(500))).await;
    let others = sqlx::query_scalar("SELECT event_id FROM outbox.events WHERE aggregate_id LIKE 'written%'");
    let others = others.fetch_all(&mut db.connect().await).await.unwrap();
    let others: HashSet<EventId> = others.into_iter().map(EventId::from_uuid).collect();
    let recorder = Recorder::new();
    let relay = Embedded::start(&db.url(), config(), &recorder).await;
    until("all events are delivered", || async { db.count("events").await == 0 }).await;
    let last_other = recorder.arrivals().iter().rposition(|id| others.contains(id)).unwrap();
    let hot_before = i64::try_from(last_other + 1 - others.len()).unwrap();
    assert!(hot_before < hot / 2, "the others waited for {hot_before} of {hot} events of the hot aggregate");
    judge(&db, &recorder, relay).await;
}

/// `created_at` is the transaction's start time, so it does not determine the order.
#[tokio::test(flavor = "multi_thread")]
async fn events_are_delivered_in_the_order_that_writers_locked_the_aggregate_and_not_by_created_at() {
    let db = Database::shared("order_b02");
    load::prepare(&db).await;
    let outbox = Outbox::default();
    let (mut one, mut two) = (db.connect().await, db.connect().await);
    let mut first = one.begin().await.unwrap();
    let began: String = sqlx::query_scalar("SELECT now()::text").fetch_one(&mut *first).await.unwrap();
    assert!(!began.is_empty());
    let lock = "INSERT INTO aggregates VALUES ('a', 1)
                ON CONFLICT (name) DO UPDATE SET version = aggregates.version + 1 RETURNING version";
    let mut second = two.begin().await.unwrap();
    let version: i64 = sqlx::query_scalar(lock).fetch_one(&mut *second).await.unwrap();
    let a1 = outbox.enqueue(&mut second, &versioned(version)).await.unwrap();
    second.commit().await.unwrap();
    let version: i64 = sqlx::query_scalar(lock).fetch_one(&mut *first).await.unwrap();
    let a2 = outbox.enqueue(&mut first, &versioned(version)).await.unwrap();
    first.commit().await.unwrap();
    let reversed = "SELECT count(*) FROM outbox.events a JOIN outbox.events b ON a.id < b.id
                    WHERE a.created_at > b.created_at";
    assert_eq!(db.number(reversed).await, 1, "the later event must have the earlier timestamp");
    let recorder = Recorder::new();
    let relay = Embedded::start(&db.url(), config(), &recorder).await;
    recorder.wait_distinct(2).await;
    relay.stop().await;
    assert_eq!(recorder.arrivals(), [a1, a2]);
}

fn versioned(version: i64) -> NewEvent {
    NewEvent::new("order", "a", "order.changed", Payload::raw_json(version.to_string()))
}
