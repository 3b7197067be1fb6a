//! The commit and rollback scenario that every driver must pass. The `drivers` workspace includes this file.

use outbox_core::{Envelope, EventId, NewEvent, Payload};
use outbox_pg::{Outbox, PgConfig, SchemaName, migrate};

use super::services::postgres::require_database;

pub(crate) const SCHEMA: &str = "My \"outbox\" $1";

/// Returns test events that cover each nullable column, and each empty value that must not become `NULL`.
pub(crate) fn events() -> Vec<NewEvent> {
    let event = |payload| NewEvent::new("order", "Zoë's {\"17\", NULL}\\", "changed", payload);
    vec![
        event(Payload::raw_json(r#"{"b": 1.10,  "a": "\u0000"}"#)).with_header("tenant", "ü"),
        event(Payload::bytes(vec![0, 255], "application/x-protobuf")),
        event(Payload::bytes("", "")),
        event(Payload::Bytes { data: "x".into(), content_type: None }),
    ]
}

/// Uses every producer method in `$tx` and returns the IDs of the unscheduled events. A macro, because generic code
/// cannot reborrow a driver's transaction.
macro_rules! write_events {
    ($driver:ty, $tx:expr) => {{
        let producer = outbox_producer::Producer::<$driver>::new(suite::SCHEMA).unwrap();
        let (events, mut ids) = (suite::events(), Vec::new());
        for event in &events {
            ids.push(producer.enqueue($tx, event).await.unwrap());
        }
        let invalid = outbox_core::NewEvent::new("", "", "", outbox_core::Payload::raw_json("{}"));
        let error = producer.enqueue_many($tx, [&events[0], &invalid]).await.unwrap_err();
        assert!(matches!(error, outbox_producer::EnqueueError::Invalid { index: 1, .. }), "{error:?}");

        producer.enqueue_in($tx, std::time::Duration::from_secs(86_400), &events[0]).await.unwrap();
        let cancelled = producer.enqueue_at($tx, std::time::UNIX_EPOCH, &events[1]).await.unwrap();
        assert!(producer.cancel($tx, cancelled).await.unwrap());
        assert!(!producer.cancel($tx, cancelled).await.unwrap());
        ids.extend(producer.enqueue_many($tx, events).await.unwrap());
        ids
    }};
}
pub(crate) use write_events;

/// Calls `transact(url, commit)` once to roll back and once to commit. Its future must be `Send`, because web
/// frameworks require that of an application's handlers.
pub(crate) async fn check<F: Future<Output = Vec<EventId>> + Send>(name: &str, transact: impl Fn(String, bool) -> F) {
    let database = require_database(name);
    let outbox = Outbox::new(SchemaName::new(SCHEMA).unwrap());
    let mut conn = PgConfig::new(&database.url).connect().await.unwrap();
    migrate::up(&mut conn, outbox.schema()).await.unwrap();

    transact(database.url.clone(), false).await;
    assert_eq!(outbox.pending(&mut conn).await.unwrap(), []);

    let ids = transact(database.url.clone(), true).await;
    let (stored, written) = (outbox.pending(&mut conn).await.unwrap(), [events(), events()].concat());
    assert_eq!((stored.len(), ids.len()), (written.len(), written.len()));
    for ((stored, id), event) in stored.iter().zip(ids).zip(written) {
        assert_eq!(*stored, Envelope::new(stored.id, id, event).with_created_at(stored.created_at));
    }
    let schema = outbox.schema().quoted();
    let sql = format!("SELECT (extract(epoch FROM due_at - now()) / 3600)::int FROM {schema}.scheduled");
    let hours: Vec<i32> = sqlx::query_scalar(sqlx::AssertSqlSafe(sql)).fetch_all(&mut conn).await.unwrap();
    assert_eq!(hours, [24]);
}
