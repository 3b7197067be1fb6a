//! `migrate up --order-at-commit`, and what the relay reports without it.

use outbox_core::EventId;
use outbox_fixtures::wait::block_until_rows;
use outbox_testkit::services::postgres::Options;
use serde_json::Value;
use sqlx::AssertSqlSafe;
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::doorbell::wait_asleep;
use crate::fixtures::race::{self, ADVISORY_LOCK, drain, overtake};
use crate::fixtures::relay::{Relay, RelayConfig};

const TURN_ON: &str = "migrate up --order-at-commit";
const LAST_ID: &str = "SELECT last_value FROM outbox.events_id_seq";

fn to_stdout(db: &Database) -> RelayConfig {
    RelayConfig::new(&db.url()).with("route.0.stdout", "{}")
}

async fn with_logical_wal() -> Database {
    Database::own_with(Options::default().with_setting("wal_level", "logical")).await
}

/// Commits two events whose insert order is the reverse of their lock order, and returns them in lock order.
async fn race(db: &Database) -> [EventId; 2] {
    race::race(&mut db.connect().await, &mut db.connect().await).await
}

/// Returns the events in the history, in row ID order.
async fn history(db: &Database) -> Vec<EventId> {
    let query = sqlx::query_scalar("SELECT event_id FROM outbox.history ORDER BY id");
    let ids: Vec<Uuid> = query.fetch_all(&mut db.connect().await).await.unwrap();
    ids.into_iter().map(EventId::from_uuid).collect()
}

/// Returns the schemas that have the trigger, separated by commas.
fn ordered_schemas(db: &Database) -> String {
    db.psql(
        "SELECT string_agg(relnamespace::regnamespace::text, ',' ORDER BY relnamespace::regnamespace::text)
           FROM pg_trigger JOIN pg_class AS c ON c.oid = tgrelid WHERE tgname = 'outbox_order_at_commit'",
    )
}

