//! Restores a dump into a new cluster, over a live outbox and as a staging clone, with the commands in `docs/operations/backup.md`.

use outbox_fixtures::tier::workload;
use outbox_pg::{SchemaName, check, migrate, queues};
use outbox_testkit::services::postgres::{Options, Postgres};
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, NatsStream};
use crate::fixtures::load::{self, Background};
use crate::fixtures::pages::{below, page, shell};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

/// Adds ten events with three failed attempts each, one dead letter and one scheduled event that is not due yet.
const OTHER_STATES: &str = "
    INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts)
    SELECT id, event_id, bucket, aggregate_type, aggregate_id, 3 FROM outbox.events ORDER BY id LIMIT 10;
    WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), 'given up', 1) RETURNING event_id)
    INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts,
                                     reason_kind, reason)
    SELECT 1, event_id, 'order', 'given up', 'order.changed', '1', now(), 10, 'failed', 'tried' FROM made;
    WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), 'scheduled', 1) RETURNING event_id)
    INSERT INTO outbox.scheduled (event_id, aggregate_type, aggregate_id, event_type, payload, due_at)
    SELECT event_id, 'order', 'scheduled', 'order.changed', '1', now() + interval '2 seconds' FROM made";

/// Advances the transaction ID far beyond that of a new cluster. A relay that tracked its position by transaction ID
/// would then miss events after the restore.
const ADVANCE_TRANSACTION_ID: &str =
    "DO $$ BEGIN FOR n IN 1..5000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";

/// Returns the database URL for a login that is a member of `outbox_relay`.
fn as_relay(db: &Database) -> String {
    db.url().replacen("postgres://postgres@", "postgres://relay@", 1)
}

/// Whether the outbox is empty and the history has `events` rows.
async fn published(db: &Database, events: i64) -> bool {
    db.count("events").await == 0 && db.count("history").await == events
}

#[tokio::test(flavor = "multi_thread")]
async fn events_restored_from_a_dump_are_delivered_without_loss_or_duplicates() {
    let url = broker();
    let mut db = Database::own().await;
    let config = RelayConfig::new(&as_relay(&db));
    let page = page("operations/backup.md");
    let [move_all] = below(&page, "## Dump and restore", "sh");
    let [dump_outbox, restore_outbox] = below(&page, "## Restoring only the outbox", "sh");
    let directory = tempfile::tempdir().unwrap();
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    db.psql(&migrate::roles_sql(&SchemaName::default()));
    db.psql("CREATE ROLE relay LOGIN IN ROLE outbox_relay");
    db.psql(ADVANCE_TRANSACTION_ID);
    load::prepare(&db).await;
    let backlog: i64 = workload(100, 100, 1_000);
    load::fill(&db, backlog, 50).await;
    let config = config.with_rabbitmq(&url, &queue.name).with("history.keep", "7d");
    let relay = config.start().await;
    until("the first events are published", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));

    load::fill(&db, backlog, 50).await;
    run(&mut db.connect().await, OTHER_STATES).await;
    let options = Options::default().with_own_identity();
    let new = block_in_place(|| Postgres::start(options)).unwrap();
    let writers = Background::start(&db.url(), workload(1, 1, 4));
    until("producers write", || async { db.count("events").await > backlog + 5 }).await;
    let (from, to) = (db.url(), new.url());
    shell(move_all, &new, directory.path(), &[("OLD", &from), ("NEW", &to)]);
    let (transaction, written) = ("SELECT pg_current_xact_id()::text::bigint", "SELECT count(*) FROM ledger");
    let dumped: i64 = new.psql(written).unwrap().parse().unwrap();
    until("producers have written more than the dump holds", async || db.number(written).await > dumped).await;
    writers.stop().await;
    let old_transaction = db.number(transaction).await;
    drop(db.replace_server(new));
    assert!(db.number(transaction).await < old_transaction, "the new cluster must have lower transaction IDs");

    // Only the URL changes; the restored database needs no repair.
    let config = config.with("database.url", &as_relay(&db));
    let pending = db.count("events").await;
    assert!(pending > backlog, "{pending}");
    let relay = config.start().await;
    load::fill(&db, backlog / 5, 50).await;
    let operator = config.clone().with("database.url", &db.url());
    let redriven = operator.call(&["dead-letters", "redrive", "--all", "--reason", "restored"]);
    assert!(redriven.status.success(), "{redriven:?}");
    let written = db.number(written).await;
    until("all events are published", || published(&db, written)).await;
    assert_eq!(db.number("SELECT count(*) FROM outbox.history WHERE attempts = 3").await, 10);

    // Restore an older dump of the outbox schema while the relay is running, so that row IDs are reused.
    let database = db.url();
    let variables = [("DATABASE", database.as_str())];
    shell(dump_outbox, db.server(), directory.path(), &variables);
    let after_dump = backlog * 3 / 10;
    load::fill(&db, after_dump, 50).await;
    until("the events written after the dump are published", || published(&db, written + after_dump)).await;
    shell(restore_outbox, db.server(), directory.path(), &variables);
    let after_restore = backlog * 4 / 10;
    load::fill(&db, after_restore, 50).await;
    until("the events written after the restore are published", || published(&db, written + after_restore)).await;
    assert_eq!(relay.stop().await, Some(0));
    let history = load::history(&db).await;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    assert!(verdict.holds_with(0), "{verdict}");
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_script_revokes_public_function_access_after_a_restore_without_privileges() {
    const RESTORE: &str = r#"
        pg_dump --no-acl --no-owner --schema=outbox --file=outbox.sql "$DATABASE"
        (echo 'DROP SCHEMA outbox CASCADE;'; cat outbox.sql) | psql -X --set=ON_ERROR_STOP=1 --dbname="$DATABASE""#;
    const CALLABLE: &str = "
        SELECT count(*) FROM pg_proc
         WHERE pronamespace = 'outbox'::regnamespace AND prosecdef
           AND has_function_privilege('outbox_reader', oid, 'EXECUTE')";
    let mut db = Database::own().await;
    let (directory, url, schema) = (tempfile::tempdir().unwrap(), db.url(), SchemaName::default());
    shell(RESTORE, db.server(), directory.path(), &[("DATABASE", url.as_str())]);
    let mut conn = db.connect().await;
    migrate::up(&mut conn, &schema).await.unwrap();
    let is_reported = |facts: check::Facts| facts.findings().iter().any(|found| found.text.contains("FROM PUBLIC"));
    assert!(is_reported(check::facts(&mut conn, &schema).await.unwrap()));

    db.psql(&migrate::roles_sql(&schema));
    assert_eq!(db.number(CALLABLE).await, 0);
    assert!(!is_reported(check::facts(&mut conn, &schema).await.unwrap()));
}

