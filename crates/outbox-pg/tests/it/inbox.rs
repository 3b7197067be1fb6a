//! The consumer's inbox: one effect for each event, however often and however simultaneously it is delivered.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use outbox_core::EventId;
use outbox_pg::SchemaName;
use outbox_pg::inbox::{Arrival, DEFAULT_RETENTION, Inbox, InboxError, MIN_RETENTION};
use sqlx::{Connection, PgConnection};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::database::{Database, number, run};

const DELIVERIES: usize = 20;

fn event() -> EventId {
    EventId::from_uuid(Uuid::new_v4())
}

/// With the inbox and a table for effects; without an outbox.
async fn prepared(name: &str) -> Option<(Database, PgConnection)> {
    let database = Database::empty(name)?;
    let mut conn = database.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    run(&mut conn, "CREATE TABLE effects (event_id text)").await.unwrap();
    Some((database, conn))
}

async fn accept(conn: &mut PgConnection, consumer: &str, event: EventId) -> Arrival {
    let mut tx = conn.begin().await.unwrap();
    let delivery = Inbox::default().accept(&mut tx, consumer, event).await.unwrap();
    tx.commit().await.unwrap();
    delivery
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parallel_deliveries_have_one_effect_also_when_the_first_ones_fail() {
    let Some((database, mut conn)) = prepared("inbox_parallel").await else { return };
    let start = Arc::new(Barrier::new(DELIVERIES));
    for failures in [0, 1, 5] {
        let event = event();
        let failures = Arc::new(AtomicI32::new(failures));
        let mut deliveries = JoinSet::new();
        for _ in 0..DELIVERIES {
            let (mut conn, start, failures) = (database.connect().await, Arc::clone(&start), Arc::clone(&failures));
            deliveries.spawn(async move {
                start.wait().await;
                // A consumer that fails gets the message again.
                loop {
                    let mut tx = conn.begin().await.unwrap();
                    let delivery = Inbox::default().accept(&mut tx, "billing", event).await.unwrap();
                    if delivery == Arrival::First {
                        let effect = sqlx::query("INSERT INTO effects VALUES ($1)").bind(event.to_string());
                        effect.execute(&mut *tx).await.unwrap();
                        if failures.fetch_sub(1, Ordering::SeqCst) > 0 {
                            tx.rollback().await.unwrap();
                            continue;
                        }
                    }
                    tx.commit().await.unwrap();
                    return delivery;
                }
            });
        }
        let delivered = deliveries.join_all().await;
        assert_eq!(delivered.iter().filter(|delivery| **delivery == Arrival::First).count(), 1);
        let effects = format!("SELECT count(*) FROM effects WHERE event_id = '{event}'");
        assert_eq!(number(&mut conn, &effects).await, 1);
    }
}

#[tokio::test]
async fn consumers_are_told_apart_and_a_bad_name_leaves_the_transaction_usable() {
    let Some((_database, mut conn)) = prepared("inbox_consumers").await else { return };
    let one = event();
    let longest = "x".repeat(255);
    for consumer in ["billing", "Billing", "o'brien; --", "żółw", &longest] {
        assert_eq!(accept(&mut conn, consumer, one).await, Arrival::First, "{consumer}");
        assert_eq!(accept(&mut conn, consumer, one).await, Arrival::Duplicate, "{consumer}");
    }
    assert_eq!(accept(&mut conn, "billing", event()).await, Arrival::First);
    let mut tx = conn.begin().await.unwrap();
    for consumer in ["", "a\0b", &"x".repeat(256)] {
        let refused = Inbox::default().accept(&mut tx, consumer, one).await;
        assert!(matches!(refused, Err(InboxError::Consumer { bytes }) if bytes == consumer.len()), "{refused:?}");
    }
    assert_eq!(Inbox::default().accept(&mut tx, "billing", event()).await.unwrap(), Arrival::First);
    tx.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_number_create_it_at_once_in_any_schema() {
    let Some(database) = Database::empty("inbox_create") else { return };
    let mut conn = database.connect().await;
    for name in ["inbox", "My-\"Schema", "x; drop table victim; --", "public"] {
        let inbox = Inbox::new(SchemaName::new(name).unwrap());
        let mut tx = conn.begin().await.unwrap();
        let missing = inbox.accept(&mut tx, "billing", event()).await.unwrap_err();
        assert!(matches!(&missing, InboxError::Missing { schema, .. } if schema == name), "{missing:?}");
        tx.rollback().await.unwrap();
        let mut creations = JoinSet::new();
        for _ in 0..DELIVERIES {
            let (mut conn, inbox) = (database.connect().await, inbox.clone());
            creations.spawn(async move { inbox.create(&mut conn).await.unwrap() });
        }
        creations.join_all().await;
        let mut tx = conn.begin().await.unwrap();
        assert_eq!(inbox.accept(&mut tx, "billing", event()).await.unwrap(), Arrival::First);
        tx.commit().await.unwrap();
    }
    // What another tool runs makes the same table, and so does what the documentation shows.
    let page = std::fs::read_to_string("../../docs/consuming.md").unwrap();
    assert!(page.contains(&Inbox::default().sql().replace("\"inbox\"", "inbox")));
    run(&mut conn, "CREATE SCHEMA by_hand").await.unwrap();
    run(&mut conn, &Inbox::new(SchemaName::new("by_hand").unwrap()).sql()).await.unwrap();
    let columns = "SELECT count(DISTINCT columns) FROM (SELECT string_agg(attname || format_type(atttypid, atttypmod) || \
                   attnotnull, ',' ORDER BY attnum) AS columns FROM pg_attribute JOIN pg_class AS c ON c.oid = attrelid \
                   WHERE relname = 'processed_events' AND attnum > 0 GROUP BY c.oid) AS tables";
    assert_eq!(number(&mut conn, columns).await, 1);
}

#[tokio::test]
async fn to_accept_it_takes_the_right_to_insert_and_no_more() {
    let Some((database, mut conn)) = prepared("inbox_rights").await else { return };
    let role = format!("{}_consumer", database.name());
    run(&mut conn, &format!("CREATE ROLE \"{role}\"")).await.unwrap();
    let mut consumer = database.connect().await;
    run(&mut consumer, &format!("SET ROLE \"{role}\"")).await.unwrap();
    let mut tx = consumer.begin().await.unwrap();
    let denied = Inbox::default().accept(&mut tx, "billing", event()).await.unwrap_err();
    assert!(matches!(denied, InboxError::Denied { .. }), "{denied:?}");
    tx.rollback().await.unwrap();

    let grant =
        format!("GRANT USAGE ON SCHEMA inbox TO \"{role}\"; GRANT INSERT ON inbox.processed_events TO \"{role}\"");
    run(&mut conn, &grant).await.unwrap();
    let one = event();
    assert_eq!(accept(&mut consumer, "billing", one).await, Arrival::First);
    assert_eq!(accept(&mut consumer, "billing", one).await, Arrival::Duplicate);
    // It may be called at each start.
    Inbox::default().create(&mut consumer).await.unwrap();
    let elsewhere = Inbox::new(SchemaName::new("elsewhere").unwrap());
    let refused = elsewhere.create(&mut consumer).await.unwrap_err();
    assert!(matches!(refused, InboxError::Create { .. }), "{refused:?}");
    let denied = Inbox::default().purge(&mut consumer, MIN_RETENTION).await.unwrap_err();
    assert!(matches!(denied, InboxError::Denied { .. }), "{denied:?}");
    run(&mut conn, &format!("GRANT SELECT, DELETE ON inbox.processed_events TO \"{role}\"")).await.unwrap();
    assert_eq!(Inbox::default().purge(&mut consumer, MIN_RETENTION).await.unwrap(), 0);
    run(&mut conn, &format!("DROP OWNED BY \"{role}\"; DROP ROLE \"{role}\"")).await.unwrap();
}

/// Ids were forgotten before late copies came.
#[tokio::test]
async fn only_events_older_than_the_retention_are_forgotten_and_a_short_one_is_refused() {
    let Some((_database, mut conn)) = prepared("inbox_purge").await else { return };
    let inbox = Inbox::default();
    let young = event();
    assert_eq!(accept(&mut conn, "billing", young).await, Arrival::First);
    // More than are deleted at once, and one just too young.
    let old = "INSERT INTO inbox.processed_events SELECT 'billing', gen_random_uuid(), now() - interval '31 days' \
               FROM generate_series(1, 25000)";
    run(&mut conn, old).await.unwrap();
    let edge = "INSERT INTO inbox.processed_events SELECT 'billing', gen_random_uuid(), now() - interval '29 days'";
    run(&mut conn, edge).await.unwrap();
    let short = inbox.purge(&mut conn, Duration::from_secs(3600)).await.unwrap_err();
    assert_eq!(short.to_string(), "a retention of 0 days is too short: duplicates may arrive for 14 days");
    assert_eq!(inbox.purge(&mut conn, Duration::MAX).await.unwrap(), 0);
    assert_eq!(inbox.purge(&mut conn, DEFAULT_RETENTION).await.unwrap(), 25_000);
    assert_eq!(number(&mut conn, "SELECT count(*) FROM inbox.processed_events").await, 2);
    assert_eq!(accept(&mut conn, "billing", young).await, Arrival::Duplicate);
}
