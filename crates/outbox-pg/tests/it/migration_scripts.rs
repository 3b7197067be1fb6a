//! Tests of migration scripts that run inside another tool's transaction, or beside a long one.

use outbox_pg::inbox::Inbox;
use outbox_pg::queues::Queue;
use outbox_pg::unstable::ConsumerMigrations;
use outbox_pg::{SchemaName, migrate};
use sqlx::PgConnection;

use crate::database::{Database, code, number, run};

const LOCK_NOT_AVAILABLE: &str = "55P03";

async fn settings(conn: &mut PgConnection) -> Vec<String> {
    let sql = "SELECT current_setting(unnest(ARRAY['search_path', 'lock_timeout', 'client_min_messages']))";
    sqlx::query_scalar(sql).fetch_all(conn).await.unwrap()
}

#[tokio::test]
async fn script_leaves_the_callers_transaction_and_settings_intact() {
    let database = Database::empty("script_in_transaction");
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    run(&mut conn, "SET search_path = app, public; SET lock_timeout = '7s'").await.unwrap();
    let before = settings(&mut conn).await;
    for (end, schemas) in [("ROLLBACK", 0), ("COMMIT", 1)] {
        run(&mut conn, "BEGIN").await.unwrap();
        run(&mut conn, &migrate::sql_no_transaction(&schema)).await.unwrap();
        assert_eq!(settings(&mut conn).await, before);
        run(&mut conn, end).await.unwrap();
        assert_eq!(number(&mut conn, "SELECT count(*) FROM pg_namespace WHERE nspname = 'outbox'").await, schemas);
    }
    let status = migrate::status(&mut conn, &schema).await.unwrap();
    assert!(status.is_current());

    let first = status.applied[0];
    migrate::down(&mut conn, &schema, first).await.unwrap();
    let upgrade = migrate::sql_from_no_transaction(&schema, first).unwrap();
    for (end, is_current) in [("ROLLBACK", false), ("COMMIT", true)] {
        run(&mut conn, "BEGIN").await.unwrap();
        run(&mut conn, &upgrade).await.unwrap();
        assert_eq!(settings(&mut conn).await, before);
        run(&mut conn, end).await.unwrap();
        assert_eq!(migrate::status(&mut conn, &schema).await.unwrap().is_current(), is_current);
    }
}

/// Flyway's `clean` leaves the outbox's schema, and its next `migrate` runs every script again.
#[tokio::test]
async fn scripts_apply_only_the_missing_migrations() {
    let database = Database::migrated("script_again");
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    let versions = migrate::status(&mut conn, &schema).await.unwrap().applied;
    run(&mut conn, "SELECT outbox.enqueue('order', '7', 'order.paid', '{}')").await.unwrap();
    migrate::down(&mut conn, &schema, versions[versions.len() - 2]).await.unwrap();

    for script in [migrate::sql(&schema), migrate::sql(&schema), migrate::sql_from(&schema, versions[0]).unwrap()] {
        run(&mut conn, &script).await.unwrap();
        assert_eq!(migrate::status(&mut conn, &schema).await.unwrap().applied, versions);
    }
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 1);
}

/// sqlc knows only the declarations at the end of the script. In an empty schema, they create tables.
#[tokio::test]
async fn declared_tables_match_the_real_ones() {
    let database = Database::migrated("script_declarations");
    let mut conn = database.connect().await;
    let script = migrate::sql(&SchemaName::new("declared").unwrap());
    let start = script.find(r#"CREATE TABLE IF NOT EXISTS "declared".events"#).unwrap();
    run(&mut conn, &format!("BEGIN; CREATE SCHEMA declared; {}", &script[start..])).await.unwrap();

    let unmatched = "SELECT count(*) FROM (
                       SELECT FROM information_schema.columns
                        WHERE table_schema IN ('outbox', 'declared') AND table_name IN ('events', 'scheduled')
                        GROUP BY table_name, column_name, data_type, is_nullable HAVING count(*) <> 2
                     ) AS unmatched";
    assert_eq!(number(&mut conn, unmatched).await, 0);
}

