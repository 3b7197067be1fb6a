//! Every command gives the result that an earlier release gave, in every kind of deployment.
//!
//! Each binary has its own database, whose events are restored before each of the commands in `commands.txt`.

mod json;

use outbox_fixtures::subscription::Subscription;
use serde_json::Value;
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::task::block_in_place;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, run};
use crate::fixtures::relay::RelayConfig;

const SET_UP: &str = "CREATE SCHEMA t_a; CREATE SCHEMA t_b;
    CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb)";

/// The release accepts at least this many commands in each deployment. Fewer would mean that the setup is broken.
const MIN_COMPARED: usize = 35;

struct Deployment {
    configure: fn(RelayConfig, &Subscription) -> RelayConfig,
    schemas: &'static [&'static str],
    /// The values to try for `--outbox`.
    names: &'static [&'static str],
}

struct Outcome {
    code: Option<i32>,
    /// The result on stdout, or null if there is none.
    json: Value,
    stderr: String,
    /// The events that are left in each schema, with their states.
    events: Vec<Vec<String>>,
}

/// One binary and its database.
struct Installation {
    config: RelayConfig,
    schemas: &'static [&'static str],
    connection: PgConnection,
    database_name: String,
    _database: Database,
}

impl Installation {
    async fn new(deployment: &Deployment, stream: &Subscription, binary: fn(&RelayConfig) -> RelayConfig) -> Self {
        let db = Database::unmigrated("released_commands");
        db.psql(SET_UP);
        let config = RelayConfig::new(&db.url()).with("route.0.name", "orders").with("history.keep", "7d");
        let config = binary(&(deployment.configure)(config, stream));
        expect(call(&config, "migrate up"), 0, &[]);
        let database_name = db.psql("SELECT current_database()");
        Self { config, schemas: deployment.schemas, connection: db.connect().await, database_name, _database: db }
    }

    async fn outcome(&mut self, command: &str) -> Outcome {
        for schema in self.schemas {
            run(&mut self.connection, &format!("SET search_path = {schema};\n{}", include_str!("state.sql"))).await;
        }
        let arguments: Vec<&str> = command.split_whitespace().chain(["--output=json"]).collect();
        let output = block_in_place(|| self.config.call(&arguments));
        let stdout = String::from_utf8(output.stdout).unwrap().replace(&self.database_name, "app");
        let json = serde_json::from_str(if stdout.is_empty() { "null" } else { &stdout });
        let json: Value = json.unwrap_or_else(|error| panic!("{command}: {error}: {stdout}"));
        let mut events: Vec<Vec<String>> = Vec::new();
        for schema in self.schemas {
            let sql = format!("SELECT aggregate_id || ' ' || state FROM {schema}.all_events ORDER BY 1");
            events.push(sqlx::query_scalar(AssertSqlSafe(sql)).fetch_all(&mut self.connection).await.unwrap());
        }
        Outcome { code: output.status.code(), json, stderr: String::from_utf8(output.stderr).unwrap(), events }
    }
}

