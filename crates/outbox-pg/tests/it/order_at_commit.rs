//! Tests of the trigger that gives events their row IDs at commit.

use std::time::Duration;

use outbox_core::Store as _;
use outbox_pg::dead_letters::{self, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{PgConfig, PgStore, SchemaName, check, history, migrate, status};
use sqlx::PgConnection;

use crate::database::{Database, code, event_types, number, run};
use crate::lane::{ROUTE, Reader};

const LAST_ID: &str = "SELECT last_value FROM outbox.events_id_seq";

/// Returns an outbox with the option, and a connection of its owner.
async fn ordered(name: &str) -> (Database, PgConnection) {
    let database = Database::migrated(name);
    let mut owner = database.connect().await;
    assert!(migrate::enable_order_at_commit(&mut owner, &SchemaName::default()).await.unwrap());
    run(&mut owner, &migrate::roles_sql(&SchemaName::default())).await.unwrap();
    (database, owner)
}

/// Opens a session that has only the producer role, and no schema in its search path.
async fn producer(database: &Database) -> PgConnection {
    let mut conn = database.connect().await;
    run(&mut conn, "SET SESSION AUTHORIZATION outbox_producer; SET search_path = ''").await.unwrap();
    conn
}

fn insert(event_type: &str) -> String {
    insert_into("outbox", event_type)
}

fn insert_into(schema: &str, event_type: &str) -> String {
    format!(
        "INSERT INTO {schema}.events (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('order', '1', '{event_type}', '1');"
    )
}

/// Lets a transaction that inserts first commit last, and returns the event types in row ID order.
async fn race(database: &Database) -> Vec<String> {
    let mut slow = database.connect().await;
    let mut fast = database.connect().await;

    run(&mut slow, &format!("DELETE FROM outbox.events; BEGIN; {}", insert("slow"))).await.unwrap();
    run(&mut fast, &insert("fast")).await.unwrap();
    run(&mut slow, "COMMIT").await.unwrap();
    event_types(&mut fast).await
}

async fn is_on(conn: &mut PgConnection) -> bool {
    status::status(conn, &SchemaName::default()).await.unwrap().order_at_commit
}

#[tokio::test]
async fn option_is_off_by_default_and_stays_as_it_was_set() {
    let database = Database::migrated("order_switch");
    let schema = SchemaName::default();
    let mut conn = database.connect().await;
    assert!(!is_on(&mut conn).await);
    assert_eq!(race(&database).await, ["slow", "fast"]);

    assert!(migrate::enable_order_at_commit(&mut conn, &schema).await.unwrap());
    assert!(!migrate::enable_order_at_commit(&mut conn, &schema).await.unwrap());
    migrate::up(&mut conn, &schema).await.unwrap();
    assert!(is_on(&mut conn).await);
    assert_eq!(race(&database).await, ["fast", "slow"]);

    run(&mut conn, "ALTER TABLE outbox.events DISABLE TRIGGER outbox_order_at_commit").await.unwrap();
    assert!(!is_on(&mut conn).await);
    for _ in 0..2 {
        run(&mut conn, &migrate::order_at_commit_sql(&schema)).await.unwrap();
    }
    assert_eq!(race(&database).await, ["fast", "slow"]);

    assert!(migrate::disable_order_at_commit(&mut conn, &schema).await.unwrap());
    assert!(!migrate::disable_order_at_commit(&mut conn, &schema).await.unwrap());
    assert_eq!(race(&database).await, ["slow", "fast"]);

    migrate::enable_order_at_commit(&mut conn, &schema).await.unwrap();
    migrate::down(&mut conn, &schema, 0).await.unwrap();
    assert_eq!(number(&mut conn, "SELECT count(*) FROM pg_proc WHERE pronamespace = 'outbox'::regnamespace").await, 0);
}

#[tokio::test]
async fn damaged_trigger_is_reported_and_repaired() {
    let (database, mut admin) = ordered("order_damaged").await;
    let schema = SchemaName::default();
    let [former, new] = ["former", "new"].map(|role| format!("{}_{role}", database.name()));
    let recreate = |kind: &str, timing: &str| {
        format!(
            "DROP TRIGGER outbox_order_at_commit ON outbox.events;
             CREATE {kind} outbox_order_at_commit AFTER INSERT ON outbox.events {timing}
               FOR EACH ROW EXECUTE FUNCTION outbox.order_at_commit()"
        )
    };
    let objections = async |conn: &mut PgConnection| {
        let findings = check::facts(conn, &schema).await.unwrap().findings();
        let errors = findings.iter().filter(|finding| finding.severity == check::Severity::Error);
        errors.filter(|finding| finding.text.contains("migrate up --order-at-commit")).count()
    };

    for damage in [
        recreate("TRIGGER", ""),
        recreate("CONSTRAINT TRIGGER", "DEFERRABLE INITIALLY IMMEDIATE"),
        "ALTER FUNCTION outbox.order_at_commit() SECURITY INVOKER".to_owned(),
        format!("CREATE ROLE {former}; ALTER FUNCTION outbox.order_at_commit() OWNER TO {former}"),
        format!(
            "ALTER TABLE outbox.events OWNER TO {former}; ALTER FUNCTION outbox.order_at_commit() OWNER TO {former}"
        ),
        format!("CREATE ROLE {new}; ALTER TABLE outbox.events OWNER TO {new}"),
    ] {
        run(&mut admin, &damage).await.unwrap();
        assert_eq!((objections(&mut admin).await, is_on(&mut admin).await), (1, false), "{damage}");

        assert!(migrate::enable_order_at_commit(&mut admin, &schema).await.unwrap(), "{damage}");
        assert_eq!((objections(&mut admin).await, is_on(&mut admin).await), (0, true), "{damage}");
        assert_eq!(race(&database).await, ["fast", "slow"], "{damage}");
    }
}

#[tokio::test]
async fn row_level_security_is_reported_exactly_while_it_loses_the_order() {
    let (database, mut admin) = ordered("order_policies").await;

    for (change, keeps_order) in [
        ("ALTER TABLE outbox.events ENABLE ROW LEVEL SECURITY", true),
        ("ALTER TABLE outbox.events FORCE ROW LEVEL SECURITY", false),
        ("CREATE POLICY inserting ON outbox.events FOR INSERT WITH CHECK (true)", false),
        ("CREATE POLICY relaying ON outbox.events TO outbox_relay USING (true)", false),
        ("CREATE POLICY updating ON outbox.events FOR UPDATE USING (true)", false),
        ("CREATE POLICY selecting ON outbox.events FOR SELECT TO outbox_migrator USING (true)", true),
    ] {
        run(&mut admin, change).await.unwrap();
        assert_eq!(race(&database).await == ["fast", "slow"], keeps_order, "{change}");

        let findings = check::facts(&mut admin, &SchemaName::default()).await.unwrap().findings();
        let mut errors = findings.iter().filter(|finding| finding.severity == check::Severity::Error);
        assert_eq!(errors.any(|finding| finding.text.contains("row-level security hides")), !keeps_order, "{change}");
    }
}

#[tokio::test]
async fn scripts_give_up_on_an_open_producer_instead_of_blocking_the_others() {
    let database = Database::migrated("order_scripts");
    let schema = SchemaName::default();
    let mut open = database.connect().await;
    let mut admin = database.connect().await;

    for script in [migrate::order_at_commit_sql(&schema), migrate::no_order_at_commit_sql(&schema)] {
        run(&mut open, &format!("BEGIN; {}", insert("open"))).await.unwrap();
        assert_eq!(code(&run(&mut admin, &script).await.unwrap_err()), "55P03");

        run(&mut open, "COMMIT").await.unwrap();
        run(&mut admin, &script).await.unwrap();
        assert_eq!(number(&mut admin, "SELECT setting::bigint FROM pg_settings WHERE name = 'lock_timeout'").await, 0);
    }
}

#[tokio::test]
async fn events_follow_those_that_committed_first_and_keep_their_own_order() {
    let (database, mut owner) = ordered("order_savepoints").await;
    let mut slow = producer(&database).await;
    let mut fast = producer(&database).await;

    run(&mut slow, &format!("BEGIN; {} SAVEPOINT kept; {} RELEASE kept", insert("1"), insert("2"))).await.unwrap();
    run(&mut slow, &format!("SAVEPOINT undone; {}", insert("undone"))).await.unwrap();
    run(&mut fast, &insert("fast")).await.unwrap();
    run(&mut slow, "ROLLBACK TO undone; SELECT outbox.enqueue('order', '1', '3', '1')").await.unwrap();

    let copy = "COPY outbox.events (aggregate_type, aggregate_id, event_type, payload) FROM STDIN";
    let mut copy = slow.copy_in_raw(copy).await.unwrap();
    copy.send(&b"order\t1\t4\t1\norder\t1\t5\t1\n"[..]).await.unwrap();
    copy.finish().await.unwrap();
    run(&mut slow, "COMMIT").await.unwrap();

    assert_eq!(event_types(&mut owner).await, ["fast", "1", "2", "3", "4", "5"]);
}

#[tokio::test]
async fn events_keep_their_ids_unless_another_transaction_came_between() {
    let (database, mut owner) = ordered("order_bulk").await;
    let mut conn = producer(&database).await;
    let bulk = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                SELECT 'order', '1', 'bulk', '1' FROM generate_series(1, 100);";

    run(&mut conn, &insert("single")).await.unwrap();
    run(&mut conn, &format!("BEGIN; {bulk} SAVEPOINT next; {bulk} COMMIT")).await.unwrap();
    assert_eq!(number(&mut owner, LAST_ID).await, 201);

    run(&mut conn, &format!("BEGIN; {bulk}")).await.unwrap();
    run(&mut owner, &insert("between")).await.unwrap();
    run(&mut conn, "COMMIT").await.unwrap();
    assert_eq!(number(&mut owner, LAST_ID).await, 402);
    assert_eq!(event_types(&mut owner).await[201], "between");
}

/// The IDs in the second outbox continue the run in the first, by coincidence.
#[tokio::test]
async fn ids_in_another_outbox_do_not_count_as_the_transactions_own() {
    let (database, mut owner) = ordered("order_two_outboxes").await;
    let other = SchemaName::new("other").unwrap();
    migrate::up(&mut owner, &other).await.unwrap();
    migrate::enable_order_at_commit(&mut owner, &other).await.unwrap();
    run(&mut owner, &insert_into("other", "earlier")).await.unwrap();

    let mut slow = database.connect().await;
    run(&mut slow, &format!("BEGIN; {} {}", insert("slow"), insert_into("other", "slow"))).await.unwrap();
    run(&mut owner, &insert("fast")).await.unwrap();
    run(&mut slow, "COMMIT").await.unwrap();

    assert_eq!(event_types(&mut owner).await, ["fast", "slow"]);
}

#[tokio::test]
async fn event_that_its_transaction_has_updated_or_deleted_does_not_disturb_the_others() {
    let (database, mut owner) = ordered("order_updated").await;
    let mut slow = database.connect().await;

    let events = ["1", "2", "deleted", "3"].map(insert).concat();
    let changes = "UPDATE outbox.events SET payload = '2' WHERE event_type = '2';
                   DELETE FROM outbox.events WHERE event_type = 'deleted'";
    run(&mut slow, &format!("BEGIN; {events} {changes}")).await.unwrap();
    run(&mut owner, &insert("fast")).await.unwrap();
    run(&mut slow, "COMMIT").await.unwrap();

    assert_eq!(event_types(&mut owner).await, ["fast", "1", "2", "3"]);
}

#[tokio::test]
async fn serializable_producers_do_not_conflict_over_their_events() {
    let (database, mut owner) = ordered("order_serializable").await;
    run(&mut owner, "ANALYZE outbox.events").await.unwrap();
    let mut producers = Vec::new();
    for name in ["1", "2", "3"] {
        let mut conn = producer(&database).await;
        run(&mut conn, &format!("BEGIN ISOLATION LEVEL SERIALIZABLE; {}", insert(name))).await.unwrap();
        producers.push(conn);
    }

    for conn in &mut producers[..2] {
        run(conn, "COMMIT").await.unwrap();
    }

    // The predicate locks of a committed transaction stay while an overlapping one is open.
    let predicate_locks = "SELECT count(*) FROM pg_locks WHERE mode = 'SIReadLock'
                              AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    assert_eq!(number(&mut owner, predicate_locks).await, 0);
    run(&mut producers[2], "COMMIT").await.unwrap();
    assert_eq!(event_types(&mut owner).await, ["1", "2", "3"]);
    assert_eq!(number(&mut owner, LAST_ID).await, 6);
}

#[tokio::test]
async fn trigger_follows_a_renamed_schema_and_leaves_the_search_path_alone() {
    let (database, mut owner) = ordered("order_renamed").await;
    let mut slow = producer(&database).await;
    let renamed = r#""new $$ ""name""""#;

    for (schema, next) in [("outbox", renamed), (renamed, "outbox")] {
        run(&mut slow, &format!("BEGIN; {}", insert_into(schema, "slow"))).await.unwrap();
        run(&mut owner, &insert_into(schema, "fast")).await.unwrap();
        run(&mut slow, "SET CONSTRAINTS ALL IMMEDIATE").await.unwrap();
        assert_eq!(number(&mut slow, "SELECT cardinality(current_schemas(false))::bigint").await, 0);
        run(&mut slow, "COMMIT").await.unwrap();
        run(&mut owner, &format!("ALTER SCHEMA {schema} RENAME TO {next}")).await.unwrap();
    }

    assert_eq!(event_types(&mut owner).await, ["fast", "slow", "fast", "slow"]);
}

#[tokio::test]
async fn producer_cannot_attach_the_function_to_its_own_table() {
    let (database, mut owner) = ordered("order_privileges").await;
    let schema = SchemaName::default();
    let mut conn = producer(&database).await;
    let attach = "CREATE TEMP TABLE events (id bigint);
                  CREATE TRIGGER own AFTER INSERT ON events FOR EACH ROW EXECUTE FUNCTION outbox.order_at_commit()";
    assert_eq!(code(&run(&mut conn, attach).await.unwrap_err()), "42501");

    // A restore without privileges has this effect.
    run(&mut owner, "GRANT EXECUTE ON FUNCTION outbox.order_at_commit() TO PUBLIC").await.unwrap();
    let table = check::facts(&mut owner, &schema).await.unwrap().table.unwrap();
    assert_eq!(table.public_functions, ["outbox.order_at_commit()"]);
    run(&mut owner, &migrate::roles_sql(&schema)).await.unwrap();
    assert_eq!(code(&run(&mut conn, attach).await.unwrap_err()), "42501");

    // The migrator owns the functions, also when an administrator has created them.
    run(&mut owner, &migrate::no_order_at_commit_sql(&schema)).await.unwrap();
    run(&mut owner, &migrate::order_at_commit_sql(&schema)).await.unwrap();
    run(&mut owner, "SET SESSION AUTHORIZATION outbox_migrator").await.unwrap();
    assert!(migrate::disable_order_at_commit(&mut owner, &schema).await.unwrap());
    assert!(migrate::enable_order_at_commit(&mut owner, &schema).await.unwrap());
}

#[tokio::test]
async fn promoted_redriven_and_replayed_events_are_not_renumbered() {
    let (database, mut owner) = ordered("order_own_inserts").await;
    let schema = SchemaName::default();
    let all = Selector::default();
    let operator = Operator::default();
    let store = PgStore::new(&PgConfig::new(database.url()), "test").unwrap().with_history();

    // This stands for another producer, which takes an ID after each insert.
    let setup = "
        CREATE FUNCTION interfere() RETURNS trigger LANGUAGE plpgsql
          AS $$ BEGIN PERFORM nextval('outbox.events_id_seq'); RETURN NULL; END $$;
        CREATE TRIGGER interfere AFTER INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION interfere();
        INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
        VALUES ('order', '1', 'scheduled', '1', now());
        INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at,
                                         attempts, reason_kind, reason)
        VALUES (1, gen_random_uuid(), 'order', '1', 'redriven', '1', now(), 1, 'failed', 'refused')";
    run(&mut owner, setup).await.unwrap();

    assert_eq!(store.promote(ROUTE).await.unwrap().events, 1);
    dead_letters::redrive(&mut owner, &schema, &all, &operator, Redriven::SameId, 0, 10).await.unwrap();
    run(&mut owner, &insert("produced")).await.unwrap();

    let mut reader = Reader::with_store(store).await;
    let events = reader.read(10).await.events;
    assert_eq!(events.iter().map(|event| event.envelope.id).collect::<Vec<_>>(), [1, 3, 7]);
    reader.settle(&events).await;
    assert_eq!(number(&mut owner, "SELECT id FROM outbox.history WHERE event_type = 'produced'").await, 7);

    let found = history::find(&mut owner, &schema, &all, 0, 10, Duration::from_secs(300)).await.unwrap();
    history::replay(&mut owner, &schema, &all, &operator, Redriven::SameId, &found).await.unwrap();
    assert_eq!(event_types(&mut owner).await, ["scheduled", "redriven", "produced"]);
    assert_eq!(number(&mut owner, "SELECT max(id) FROM outbox.events").await, 10);
}
