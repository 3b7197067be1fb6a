//! Order per aggregate while real ORMs write. Hibernate and SQLAlchemy can send an event's `INSERT` before the `UPDATE`
//! that locks its aggregate, whatever the order of the code.
//!
//! The programs in `delivery/writers` contain the manual's recipes, and take a database URL. For each input line
//! `ORDER STATUS`, they set the order's status, add the event `order.STATUS` and print `committed`.

use std::collections::HashMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outbox_testkit::services::{orms, require};
use serde::Deserialize;
use sqlx::PgConnection;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{guarded, until};
use crate::fixtures::pages::{below, page};
use crate::fixtures::relay::RelayConfig;

const HIBERNATE: &str = "OrderWriter.java";
const SQLALCHEMY: &str = "order_writer.py";

/// The orders that change before the relay starts. It reads both events at once, so their row IDs decide the order.
const BACKLOG: Range<i64> = 0..50;

/// The orders that change while the relay runs. A read between the two commits can hide wrong row IDs.
const LIVE: Range<i64> = 50..100;

/// Both writers have only the privileges of `outbox_producer` on the outbox. The role `slow` waits for an advisory lock
/// before each `UPDATE`. A statement trigger runs before any row is locked, so `fast` can overtake it there.
const SETUP: &str = "
    CREATE ROLE slow LOGIN IN ROLE outbox_producer;
    CREATE ROLE fast LOGIN IN ROLE outbox_producer;
    CREATE TABLE orders (id bigint PRIMARY KEY, status text NOT NULL DEFAULT 'new');
    GRANT SELECT, UPDATE ON orders TO slow, fast;

    CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql
      AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
    CREATE TRIGGER hold BEFORE UPDATE ON orders FOR EACH STATEMENT WHEN (session_user = 'slow') EXECUTE FUNCTION hold()";

const HELD: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'slow' AND wait_event = 'advisory'";

fn source_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("it/delivery/writers").join(name)
}

/// A writer's command, which lacks only the database URL.
struct Program {
    command: Command,
    _classes: Option<TempDir>,
}

impl Program {
    fn hibernate() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let source = source_path(HIBERNATE);
        let compiled = block_in_place(|| orms::compile_with_hibernate(&source, directory.path(), &|_| {}));

        let mut command = require("hibernate", compiled);
        command.arg("OrderWriter");
        Self { command, _classes: Some(directory) }
    }

    fn sqlalchemy() -> Self {
        let mut command = require("sqlalchemy", block_in_place(|| orms::sqlalchemy(&|_| {})));
        command.arg(source_path(SQLALCHEMY));
        Self { command, _classes: None }
    }

    fn start(&self, db: &Database, role: &str) -> Writer {
        let mut command = tokio::process::Command::new(self.command.get_program());
        command.envs(self.command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.args(self.command.get_args()).arg(format!("postgres://{role}@{}/postgres", db.authority()));

        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Writer { child, output }
    }
}

struct Writer {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Writer {
    async fn begin_change(&mut self, order: i64, status: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(format!("{order} {status}\n").as_bytes()).await.unwrap();
    }

    fn assert_running(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None, "the writer exited");
    }

    async fn wait_committed(&mut self) {
        let line = guarded("the writer commits", self.output.next_line()).await.unwrap();
        assert_eq!(line.as_deref(), Some("committed"));
    }
}

/// Two writers, and the connection that holds one of them back.
struct Race {
    slow: Writer,
    fast: Writer,
    gate: PgConnection,
}

impl Race {
    /// `slow` runs up to its `UPDATE`, then `fast` runs its whole transaction, and then `slow` commits.
    async fn change(&mut self, db: &Database, order: i64) {
        run(&mut self.gate, "SELECT pg_advisory_lock(1)").await;
        self.slow.begin_change(order, "cancelled").await;
        until("the slow writer reaches its UPDATE", async || {
            self.slow.assert_running();
            db.number(HELD).await == 1
        })
        .await;

        self.fast.begin_change(order, "paid").await;
        self.fast.wait_committed().await;

        run(&mut self.gate, "SELECT pg_advisory_unlock(1)").await;
        self.slow.wait_committed().await;
    }
}

#[derive(Deserialize)]
struct Delivered {
    aggregate_id: String,
    event_type: String,
}

/// Creates the roles and the orders on a server of their own, because roles belong to the whole server.
async fn database() -> Database {
    let db = Database::own().await;
    let config = RelayConfig::new(&db.url());
    let migrated = config.call(&["migrate", "up"]);
    assert!(migrated.status.success(), "{migrated:?}");

    db.psql(&String::from_utf8(config.call(&["migrate", "roles"]).stdout).unwrap());
    db.psql(SETUP);
    db.psql(&format!("INSERT INTO orders SELECT generate_series(0, {})", LIVE.end - 1));
    db
}

/// Races two writers on every order, and returns the orders whose last delivered event contradicts their row.
async fn stale_orders(program: &Program, db: Database) -> Vec<i64> {
    let mut race =
        Race { slow: program.start(&db, "slow"), fast: program.start(&db, "fast"), gate: db.connect().await };

    for order in BACKLOG {
        race.change(&db, order).await;
    }
    // Exactly one relay, so that its output is in delivery order.
    let relay = RelayConfig::new(&db.url()).with("route.0.stdout", "{}").start_with(&[]).await;
    relay.wait_owner().await;
    for order in LIVE {
        race.change(&db, order).await;
    }
    until("the outbox is empty", async || db.count("events").await == 0).await;

    let mut last_events = HashMap::new();
    for line in relay.output().lines() {
        let event: Delivered = serde_json::from_str(line).unwrap();
        last_events.insert(event.aggregate_id, event.event_type);
    }
    assert_eq!(relay.stop().await, Some(0));

    let sql = "SELECT id, status FROM orders ORDER BY id";
    let rows: Vec<(i64, String)> = sqlx::query_as(sql).fetch_all(&mut db.connect().await).await.unwrap();
    let mut stale = Vec::new();
    for (order, status) in rows {
        if last_events[&order.to_string()] != format!("order.{status}") {
            stale.push(order);
        }
    }
    stale
}

async fn assert_recipe_keeps_order(program: &Program) {
    let stale = stale_orders(program, database().await).await;
    assert!(stale.is_empty(), "{stale:?}");

    // The race does reorder the events of writers that opt out.
    let db = database().await;
    db.psql("ALTER ROLE slow SET outbox.keep_row_ids = on");
    let stale = stale_orders(program, db).await;
    assert!(stale.starts_with(&Vec::from_iter(BACKLOG)), "{stale:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Hibernate; runs with --full"]
async fn hibernate_recipe_keeps_order() {
    assert_recipe_keeps_order(&Program::hibernate()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads SQLAlchemy; runs with --full"]
async fn sqlalchemy_recipe_keeps_order() {
    assert_recipe_keeps_order(&Program::sqlalchemy()).await;
}

fn unindented(code: &str) -> String {
    code.lines().map(str::trim_start).collect::<Vec<_>>().join("\n")
}

#[test]
fn writers_contain_the_recipes_of_the_manual() {
    let guide = page("guides/producers.md");
    for (heading, language, name) in [("### Hibernate", "java", HIBERNATE), ("### SQLAlchemy", "python", SQLALCHEMY)] {
        let program = unindented(&fs::read_to_string(source_path(name)).unwrap());
        let [model, transaction] = below(&guide, heading, language);
        for block in [model, transaction] {
            assert!(program.contains(&unindented(block)), "{name} lacks: {block}");
        }
    }
}
