//! Tests that the consumer inbox processes each event once, despite repeated and concurrent deliveries.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, SystemTime};

use outbox_core::wire::Received;
use outbox_core::{Delivery, EventId, NewEvent, Payload};
use outbox_fixtures::tier::workload;
use outbox_pg::SchemaName;
use outbox_pg::inbox::verify::{Publications, Receipts};
use outbox_pg::inbox::{Arrival, DEFAULT_RETENTION, EventIdentity, Inbox, InboxError, MIN_RETENTION};
use outbox_pg::operator::Selector;
use outbox_pg::unstable::{Incoming, LocalQueue, Replicas, SchemaClaim};
use sqlx::{Connection, PgConnection};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::database::{Database, number, run};

/// How many sessions race each other.
fn sessions() -> usize {
    workload(8, 8, 20)
}

fn received(id: Uuid, [aggregate_type, aggregate_id, event_type]: [&str; 3], payload: u8) -> Received {
    let event = NewEvent::new(aggregate_type, aggregate_id, event_type, Payload::raw_json(payload.to_string()));
    Received::new(EventId::from_uuid(id), event)
}

const PLACED: [&str; 3] = ["order", "7", "placed"];

fn event() -> EventIdentity {
    (&received(Uuid::new_v4(), PLACED, 0)).into()
}

/// Creates a database with an inbox and a table that records side effects, but no outbox.
async fn prepared(name: &str) -> (Database, PgConnection) {
    let database = Database::empty(name);
    let mut conn = database.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    run(&mut conn, "CREATE TABLE effects (event_id text)").await.unwrap();
    (database, conn)
}

async fn accept(conn: &mut PgConnection, consumer: &str, event: impl Into<EventIdentity>) -> Arrival {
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
        // In one round the ID is another event's, so the deliveries race for the derived ID.
        let id = Uuid::new_v4();
        if failures == 1 {
            assert_eq!(accept(&mut conn, "billing", &received(id, ["order", "8", "placed"], 0)).await, Arrival::First);
        }
        let event = EventIdentity::from(&received(id, PLACED, 0));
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
                        let effect = sqlx::query("INSERT INTO effects VALUES ($1)").bind(id.to_string());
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
        let effects = format!("SELECT count(*) FROM effects WHERE event_id = '{id}'");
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
    // The SQL script for other migration tools creates the same table.
    run(&mut conn, "CREATE SCHEMA by_hand").await.unwrap();
    run(&mut conn, &Inbox::new(SchemaName::new("by_hand").unwrap()).sql().repeat(2)).await.unwrap();
    let columns = "SELECT count(DISTINCT columns) FROM (SELECT string_agg(attname || format_type(atttypid, atttypmod) || \
                   attnotnull, ',' ORDER BY attnum) AS columns FROM pg_attribute JOIN pg_class AS c ON c.oid = attrelid \
                   WHERE relname = 'processed_events' AND attnum > 0 GROUP BY c.oid) AS tables";
    assert_eq!(number(&mut conn, columns).await, 1);
}

#[tokio::test]
async fn inbox_accept_requires_only_insert_and_select_privileges() {
    let (database, mut conn) = prepared("inbox_rights").await;
    let role = format!("{}_consumer", database.name());
    run(&mut conn, &format!("CREATE ROLE \"{role}\"")).await.unwrap();
    let mut consumer = database.connect().await;
    run(&mut consumer, &format!("SET ROLE \"{role}\"")).await.unwrap();
    let mut tx = consumer.begin().await.unwrap();
    let denied = Inbox::default().accept(&mut tx, "billing", event()).await.unwrap_err();
    assert!(matches!(denied, InboxError::Denied { .. }), "{denied:?}");
    tx.rollback().await.unwrap();

    let grant = format!(
        "GRANT USAGE ON SCHEMA inbox TO \"{role}\"; GRANT INSERT, SELECT ON inbox.processed_events TO \"{role}\""
    );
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
    run(&mut conn, &format!("GRANT DELETE ON inbox.processed_events TO \"{role}\"")).await.unwrap();
    assert_eq!(Inbox::default().purge(&mut consumer, MIN_RETENTION).await.unwrap(), 0);
    run(&mut conn, &format!("DROP OWNED BY \"{role}\"; DROP ROLE \"{role}\"")).await.unwrap();
}

#[tokio::test]
async fn event_is_a_duplicate_only_if_its_aggregate_and_type_match() {
    let (_database, mut conn) = prepared("inbox_shared_ids").await;
    let id = Uuid::new_v4();
    let others = [["invoice", "7", "placed"], ["order", "8", "placed"], ["order", "7", "paid"]];
    let mut events = vec![received(id, PLACED, 0)];
    events.extend(others.map(|names| received(id, names, 0)));
    events.extend((0..5).map(|payload| received(Uuid::nil(), PLACED, payload)));

    for expected in [Arrival::First, Arrival::Duplicate] {
        for event in &events {
            assert_eq!(accept(&mut conn, "billing", event).await, expected, "{event:?}");
        }
    }
    // A retried request may write another payload.
    assert_eq!(accept(&mut conn, "billing", &received(id, PLACED, 1)).await, Arrival::Duplicate);
}