/// Copies the database to a new server, as the manual does.
fn restored(db: &mut Database) -> Postgres {
    let page = page("operations/backup.md");
    let [move_all] = below(&page, "## Dump and restore", "sh");
    let new = block_in_place(|| Postgres::start(Options::default())).unwrap();
    shell(move_all, &new, tempfile::tempdir().unwrap().path(), &[("OLD", &db.url()), ("NEW", &new.url())]);
    new
}

/// Publishes what is due in a database, and returns the number of messages that the stream then holds.
async fn publish(url: &str, stream: &mut NatsStream) -> usize {
    let output = block_in_place(|| stream.configure(RelayConfig::new(url)).call(&["run", "--until-idle"]));
    assert!(output.status.success(), "{output:?}");
    stream.arrived().await.len()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn nats_stores_the_new_rows_of_an_adopted_table_after_a_restore() {
    const TABLE: &str = "CREATE TABLE outbox_events (id serial PRIMARY KEY, aggregate_type text DEFAULT 'order', \
                         aggregate_id text DEFAULT '7', event_type text DEFAULT 'changed', payload json DEFAULT '{}')";
    const FIVE_ROWS: &str = "INSERT INTO outbox_events SELECT FROM generate_series(1, 5)";
    let page = page("operations/backup.md");
    let [advance] = below(&page, "## Adopted tables", "sql");
    let mut db = Database::own().await;
    let mut stream = NatsStream::shared().await;
    stream.provision().await;
    db.psql(TABLE);
    let adopt = RelayConfig::new(&db.url()).call(&["adopt", "outbox_events", "--sql", "--delete-rows"]);
    assert!(String::from_utf8(adopt.stderr).unwrap().contains("Advance the sequence after each restore"));
    db.psql(&String::from_utf8(adopt.stdout).unwrap());
    assert_eq!(db.psql("SELECT * FROM cutover_outbox_events.drain()"), "t|0");
    let backup = restored(&mut db);
    db.psql(FIVE_ROWS);
    assert_eq!(publish(&db.url(), &mut stream).await, 5);

    drop(db.replace_server(backup));
    db.psql(&format!("{advance} {FIVE_ROWS}"));
    assert_eq!(publish(&db.url(), &mut stream).await, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn staging_clone_publishes_no_event_of_production_to_nats() {
    const SCHEDULE: &str = "
        INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
        SELECT 'order', n, 'order.reminded', '{}', now() FROM generate_series(1, 20) AS n";
    let page = page("operations/backup.md");
    let [clean] = below(&page, "## Staging clones", "sql");
    let mut production = Database::own().await;
    let mut stream = NatsStream::shared().await;
    stream.provision().await;
    load::prepare(&production).await;
    load::fill(&production, 30, 3).await;
    production.psql(&format!("{OTHER_STATES}; UPDATE outbox.scheduled SET due_at = now(); {SCHEDULE}"));

    let queue = queues::Queue::new(&SchemaName::default(), "partner-EU").unwrap();
    let source = SchemaName::new("consumer_billing").unwrap();
    let mut conn = production.connect().await;
    for schema in [queue.schema(), &source] {
        migrate::up(&mut conn, schema).await.unwrap();
        production.psql(&format!("SELECT {}.enqueue('order', '1', 'order.placed', '1')", schema.quoted()));
    }
    queue.set_up(&mut conn).await.unwrap();
    production.psql("CREATE TABLE public.events AS SELECT 'business data' AS name");

    let staging = restored(&mut production);
    staging.psql(clean).unwrap();
    for schema in [&SchemaName::default(), queue.schema(), &source] {
        let left = staging.psql(&format!("SELECT count(*) FROM {}.all_events", schema.quoted())).unwrap();
        assert_eq!(left, "0", "{schema}");
    }
    assert_eq!(staging.psql("SELECT name FROM public.events").unwrap(), "business data");
    staging.psql("SELECT outbox.enqueue('order', '1', 'order.tested', '{}')").unwrap();
    assert_eq!(publish(&staging.url(), &mut stream).await, 1);
    assert_eq!(publish(&production.url(), &mut stream).await, 1 + 30 + 1 + 20);
}