/// Returns a connection whose statements fail instead of waiting forever, with another error than a lock timeout's.
async fn impatient(database: &Database) -> PgConnection {
    let mut conn = database.connect().await;
    run(&mut conn, "SET statement_timeout = '30s'").await.unwrap();
    conn
}

#[tokio::test]
async fn repeated_scripts_lock_no_table_and_keep_the_settings() {
    let database = Database::migrated("script_repeated");
    let (mut conn, mut other) = (impatient(&database).await, database.connect().await);
    let outbox = SchemaName::default();
    let inbox_schema = SchemaName::new("it's \\ \"$migration$ {column}").unwrap();
    let inbox = Inbox::new(inbox_schema.clone());
    let queue = Queue::new(&outbox, "partner").unwrap();
    migrate::up(&mut conn, queue.schema()).await.unwrap();
    let script = ConsumerMigrations::new(inbox.clone(), outbox).sql() + &inbox.sql() + &queue.setup_sql();

    run(&mut conn, "SET lock_timeout = '7s'; BEGIN").await.unwrap();
    let before = settings(&mut conn).await;
    run(&mut conn, &script).await.unwrap();
    assert_eq!(settings(&mut conn).await, before);
    run(&mut conn, "COMMIT").await.unwrap();
    assert!(queue.is_set_up(&mut conn).await.unwrap());

    let tables = format!("{}.processed_events, outbox.positions, outbox.config_in_force", inbox_schema.quoted());
    run(&mut other, &format!("BEGIN; LOCK {tables}")).await.unwrap();
    run(&mut conn, &script).await.unwrap();
}

#[tokio::test]
async fn scripts_give_up_on_a_table_that_a_long_transaction_has_read() {
    let database = Database::migrated("script_gives_up");
    let mut reader = database.connect().await;
    let outbox = SchemaName::default();
    let consumer = ConsumerMigrations::new(Inbox::default(), outbox.clone());
    let queue = Queue::new(&outbox, "partner").unwrap();
    migrate::up(&mut reader, queue.schema()).await.unwrap();
    consumer.apply(&mut reader).await.unwrap();
    run(&mut reader, "ALTER TABLE inbox.processed_events DROP fingerprint").await.unwrap();

    run(&mut reader, "BEGIN; SELECT FROM inbox.processed_events, outbox.events, outbox.config_in_force").await.unwrap();
    let scripts = [consumer.sql(), Inbox::default().sql(), queue.setup_sql(), migrate::no_doorbell_sql(&outbox)];
    let refusals = scripts.iter().map(async |script| {
        let error = run(&mut impatient(&database).await, script).await.unwrap_err();
        assert_eq!(code(&error), LOCK_NOT_AVAILABLE, "{script}: {error}");
    });
    futures_util::future::join_all(refusals).await;

    run(&mut reader, "COMMIT").await.unwrap();
    run(&mut reader, &scripts.concat()).await.unwrap();
    assert_eq!(consumer.describe_pending(&mut reader).await.unwrap(), None);
    assert!(queue.is_set_up(&mut reader).await.unwrap());
    let doorbells =
        "SELECT count(*) FROM pg_trigger WHERE tgname = 'outbox_doorbell' AND tgrelid = 'outbox.events'::regclass";
    assert_eq!(number(&mut reader, doorbells).await, 0);
}

#[test]
fn manual_has_the_script_of_a_consumer() {
    let script = ConsumerMigrations::new(Inbox::default(), SchemaName::new("consumer_billing").unwrap()).sql();
    let page = std::fs::read_to_string("../../docs/reference/consumer-tables.sql").unwrap();
    let (_heading, documented) = page.split_once('\n').unwrap();
    assert_eq!(documented, script.replace('"', ""));
}
