//! The cut-over and rollback while real ORMs write. They insert a row and complete it later in the transaction, which
//! also writes the pending value again.
//!
//! The programs in `adopt/writers` take a mode and a database URL. `create` makes the ORM create its table. `write`
//! prints `ready`, records each event in the ledger, and stops when its input ends.
//! About 5% of the transactions roll back.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outbox_testkit::services::{orms, require};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::{JoinSet, block_in_place};
use tokio_util::sync::CancellationToken;

use super::{Legacy, cut_over_and_roll_back};
use crate::adopt::fixture::Fixture;

/// A value in every payload, which needs UTF-8 and JSON escapes.
const CUSTOMER: &str = "Zoë \"\\";

const HIBERNATE: Legacy = Legacy {
    name: "outboxmessage",
    flags: &["--published", "status=SENT", "--pending", "status=PENDING"],
    drained: "f|3",
    table: r#"WITH given_up AS (
                INSERT INTO ledger SELECT gen_random_uuid(), 'given up', n FROM generate_series(1, 3) AS n RETURNING *
              )
              INSERT INTO outboxmessage (aggregatetype, aggregateid, eventtype, payload, status, createdat)
              SELECT 'order', aggregate, 'changed',
                     lo_from_bytea(0, convert_to(
                       json_build_object('event', event_id, 'version', version, 'customer', 'Zoë "\')::text, 'UTF8')),
                     'FAILED', now() + version * interval '1 ms' FROM given_up ORDER BY version"#,
    insert: "INSERT INTO outboxmessage (aggregatetype, aggregateid, eventtype, payload, status, createdat)
             VALUES ('order', $2, 'changed',
                     lo_from_bytea(0, convert_to(json_build_object('event', $1::uuid)::text, 'UTF8')), 'PENDING', now())",
    delete: None,
    publish: "WITH batch AS (
                SELECT id FROM outboxmessage WHERE status = 'PENDING' ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED
              ), sent AS (
                UPDATE outboxmessage AS o SET status = 'SENT' FROM batch WHERE o.id = batch.id RETURNING o.*
              )
              SELECT convert_from(lo_get(payload), 'UTF8')::json ->> 'event' FROM sent ORDER BY id",
    sorts_by_time: false,
};

const DJANGO: Legacy = Legacy {
    name: "shop_outboxevent",
    flags: &["--published", "processed_at=now", "--pending", "processed_at"],
    drained: "f|3",
    table: r#"WITH given_up AS (
                INSERT INTO ledger SELECT gen_random_uuid(), 'given up', n FROM generate_series(1, 3) AS n RETURNING *
              )
              INSERT INTO shop_outboxevent (event_id, aggregate_type, aggregate_id, event_type, payload, attempts, created_at)
              SELECT event_id, 'order', aggregate, 'changed',
                     jsonb_build_object('event', event_id, 'version', version, 'customer', 'Zoë "\'),
                     5, now() + version * interval '1 ms' FROM given_up ORDER BY version"#,
    insert: "INSERT INTO shop_outboxevent (event_id, aggregate_type, aggregate_id, event_type, payload, attempts, created_at)
             VALUES ($1, 'order', $2, 'changed', jsonb_build_object('event', $1::uuid), 0, now())",
    delete: None,
    publish: "WITH batch AS (
                SELECT id FROM shop_outboxevent WHERE processed_at IS NULL AND attempts < 5
                 ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED
              ), sent AS (
                UPDATE shop_outboxevent AS o SET processed_at = now() FROM batch WHERE o.id = batch.id RETURNING o.*
              )
              SELECT payload ->> 'event' FROM sent ORDER BY id",
    sorts_by_time: false,
};

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("it/adopt/writers").join(name)
}

/// Copies `program` and appends its arguments.
fn command(program: &Command, mode: &str, url: &str) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(program.get_program());
    command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.args(program.get_args()).args([mode, url]).kill_on_drop(true);
    command
}

/// Starts the program's writers and waits until they are ready. Returns the task that supervises the process.
async fn start(program: &Command, url: &str, stop: CancellationToken) -> JoinSet<()> {
    let mut child = command(program, "write", url).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let input = child.stdin.take().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next_line().await.unwrap().as_deref(), Some("ready"));
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        stop.cancelled().await;
        drop(input);
        assert!(child.wait().await.unwrap().success(), "a writer's transaction failed");
    });
    tasks
}

/// Runs the scenario with `program` as the service, and compares each forwarded event with the ledger.
async fn migrate(legacy: &'static Legacy, program: &Command) {
    let fixture = Fixture::own().await;
    let created = command(program, "create", &fixture.db.url()).status().await.unwrap();
    assert!(created.success(), "the ORM did not create its table");
    let writers = async |url: String, stop: CancellationToken| start(program, &url, stop).await;
    let forwarded = Box::pin(cut_over_and_roll_back(&fixture, legacy, writers)).await;

    let sql = "SELECT event_id::text, aggregate, version FROM ledger";
    let rows: Vec<(String, String, i64)> =
        sqlx::query_as(sql).fetch_all(&mut fixture.db.connect().await).await.unwrap();
    let ledger: HashMap<&str, _> = rows.iter().map(|row| (row.0.as_str(), row)).collect();
    for event in forwarded {
        let (id, aggregate, version) = ledger[event["payload"]["event"].as_str().unwrap()];
        let actual = json!([event["aggregate_type"], event["aggregate_id"], event["event_type"], event["payload"]]);
        assert_eq!(
            actual,
            json!(["order", aggregate, "changed", { "event": id, "version": version, "customer": CUSTOMER }])
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Hibernate; runs with --full"]
async fn migration_and_its_rollback_work_while_hibernate_writes() {
    let classes = tempfile::tempdir().unwrap();
    let java =
        block_in_place(|| orms::compile_with_hibernate(&source("HibernateWriter.java"), classes.path(), &|_| {}));
    let mut java = require("hibernate", java);
    java.arg("HibernateWriter");
    Box::pin(migrate(&HIBERNATE, &java)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Django; runs with --full"]
async fn migration_and_its_rollback_work_while_django_writes() {
    let mut python = require("django", block_in_place(|| orms::django(&|_| {})));
    python.arg(source("django_writer.py"));
    Box::pin(migrate(&DJANGO, &python)).await;
}
