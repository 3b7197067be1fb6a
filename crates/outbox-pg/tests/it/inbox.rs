//! Tests that the consumer inbox processes each event once, despite repeated and concurrent deliveries.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use outbox_core::EventId;
use outbox_fixtures::tier::workload;
use outbox_pg::SchemaName;
use outbox_pg::inbox::{Arrival, DEFAULT_RETENTION, Inbox, InboxError, MIN_RETENTION, Replicas, SchemaClaim};
use sqlx::{Connection, PgConnection};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::database::{Database, number, run};

/// How many sessions race each other.
fn sessions() -> usize {
    workload(8, 8, 20)
}

fn event() -> EventId {
    EventId::from_uuid(Uuid::new_v4())
}

/// Creates a database with an inbox and a table that records side effects, but no outbox.
async fn prepared(name: &str) -> (Database, PgConnection) {
    let database = Database::empty(name);
    let mut conn = database.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    run(&mut conn, "CREATE TABLE effects (event_id text)").await.unwrap();
    (database, conn)
}

async fn accept(conn: &mut PgConnection, consumer: &str, event: EventId) -> Arrival {
    let mut tx = conn.begin().await.unwrap();
    let delivery = Inbox::default().accept(&mut tx, consumer, event).await.unwrap();
    tx.commit().await.unwrap();
    delivery
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_deliveries_take_effect_once_despite_rollbacks() {
    let (database, mut conn) = prepared("inbox_parallel").await;
    let start = Arc::new(Barrier::new(sessions()));
    for failures in [0, 1, 5] {
        let event = event();
        let failures = Arc::new(AtomicI32::new(failures));
        let mut deliveries = JoinSet::new();
        for _ in 0..sessions() {
            let (mut conn, start, failures) = (database.connect().await, Arc::clone(&start), Arc::clone(&failures));
            deliveries.spawn(async move {
                start.wait().await;
                // The loop simulates redelivery after a consumer failure.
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
async fn inbox_deduplicates_per_consumer_and_rejects_invalid_consumer_names_without_aborting_the_transaction() {
    let (_database, mut conn) = prepared("inbox_consumers").await;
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
async fn concurrent_inbox_creation_succeeds_in_any_schema() {
    let database = Database::empty("inbox_create");
    let mut conn = database.connect().await;
    for name in ["inbox", "My-\"Schema", "x; drop table victim; --", "public"] {
        let inbox = Inbox::new(SchemaName::new(name).unwrap());
        let mut tx = conn.begin().await.unwrap();
        let missing = inbox.accept(&mut tx, "billing", event()).await.unwrap_err();
        assert!(matches!(&missing, InboxError::Missing { schema, .. } if schema == name), "{missing:?}");
        tx.rollback().await.unwrap();
        let mut creations = JoinSet::new();
        for _ in 0..sessions() {
            let (mut conn, inbox) = (database.connect().await, inbox.clone());
            creations.spawn(async move { inbox.create(&mut conn).await.unwrap() });
        }
        creations.join_all().await;
        let mut tx = conn.begin().await.unwrap();
        assert_eq!(inbox.accept(&mut tx, "billing", event()).await.unwrap(), Arrival::First);
        tx.commit().await.unwrap();
    }
    // The SQL script for other migration tools creates the same table, and matches the script in the documentation.
    let page = std::fs::read_to_string("../../docs/reference/consumer-tables.sql").unwrap();
    assert!(page.contains(&Inbox::default().sql().replace("\"inbox\"", "inbox")));
    run(&mut conn, "CREATE SCHEMA by_hand").await.unwrap();
    run(&mut conn, &Inbox::new(SchemaName::new("by_hand").unwrap()).sql().repeat(2)).await.unwrap();
    let columns = "SELECT count(DISTINCT columns) FROM (SELECT string_agg(attname || format_type(atttypid, atttypmod) || \
                   attnotnull, ',' ORDER BY attnum) AS columns FROM pg_attribute JOIN pg_class AS c ON c.oid = attrelid \
                   WHERE relname = 'processed_events' AND attnum > 0 GROUP BY c.oid) AS tables";
    assert_eq!(number(&mut conn, columns).await, 1);
}

#[tokio::test]
async fn inbox_accept_requires_only_insert_privilege() {
    let (database, mut conn) = prepared("inbox_rights").await;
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
    // `create` needs no further privileges if the table exists, so a consumer can call it on every startup.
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

/// A short retention would purge event IDs before late duplicates arrive.
#[tokio::test]
async fn inbox_purge_deletes_only_expired_ids_and_rejects_short_retention() {
    let (_database, mut conn) = prepared("inbox_purge").await;
    let inbox = Inbox::default();
    let young = event();
    assert_eq!(accept(&mut conn, "billing", young).await, Arrival::First);
    // Insert more expired rows than one purge batch deletes, and one row just within the retention period.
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

/// Behind a transaction pooler, the name would collide with that of the next purge.
#[tokio::test]
async fn inbox_purge_leaves_no_prepared_statement() {
    let (_database, mut conn) = prepared("inbox_purge_unnamed").await;
    Inbox::default().purge_consumer(&mut conn, "billing", MIN_RETENTION).await.unwrap();
    // The brackets keep this query from matching itself.
    let purges = "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ '[D]ELETE FROM'";
    assert_eq!(number(&mut conn, purges).await, 0);
}

/// Claims `schema` for a new replica, and returns the owner if the replica is refused.
async fn claim_schema(conn: &mut PgConnection, schema: &str, [name, queue, handler]: [&str; 3]) -> Option<String> {
    let replica = Replicas::new(&Inbox::default());
    let claim = SchemaClaim::new(SchemaName::new(schema.to_owned()).unwrap(), name, &[queue], Some(handler));
    let owner = replica.schema_owner(conn, &claim).await.unwrap();
    assert_eq!(replica.claim_schema(conn, &claim).await.unwrap(), owner);
    // Shutdown must not end the claim.
    replica.release(conn).await.unwrap();
    owner
}

#[tokio::test]
async fn schema_is_refused_only_if_name_subscription_and_handler_all_differ() {
    let (_database, mut conn) = prepared("inbox_schema_claims").await;
    let billing = ["billing", r#"queue "a,{b}""#, "/bill"];
    let shipping = ["shipping", "queue c", "/ship"];
    assert_eq!(claim_schema(&mut conn, "shared", shipping).await, None, "the table is optional");
    // A replica of 0.1.4 claims only its subscription.
    let released = Replicas::new(&Inbox::default());
    outbox_pg::inbox::ConsumerMigrations::new(Inbox::default(), Default::default()).apply(&mut conn).await.unwrap();

    for kept in 0..3 {
        assert_eq!(claim_schema(&mut conn, "shared", billing).await, None);
        assert_eq!(released.claim(&mut conn, "source:shared", billing[1], false).await.unwrap(), None);
        for _ in 0..2 {
            assert_eq!(claim_schema(&mut conn, "shared", shipping).await.as_deref(), Some("billing"));
        }
        assert_eq!(claim_schema(&mut conn, "own", shipping).await, None);
        let mut changed = shipping;
        changed[kept] = billing[kept];
        assert_eq!(claim_schema(&mut conn, "shared", changed).await, None);
        run(&mut conn, "UPDATE inbox.replicas SET seen_at = now() - interval '61 minutes'").await.unwrap();
    }
    assert_eq!(claim_schema(&mut conn, "shared", ["audit", "queue d", "/audit"]).await, None, "claims expire");
}
