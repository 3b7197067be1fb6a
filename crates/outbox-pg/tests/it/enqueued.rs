//! Tests of `Outbox::enqueued` and `Outbox::pending`, which let an application's tests inspect the events it wrote.

use outbox_core::{Envelope, Event as _, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_pg::{Outbox, SchemaName, migrate};
use outbox_testkit::expected::Expected;
use serde_json::json;
use sqlx::Connection as _;

use crate::database::{Database, event, run};

fn types(events: &[Envelope]) -> Vec<&str> {
    events.iter().map(|event| event.event_type.as_str()).collect()
}

#[tokio::test]
async fn enqueued_method_returns_only_events_of_the_current_transaction_including_its_savepoints() {
    let database = Database::migrated("enqueued");
    let (mut ours, mut other) = (database.connect().await, database.connect().await);
    let outbox = Outbox::default();
    committed!(&mut other, |tx| outbox.enqueue(tx, &event("before"))).await.unwrap();
    let mut tx = ours.begin().await.unwrap();
    assert_eq!(types(&outbox.enqueued(&mut tx).await.unwrap()), [""; 0], "nothing is written yet");
    outbox.enqueue(&mut tx, &event("first")).await.unwrap();
    committed!(&mut other, |tx| outbox.enqueue(tx, &event("beside"))).await.unwrap();
    let mut savepoint = tx.begin().await.unwrap();
    outbox.enqueue(&mut savepoint, &event("kept")).await.unwrap();
    savepoint.commit().await.unwrap();
    let mut savepoint = tx.begin().await.unwrap();
    outbox.enqueue(&mut savepoint, &event("undone")).await.unwrap();
    savepoint.rollback().await.unwrap();
    let mut savepoint = tx.begin().await.unwrap();
    outbox.enqueue(&mut savepoint, &event("open")).await.unwrap();
    assert_eq!(types(&outbox.enqueued(&mut savepoint).await.unwrap()), ["first", "kept", "open"]);
    savepoint.commit().await.unwrap();
    assert_eq!(types(&outbox.pending(&mut tx).await.unwrap()), ["before", "first", "beside", "kept", "open"]);
    tx.commit().await.unwrap();
    assert_eq!(types(&outbox.enqueued(&mut ours).await.unwrap()), [""; 0], "no transaction is open");
    assert_eq!(outbox.pending(&mut other).await.unwrap().len(), 5);
}

#[tokio::test]
async fn enqueued_method_returns_event_contents_from_a_custom_schema() {
    let database = Database::empty("enqueued_schema");
    let mut conn = database.connect().await;
    let schema = SchemaName::new("my \"events\"").unwrap();
    migrate::up(&mut conn, &schema).await.unwrap();
    let outbox = Outbox::new(schema);
    let placed = NewEvent::new("order", "7", "order.placed", Payload::raw_json(r#"{"order": 7, "total": 1.10}"#));
    let placed = placed.with_header("tenant", "blue");
    let scanned = NewEvent::new("order", "7", "order.scanned", Payload::bytes(vec![0, 255], "image/png"));
    let mut tx = conn.begin().await.unwrap();
    let ids = outbox.enqueue_many(&mut tx, [&placed, &scanned]).await.unwrap();
    let seen = outbox.enqueued(&mut tx).await.unwrap();
    assert_eq!(seen.iter().map(|event| event.event_id).collect::<Vec<_>>(), ids);
    assert_eq!((&seen[0].payload, &seen[1].payload), (&placed.payload().unwrap(), &scanned.payload().unwrap()));
    let expected = Expected::event("order.placed").about("order", "7").with_fields(json!({"order": 7}));
    assert_eq!(expected.with_header("tenant", "blue").is_among(&seen).event_id, ids[0]);
    tx.rollback().await.unwrap();
    assert_eq!(outbox.pending(&mut conn).await.unwrap(), []);
}

/// `enqueued` must reconstruct each row's 64-bit transaction ID from `xmin`, which stores only the lower 32 bits.
#[tokio::test]
async fn enqueued_method_excludes_events_of_earlier_transactions_after_many_transaction_ids_were_used() {
    let database = Database::migrated("enqueued_later");
    let mut conn = database.connect().await;
    for _ in 0..100 {
        run(&mut conn, "SELECT pg_current_xact_id()").await.unwrap();
    }
    let outbox = Outbox::default();
    committed!(&mut conn, |tx| outbox.enqueue(tx, &event("before"))).await.unwrap();
    let mut tx = conn.begin().await.unwrap();
    outbox.enqueue(&mut tx, &event("now")).await.unwrap();
    assert_eq!(types(&outbox.enqueued(&mut tx).await.unwrap()), ["now"]);
}