/// Returns the stdout of a command that must succeed.
fn stdout(config: &RelayConfig, arguments: &str) -> String {
    let output = block_in_place(|| config.call(&arguments.split(' ').collect::<Vec<_>>()));
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_status(config: &RelayConfig, is_on: bool) {
    let json: Value = serde_json::from_str(&stdout(config, "status --output json")).unwrap();
    assert_eq!(json["order_at_commit"], is_on, "{json}");

    let text = stdout(config, "status");
    assert_eq!(text.contains("order           at commit\n"), is_on, "{text}");
}

async fn wait_printed(relay: &Relay, event: EventId) {
    until("the event is printed", async || relay.output().contains(&event.to_string())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn option_stays_on_until_it_is_turned_off() {
    let db = Database::shared("order_switch");
    let config = to_stdout(&db);
    assert_status(&config, false);
    expect(call(&config, "migrate up --order-at-commit --no-order-at-commit"), 2, &["cannot be used with"]);

    expect(call(&config, TURN_ON), 0, &["up to date; order at commit turned on"]);
    for command in [TURN_ON, "migrate up"] {
        assert_eq!(stdout(&config, command), "schema outbox is up to date\n");
    }
    assert_status(&config, true);
    let in_lock_order = race(&db).await;
    assert_eq!(drain(&config), in_lock_order);

    expect(call(&config, "migrate up --no-order-at-commit"), 0, &["order at commit turned off"]);
    assert_status(&config, false);
    let [first, second] = race(&db).await;
    assert_eq!(drain(&config), [second, first]);
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_turn_the_option_on_and_off() {
    let db = Database::unmigrated("order_scripts");
    let config = to_stdout(&db);
    let mut conn = db.connect().await;

    // The extended protocol accepts only one statement.
    let install = stdout(&config, "migrate sql --single-statement --order-at-commit");
    sqlx::query(AssertSqlSafe(install)).execute(&mut conn).await.unwrap();
    let in_lock_order = race(&db).await;
    assert_eq!(drain(&config), in_lock_order);

    let latest = db.number("SELECT max(version) FROM outbox._sqlx_migrations").await;
    for (flags, schemas) in [
        ("", "outbox"),
        (" --order-at-commit", "outbox"),
        (" --no-order-at-commit --single-statement", ""),
        (" --no-order-at-commit", ""),
        (" --order-at-commit --no-transaction", "outbox"),
    ] {
        db.psql(&stdout(&config, &format!("migrate sql --from {latest}{flags}")));
        assert_eq!(ordered_schemas(&db), schemas, "{flags}");
    }
    expect(call(&config, "migrate status"), 0, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_the_tenants_that_lack_the_option() {
    let db = Database::unmigrated("order_tenants");
    db.psql("CREATE SCHEMA t_a; CREATE SCHEMA t_b");
    let config = to_stdout(&db).with("outboxes.schemas", "t_*");

    expect(call(&config, TURN_ON), 0, &["applied; order at commit turned on"]);
    assert_eq!(ordered_schemas(&db), "t_a,t_b");
    expect(call(&config, "status"), 0, &["\norder at commit is on\n"]);

    let turn_off = "migrate up --no-order-at-commit";
    expect(call(&config, &format!("{turn_off} --outbox t_b")), 0, &["order at commit turned off"]);
    assert_eq!(ordered_schemas(&db), "t_a");
    let text = stdout(&config, "status");
    let (_, exceptions) = text.split_once("order at commit is on, except in ").expect(&text);
    assert!(exceptions.lines().next().unwrap().contains("`t_b`"), "{text}");

    let json: Value = serde_json::from_str(&stdout(&config, "status --output json")).unwrap();
    for item in json["items"].as_array().unwrap() {
        assert_eq!(item["order_at_commit"], item["outbox"] == "t_a", "{json}");
    }

    expect(call(&config, turn_off), 0, &["t_a: up to date; order at commit turned off", "t_b: up to date\n"]);
    assert!(!stdout(&config, "status").contains("order at commit"));
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_destination_and_history_keep_lock_order_and_the_queue_has_no_trigger() {
    let db = Database::shared("order_queue");
    let mut partner = WebhookEndpoint::own().await;
    partner.provision().await;
    let config = RelayConfig::new(&db.url())
        .with("history.keep", "7d")
        .with("route.0.destination.0.name", "partner")
        .with("route.0.destination.0.queue", "true")
        .with("route.0.destination.0.webhook.url", &partner.url())
        .with("route.0.destination.0.webhook.signing", "none");

    expect(call(&config, TURN_ON), 0, &["schema outbox_queue_partner: "]);
    assert_eq!(ordered_schemas(&db), "outbox");
    for command in ["up", "sql"] {
        expect(call(&config, &format!("migrate {command} --order-at-commit --outbox partner")), 2, &["or a queue"]);
    }
    let script = stdout(&config, "migrate sql --order-at-commit");
    assert_eq!(script.matches("CREATE CONSTRAINT TRIGGER outbox_order_at_commit").count(), 1);

    let in_lock_order = race(&db).await;
    expect(call(&config, "run --until-idle"), 0, &[]);
    assert_eq!(partner.arrived().await, in_lock_order);
    assert_eq!(history(&db).await, in_lock_order);
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_reports_commits_out_of_order_only_without_the_option() {
    const METRIC: &str = "outbox_out_of_order_commits_total{route=\"orders\"}";
    let db = Database::shared("order_reported");
    let config = to_stdout(&db).with("route.0.name", "orders");
    let relay = config.start_with(&[]).await;
    relay.wait_owner().await;
    let mut slow = db.connect().await;
    let mut fast = db.connect().await;

    for (command, total) in [("migrate up", 1), ("migrate up", 2), (TURN_ON, 2)] {
        expect(call(&config, command), 0, &[]);
        let [first, second] = overtake(&mut slow, &mut fast, ADVISORY_LOCK).await;
        wait_printed(&relay, first).await;
        run(&mut slow, "COMMIT").await;
        wait_printed(&relay, second).await;

        let metrics = relay.scrape().await;
        assert!(metrics.contains(&format!("{METRIC} {total}\n")), "{metrics}");
    }

    until("the relay warns", async || relay.logged(TURN_ON) > 0).await;
    assert_eq!(relay.logged(TURN_ON), 1, "{}", relay.log_text());
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_transactions_work_once_the_doorbell_that_check_warns_of_is_removed() {
    const WARNING: &str = "database: warning: max_prepared_transactions is above 0";
    let db = Database::shared("order_prepared");
    let config = to_stdout(&db).with("history.keep", "7d");
    let mut slow = db.connect().await;
    let mut fast = db.connect().await;
    // The name must be unique on the shared server.
    let name = Uuid::now_v7();

    expect(call(&config, "check --connect"), 0, &[WARNING, "migrate up --no-doorbell"]);
    let prepare = format!("BEGIN; SELECT outbox.enqueue('order', '1', 'changed', '1'); PREPARE TRANSACTION '{name}'");
    // This relay keeps no history, because `wait_asleep` would take the lock of its maintenance for the doorbell's.
    let relay = to_stdout(&db).with("relay.poll_interval", "1h").start_with(&[]).await;
    relay.wait_owner().await;
    wait_asleep(&db).await;
    let error = db.try_psql(&prepare).unwrap_err().to_string();
    assert!(error.contains("cannot PREPARE a transaction that has executed LISTEN, UNLISTEN, or NOTIFY"), "{error}");
    assert_eq!(relay.stop().await, Some(0));

    expect(call(&config, "migrate up --no-doorbell"), 0, &[]);
    assert!(!stdout(&config, "check --connect").contains(WARNING));
    let relay = config.clone().with("relay.wakeup", "poll").start_with(&[]).await;
    relay.wait_owner().await;
    db.psql(&prepare);
    db.psql(&format!("COMMIT PREPARED '{name}'"));
    until("the event is delivered", async || db.count("history").await == 1).await;

    expect(call(&config, TURN_ON), 0, &[]);
    let in_lock_order = overtake(&mut slow, &mut fast, ADVISORY_LOCK).await;
    run(&mut slow, &format!("PREPARE TRANSACTION '{name}'")).await;
    run(&mut fast, &format!("COMMIT PREPARED '{name}'")).await;
    until("both events are delivered", async || db.count("history").await == 3).await;
    assert_eq!(history(&db).await[1..], in_lock_order);
}

#[tokio::test(flavor = "multi_thread")]
async fn logical_subscriber_gets_the_final_row_ids_and_keeps_replicating() {
    const ROWS: &str = "SELECT id, event_id FROM outbox.events ORDER BY id";
    let publisher = with_logical_wal().await;
    let subscriber = Database::own().await;
    for db in [&publisher, &subscriber] {
        expect(call(&to_stdout(db), TURN_ON), 0, &[]);
    }
    publisher.psql("CREATE PUBLICATION everything FOR ALL TABLES");
    let source = format!("CONNECTION '{}' PUBLICATION everything", publisher.url());
    subscriber.psql(&format!("CREATE SUBSCRIPTION copy {source} WITH (copy_data = false)"));
    // The subscriber's trigger would renumber every row with a lower ID, if it fired.
    subscriber.psql("SELECT setval('outbox.events_id_seq', 1000)");

    // The second round also needs the deletes of the first.
    for _ in 0..2 {
        let in_lock_order = race(&publisher).await;
        let rows = publisher.psql(ROWS);
        block_in_place(|| block_until_rows(&subscriber.url(), ROWS, &rows));
        assert_eq!(drain(&to_stdout(&publisher)), in_lock_order);
    }
    until("the subscriber's outbox is empty", async || subscriber.count("events").await == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn captured_events_are_not_renumbered() {
    // The trigger stands for another producer, which takes an ID after each insert.
    const SET_UP: &str = "
        CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb);
        CREATE FUNCTION interfere() RETURNS trigger LANGUAGE plpgsql
          AS $$ BEGIN PERFORM nextval('outbox.events_id_seq'); RETURN NULL; END $$;
        CREATE TRIGGER interfere AFTER INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION interfere()";
    let db = with_logical_wal().await;
    let config =
        to_stdout(&db).with("capture.slot", "outbox").with("capture.table", r#"[{"name": "public.outboxevent"}]"#);
    db.psql(SET_UP);
    expect(call(&config, TURN_ON), 0, &[]);
    db.psql(&stdout(&config, "wal sql"));
    expect(call(&config, "wal init"), 0, &[]);
    let relay = config.start_with(&[]).await;

    let captured = Uuid::now_v7();
    db.psql(&format!("INSERT INTO outboxevent VALUES ('{captured}', 'order', '1', 'captured', '1')"));
    wait_printed(&relay, EventId::from_uuid(captured)).await;
    assert_eq!(db.number(LAST_ID).await, 2);

    // A producer's event takes a third ID.
    db.psql("SELECT outbox.enqueue('order', '1', 'produced', '1')");
    assert_eq!(db.number(LAST_ID).await, 2 + 3);
}

mod released {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs the released binary; run `cargo xtask compat`"]
    async fn released_relay_delivers_renumbered_events_in_lock_order() {
        let db = Database::unmigrated("order_released");
        let current = to_stdout(&db);
        let released = current.released();
        expect(call(&released, "migrate up"), 0, &[]);
        expect(call(&current, TURN_ON), 0, &["order at commit turned on"]);

        expect(call(&released, "check --connect"), 0, &[]);
        let in_lock_order = race(&db).await;
        assert_eq!(drain(&released), in_lock_order);

        // A running relay has seen the first row ID as a gap, which the commit does not fill.
        let relay = released.start_with(&[]).await;
        let mut slow = db.connect().await;
        let [first, second] = overtake(&mut slow, &mut db.connect().await, ADVISORY_LOCK).await;
        wait_printed(&relay, first).await;
        run(&mut slow, "COMMIT").await;
        wait_printed(&relay, second).await;
        assert_eq!(relay.stop().await, Some(0));
    }
}