async fn compare(deployment: Deployment) {
    let stream = Subscription::provision("nats").await;
    let mut released = Installation::new(&deployment, &stream, RelayConfig::released).await;
    let mut current = Installation::new(&deployment, &stream, RelayConfig::clone).await;
    let mut selections = vec![String::new(), "--all-outboxes".to_owned()];
    selections.extend(deployment.names.iter().map(|name| format!("--outbox {name}")));
    let mut compared = 0;
    let mut failures = Vec::new();
    for command in include_str!("commands.txt").lines() {
        for selection in &selections {
            let command = format!("{command} {selection}");
            let mut old = released.outcome(&command).await;
            // What the release refused may work now.
            if matches!(old.code, Some(1 | 2)) && old.json.is_null() {
                continue;
            }
            correct_history_of_queue(&mut old.json);
            correct_warnings_of_source(&mut old.json);
            compared += 1;
            let mut new = current.outcome(&command).await;
            remove_later_migrations(&mut new.json);
            if new.code != old.code {
                failures.push(format!("{command}: exit code {:?} became {:?}: {}", old.code, new.code, new.stderr));
            } else if new.events != old.events {
                failures.push(format!("{command}: left {:?} instead of {:?}", new.events, old.events));
            } else if let Some(difference) = json::difference("", &old.json, &new.json) {
                failures.push(format!("{command}: {difference}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(compared >= MIN_COMPARED, "the release accepted only {compared} commands");
}

/// `migrate status` also lists the migrations that no release has.
fn remove_later_migrations(result: &mut Value) {
    const LAST_RELEASED: i64 = 20_261_229_000_003;

    if let Some(items) = result.get_mut("items").and_then(Value::as_array_mut) {
        items.retain(|item| item["version"].as_i64().is_none_or(|version| version <= LAST_RELEASED));
    }
}

/// With `--all-outboxes`, 0.1.4 gave a queue the history setting of its outbox. A queue has no history.
fn correct_history_of_queue(result: &mut Value) {
    let items = result.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten();
    for item in items.filter(|item| item["outbox"] == "partner" && item["has_history"] == true) {
        item["has_history"] = false.into();
    }
}

/// Releases before 0.1.7 warned a source of a stream's settings that concern only its publisher.
fn correct_warnings_of_source(result: &mut Value) {
    let is_about_publishing = |text: &Value| {
        text.as_str().is_some_and(|text| text.contains("duplicate window is") || text.contains("lacks allow_batched"))
    };

    if let Some(findings) = result.get_mut("findings").and_then(Value::as_array_mut) {
        findings.retain(|finding| finding["about"] != "source" || !is_about_publishing(&finding["text"]));
    }

    let targets = result.get_mut("targets").and_then(Value::as_array_mut).into_iter().flatten();
    for source in targets.filter(|target| target["route"].is_null()) {
        for object in source["objects"].as_array_mut().unwrap() {
            object["differences"].as_array_mut().unwrap().retain(|text| !is_about_publishing(text));
        }
    }
}

fn with_nats(config: RelayConfig, table: &str, stream: &Subscription) -> RelayConfig {
    let topic = format!("{}.{{event_type}}", stream.name);
    config.with(&format!("{table}.nats.url"), &stream.url).with(&format!("{table}.nats.topic"), &topic)
}

fn with_route(config: RelayConfig, stream: &Subscription) -> RelayConfig {
    with_nats(config, "route.0", stream)
}

fn with_queue(config: RelayConfig, stream: &Subscription) -> RelayConfig {
    let config = with_nats(config, "route.0.destination.0", stream).with("route.0.destination.0.name", "direct");
    let config = with_nats(config, "route.0.destination.1", stream).with("route.0.destination.1.name", "partner");
    config.with("route.0.destination.1.queue", "true")
}

fn with_source(config: RelayConfig, stream: &Subscription) -> RelayConfig {
    let [_, url] = stream.urls();
    config.with("database.schema", "consumer_billing").with("source.name", "billing").with("source.url", &url)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_results_with_one_outbox_on_nats() {
    let deployment = Deployment { configure: with_route, schemas: &["outbox"], names: &["outbox"] };
    Box::pin(compare(deployment)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_results_with_a_queue_on_nats() {
    let deployment = Deployment {
        configure: with_queue,
        schemas: &["outbox", "outbox_queue_partner"],
        names: &["outbox", "partner"],
    };
    Box::pin(compare(deployment)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_results_with_a_source_on_nats() {
    let deployment = Deployment {
        configure: |config, stream| with_source(with_route(config, stream), stream),
        schemas: &["consumer_billing"],
        names: &["consumer_billing"],
    };
    Box::pin(compare(deployment)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_results_with_a_source_and_a_queue_on_nats() {
    let deployment = Deployment {
        configure: |config, stream| with_source(with_queue(config, stream), stream),
        schemas: &["consumer_billing", "consumer_billing_queue_partner"],
        names: &["consumer_billing", "partner"],
    };
    Box::pin(compare(deployment)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_results_with_tenants_on_nats() {
    let deployment = Deployment {
        configure: |config, stream| with_route(config, stream).with("outboxes.schemas", "t_*"),
        schemas: &["t_a", "t_b"],
        names: &["t_b"],
    };
    Box::pin(compare(deployment)).await;
}
