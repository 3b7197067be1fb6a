//! Late commits: events that become visible after events with higher IDs were delivered. The server is otherwise idle
//! and the full sweep is hourly, so only the look-back can find them.

use std::time::Duration;

use outbox_core::EventId;
use outbox_fixtures::committed;
use outbox_pg::Outbox;
use sqlx::{Connection as _, PgConnection};
use uuid::Uuid;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{seconds, until};
use crate::fixtures::embedded::{Embedded, config};
use crate::fixtures::load::event;
use crate::fixtures::recorder::Recorder;

/// The maximum number of reads after a late commit that may miss its event.
const MAX_MISSED_READS: u64 = 5;

struct Scenario {
    db: Database,
    recorder: std::sync::Arc<Recorder>,
    relay: Embedded,
    outbox: Outbox,
}

impl Scenario {
    async fn start() -> Self {
        let db = Database::own().await;
        let recorder = Recorder::new();
        let relay = Embedded::start(&db.url(), config(), &recorder).await;
        Self { db, recorder, relay, outbox: Outbox::default() }
    }

    async fn enqueue(&self, conn: &mut PgConnection, aggregate: &str) -> EventId {
        self.outbox.enqueue(conn, &event(Uuid::now_v7(), aggregate, 1)).await.unwrap()
    }

    /// Commits an event for another aggregate and waits for its delivery.
    async fn successor(&self) -> EventId {
        let mut conn = self.db.connect().await;
        let mut tx = conn.begin().await.unwrap();
        let committed = self.enqueue(&mut tx, "other").await;
        tx.commit().await.unwrap();

        self.recorder.wait_for(committed).await;
        committed
    }

    /// Asserts that the look-back finds the event within a few reads. Call it immediately after the commit.
    async fn assert_found_by_look_back(&self, event: EventId) {
        let before = self.relay.reads_by_relay();
        until("the late event is read", async || {
            let now = self.relay.reads_by_relay();
            let reads = now.iter().zip(&before).map(|(now, before)| now - before).min().unwrap();
            let found = self.relay.late_by_look_back() > 0;
            assert!(found || reads <= MAX_MISSED_READS, "{reads} reads missed the event");
            found
        })
        .await;
        self.recorder.wait_for(event).await;
    }

    /// Asserts that the outbox drains without duplicates and without help from the full sweep.
    async fn end(self, events: usize, late: u64) {
        let db = &self.db;
        until("the outbox is empty", || async { db.count("events").await == 0 }).await;
        assert_eq!((self.recorder.arrivals().len(), self.recorder.distinct()), (events, events));
        assert_eq!(self.relay.late_by_full_sweep(), 0);
        assert_eq!(self.relay.late_by_look_back(), late);
        self.relay.stop().await;
    }
}

/// Delivers ID n + 1, then commits ID n after a further delay of `open`.
async fn committed_late(open: Duration) {
    let scenario = Scenario::start().await;
    let mut conn = scenario.db.connect().await;
    let mut tx = conn.begin().await.unwrap();
    let late = scenario.enqueue(&mut tx, "late").await;
    scenario.successor().await;
    scenario.recorder.assert_absent_for(late, open).await;
    tx.commit().await.unwrap();
    scenario.assert_found_by_look_back(late).await;
    scenario.end(2, 1).await;
}

/// Once a transaction has been open for 2 s, the reader tracks it individually and lets the low watermark pass it.
/// Three seconds are enough to test that case.
#[tokio::test(flavor = "multi_thread")]
async fn event_of_a_transaction_open_for_three_seconds_is_delivered() {
    Box::pin(committed_late(seconds(3))).await;
}

/// The reader tracks a long-running transaction separately, so the low watermark advances far past its uncommitted
/// event.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn late_commit_is_delivered_after_thousands_of_later_events() {
    let scenario = Scenario::start().await;
    let mut conn = scenario.db.connect().await;
    let mut tx = conn.begin().await.unwrap();
    let late = scenario.enqueue(&mut tx, "late").await;
    scenario.recorder.assert_absent_for(late, seconds(3)).await;
    let mut other = scenario.db.connect().await;
    for _ in 0..30 {
        let events: Vec<_> = (0..100).map(|number| event(Uuid::now_v7(), &format!("a{number}"), 1)).collect();
        let ids = committed!(&mut other, |tx| scenario.outbox.enqueue_many(tx, &events)).await.unwrap();
        scenario.recorder.wait_for(ids[99]).await;
    }
    tx.commit().await.unwrap();
    scenario.assert_found_by_look_back(late).await;
    scenario.end(3001, 1).await;
}

/// The `INSERT` pauses for five seconds after allocating its ID and before writing its row.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn event_whose_insert_is_paused_in_a_before_insert_trigger_is_delivered() {
    const TRIGGER: &str = "
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
          IF NEW.aggregate_id = 'late' THEN PERFORM pg_advisory_xact_lock(1); END IF;
          RETURN NEW;
        END $$;
        CREATE TRIGGER pause BEFORE INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION pause();";
    let scenario = Scenario::start().await;
    run(&mut scenario.db.connect().await, TRIGGER).await;
    let mut gate = scenario.db.connect().await;
    run(&mut gate, "SELECT pg_advisory_lock(1)").await;
    let (mut conn, outbox, id) = (scenario.db.connect().await, Outbox::default(), Uuid::now_v7());
    let insert = async move { committed!(&mut conn, |tx| outbox.enqueue(tx, &event(id, "late", 1))).await.unwrap() };
    let inserting = tokio::spawn(insert);
    let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
    until("the producer pauses", || async { scenario.db.number(waiting).await == 1 }).await;
    scenario.successor().await;
    scenario.recorder.assert_absent_for(EventId::from_uuid(id), seconds(5)).await;
    assert!(!inserting.is_finished());
    run(&mut gate, "SELECT pg_advisory_unlock(1)").await;
    let late = inserting.await.unwrap();
    scenario.assert_found_by_look_back(late).await;
    scenario.end(2, 1).await;
}

/// Transaction IDs and row IDs are allocated in opposite orders. T2 writes its business row, T1 writes its row and
/// event, and T2 writes its event and commits. T1, with the higher transaction ID but the lower row ID, commits after a
/// delay of `open`.
async fn overtaken_by_an_older_transaction(open: Duration) {
    let scenario = Scenario::start().await;
    run(&mut scenario.db.connect().await, "CREATE TABLE business (row integer)").await;
    let (mut one, mut two) = (scenario.db.connect().await, scenario.db.connect().await);
    let (mut t1, mut t2) = (one.begin().await.unwrap(), two.begin().await.unwrap());
    run(&mut t2, "INSERT INTO business VALUES (2)").await;
    run(&mut t1, "INSERT INTO business VALUES (1)").await;
    let late = scenario.enqueue(&mut t1, "late").await;
    let early = scenario.enqueue(&mut t2, "early").await;
    t2.commit().await.unwrap();
    scenario.recorder.wait_for(early).await;
    scenario.recorder.assert_absent_for(late, open).await;
    t1.commit().await.unwrap();
    scenario.assert_found_by_look_back(late).await;
    scenario.end(2, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn late_commit_is_delivered_after_being_overtaken_by_a_transaction_with_an_older_id() {
    Box::pin(overtaken_by_an_older_transaction(seconds(10))).await;
}