#[tokio::test]
async fn verification_finds_the_missing_ones_of_the_events_with_one_id() {
    let database = Database::migrated("inbox_verify_shared");
    let mut conn = database.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    let (shared, nil) = (Uuid::new_v4(), Uuid::nil());

    // Each event has its ID, its order, its payload, the second of its creation and whether it arrives.
    let events = [
        (shared, "1", 0, 1, true),
        (shared, "2", 0, 1, false),
        (shared, "3", 0, 1, true),
        (nil, "1", 0, 1, true),
        (nil, "2", 0, 1, false),
        (nil, "1", 1, 1, false),
        (nil, "1", 0, 2, false),
        (nil, "1", 2, 3, true),
    ];
    for (index, (id, order, payload, second, arrives)) in events.into_iter().enumerate() {
        let publish = format!(
            "INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at,
                                         attempts, published_at)
             VALUES ({index}, '{id}', 'order', '{order}', 'placed', '{payload}', to_timestamp({second}), 0,
                     to_timestamp({index}))"
        );
        run(&mut conn, &publish).await.unwrap();
        if arrives {
            let mut event = received(id, ["order", order, "placed"], payload);
            event.created_at = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
            assert_eq!(accept(&mut conn, "billing", &event).await, Arrival::First);
        }
    }

    let mut producer = database.connect().await;
    let (schema, all) = (SchemaName::default(), Selector::default());
    let mut history = Publications::open(&mut producer, &schema, &all, Duration::from_secs(300)).await.unwrap();
    let mut published = history.next_page().await.unwrap();
    published.sort_by_key(|event| event.published_at);
    let receipts = Receipts::find(&mut conn, "billing".to_owned()).await.unwrap();
    let period = SystemTime::UNIX_EPOCH..SystemTime::now();

    let lookup = receipts.look_up(&mut conn, &published, &period).await.unwrap();
    assert_eq!(lookup.absent, [1, 4, 5, 6].into());

    // The inbox drops every older event for an entry of 0.1.9.
    let released = format!(
        "UPDATE inbox.processed_events SET fingerprint = NULL, processed_at = to_timestamp(1) WHERE event_id = '{nil}'"
    );
    run(&mut conn, &released).await.unwrap();
    let lookup = receipts.look_up(&mut conn, &published, &period).await.unwrap();
    assert_eq!(lookup.absent, [1, 6].into());
}

#[tokio::test]
async fn released_inbox_is_upgraded_in_place_and_drops_its_duplicates() {
    const FILE: &str = "SELECT pg_relation_filenode('inbox.processed_events')::bigint";
    let (_database, mut conn) = prepared("inbox_released").await;
    let id = Uuid::new_v4();
    let released = format!(
        "ALTER TABLE inbox.processed_events DROP fingerprint;
         INSERT INTO inbox.processed_events VALUES ('billing', '{id}', now()), ('billing', '{}', '2020-01-01')",
        Uuid::nil()
    );
    run(&mut conn, &released).await.unwrap();
    let file = number(&mut conn, FILE).await;

    Inbox::default().create(&mut conn).await.unwrap();
    assert_eq!(number(&mut conn, FILE).await, file);
    assert_eq!(accept(&mut conn, "billing", &received(id, PLACED, 0)).await, Arrival::Duplicate);

    // The entry for the nil ID cannot be that of an event which was created after it.
    for (year, expected) in [(2019, Arrival::Duplicate), (2021, Arrival::First)] {
        let mut unset = received(Uuid::nil(), PLACED, 0);
        unset.created_at = outbox_core::parse_rfc3339(&format!("{year}-01-01T00:00:00Z"));
        assert_eq!(accept(&mut conn, "billing", &unset).await, expected);
    }
}

/// The statement's snapshot is older than its lock, so it cannot see the other replica's entry.
#[tokio::test]
async fn id_that_another_replica_takes_meanwhile_stores_nothing() {
    let database = Database::migrated("inbox_race");
    let mut conn = database.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    let mut queue = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    queue.set_direct(true);

    let id = Uuid::new_v4();
    let events =
        [received(id, PLACED, 0), received(id, ["order", "8", "placed"], 0), received(Uuid::new_v4(), PLACED, 0)];
    let deliveries = events.clone().map(Delivery::Event);
    let incoming: Vec<Incoming<'_>> = deliveries
        .iter()
        .zip(&events)
        .map(|(delivery, event)| Incoming { delivery, identity: Some(event.into()) })
        .collect();

    let mut other = database.connect().await;
    let mut tx = queue.begin(&mut other).await.unwrap();
    assert_eq!(queue.store_at(&mut tx, &incoming[..1], None).await.unwrap(), Some(1));
    let commit = async {
        let waiting =
            "SELECT count(*) FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        while number(&mut tx, waiting).await == 0 {}
        tx.commit().await.unwrap();
    };
    let race = async { tokio::join!(queue.store_if_new(&mut conn, &incoming[1..], None), commit) };
    let (is_stored, ()) = outbox_fixtures::wait::guarded("the statement waits for the lock", race).await;
    assert!(!is_stored.unwrap());

    assert!(!queue.store_if_new(&mut conn, &incoming[1..], None).await.unwrap());
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 1);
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
    // A claim of only the subscription, as 0.1.4 stored it.
    let released = Replicas::new(&Inbox::default());
    run(&mut conn, "CREATE SCHEMA outbox").await.unwrap();
    outbox_pg::unstable::ConsumerMigrations::new(Inbox::default(), Default::default()).apply(&mut conn).await.unwrap();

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
