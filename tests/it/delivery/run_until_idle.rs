//! `run_until_idle` returns only after all previously committed events are published, even with concurrent writers.

use std::collections::HashSet;
use std::sync::Arc;

use outbox_core::{EventId, NewEvent, Payload};
use outbox_pg::{Outbox, PgConfig, PgStore};
use outbox_relay::{Relay, Rest};
use outbox_testkit::expected::Expected;
use outbox_testkit::memory::MemoryPublisher;
use serde_json::json;
use sqlx::Connection as _;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::seconds;
use crate::fixtures::embedded::config;
use crate::fixtures::load::{self, Load};
use crate::fixtures::recorder::Recorder;

fn store(db: &Database) -> Arc<PgStore> {
    Arc::new(PgStore::new(&PgConfig::new(db.url()), "idle").unwrap())
}

/// Follows the example in `docs/guides/testing.md`.
#[tokio::test(flavor = "multi_thread")]
async fn memory_publisher_records_committed_and_due_events() {
    let db = Database::shared("idle_service");
    let (mut conn, outbox) = (db.connect().await, Outbox::default());
    let mut tx = conn.begin().await.unwrap();
    let placed = NewEvent::new("order", "7", "order.placed", Payload::raw_json(r#"{"order":7,"total_cents":4200}"#));
    outbox.enqueue(&mut tx, &placed).await.unwrap();
    let later = NewEvent::new("order", "7", "order.reminded", Payload::raw_json("{}"));
    outbox.enqueue_in(&mut tx, seconds(3600), &later).await.unwrap();
    let due = NewEvent::new("order", "7", "order.due", Payload::raw_json("{}"));
    outbox.enqueue_in(&mut tx, seconds(0), &due).await.unwrap();
    tx.commit().await.unwrap();

    let publisher = Arc::new(MemoryPublisher::new());
    let relay =
        Relay::builder(store(&db)).publish(config(), Arc::<MemoryPublisher>::clone(&publisher)).build().unwrap();
    assert_eq!(relay.run_until_idle(std::future::pending()).await.unwrap(), Rest::Idle);
    let delivered = publisher.delivered();
    Expected::event("order.placed").about("order", 7).with_fields(json!({"total_cents": 4200})).is_among(&delivered);
    Expected::event("order.due").is_among(&delivered);
    Expected::event("order.reminded").is_not_among(&delivered);
    assert_eq!((db.count("events").await, db.count("scheduled").await), (0, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn run_until_idle_publishes_all_events_committed_before_the_call_despite_concurrent_writes() {
    let db = Database::shared("idle_load");
    load::prepare(&db).await;
    let recorder = Recorder::new();
    // The writers pause so that the outbox is sometimes empty.
    let load = Load { writers: 4, aggregates: 60, pause_ms: 20..150, ..Load::ordinary(50) };
    let (mut conn, outbox) = (db.connect().await, Outbox::default());
    let mut runs = 0;
    for _ in 0..3 {
        let mut writers = load::spawn(&db.url(), &load);
        loop {
            let written = writers.is_empty();
            let before: Vec<EventId> =
                outbox.pending(&mut conn).await.unwrap().into_iter().map(|event| event.event_id).collect();
            let relay =
                Relay::builder(store(&db)).publish(config(), Arc::<Recorder>::clone(&recorder)).build().unwrap();
            assert_eq!(relay.run_until_idle(std::future::pending()).await.unwrap(), Rest::Idle);
            let arrived: HashSet<EventId> = recorder.arrivals().into_iter().collect();
            let missing = before.iter().filter(|event| !arrived.contains(event)).count();
            assert_eq!(missing, 0, "missing from {} events in run {runs}", before.len());
            runs += 1;
            if written {
                break;
            }
            while let Some(ended) = writers.try_join_next() {
                ended.unwrap();
            }
        }
    }
    let verdict = load::history(&db).await.judge(recorder.arrivals());
    println!("{runs} runs: {verdict}");
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
    assert_eq!(db.count("events").await, 0);
}
