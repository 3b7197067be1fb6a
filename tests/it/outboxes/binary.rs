//! Commands, the API and the console with an `[outboxes]` section.

use serde_json::{Value, json};

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn commands_cover_all_outboxes_or_the_selected_one() {
    let db = Database::shared("outboxes_cli");
    let config = RelayConfig::new(&db.url());
    db.psql("CREATE SCHEMA t_a; CREATE SCHEMA t_clash; CREATE TABLE t_clash.events (); CREATE SCHEMA other");
    let config = config
        .with("route.0.stdout", "{}")
        .with("outboxes.schemas", "t_*")
        .with("outboxes.databases", &json!({ "main": db.url() }).to_string())
        .with("outboxes.query", "SELECT 42 AS name, 'other' AS schema");
    let migrations = db.number("SELECT count(*) FROM outbox._sqlx_migrations").await;
    let [by_pattern, by_query] = ["t_a", "42"].map(|name| format!("{name}: {migrations} migrations applied"));
    expect(
        call(&config, "migrate up"),
        1,
        &["main: up to date", &by_pattern, &by_query, "t_clash: error", "1 of 4 outboxes failed"],
    );
    expect(call(&config, "check --connect"), 1, &["ok: outbox `t_a`", "error: outbox `t_clash`"]);
    expect(call(&config, "status --outbox t_a --exit-code"), 0, &["asleep"]);
    let enqueue = "enqueue --aggregate-type order --aggregate-id 1 --event-type placed --payload {}";
    expect(call(&config, enqueue), 2, &["--outbox NAME is required"]);
    expect(call(&config, &format!("{enqueue} --outbox t_b")), 2, &["there is no outbox `t_b`"]);
    expect(call(&config, &format!("{enqueue} --outbox 42")), 0, &[]);
    expect(call(&config, "events list --outbox 42"), 0, &["placed"]);
    expect(call(&config, "events list --all-outboxes"), 1, &["42: ", "placed", "t_clash: error"]);
    expect(call(&config, "dead-letters redrive --all --all-outboxes"), 1, &["t_a: 0 will be sent again"]);
    expect(call(&config, "dead-letters redrive --all-outboxes"), 2, &["--all: is required"]);
    expect(call(&config, "migrate roles --all-outboxes"), 0, &["-- Outbox t_a\n", r#""other""#]);
    expect(call(&config, "audit list --all-outboxes"), 2, &["--all-outboxes applies to"]);
    let ignored = config.clone().with("relay.crash_detection", "true").with("admin.database_url", &db.url());
    expect(call(&ignored, "check"), 0, &["crash_detection has no effect", "admin.database_url is not used"]);
    let status: Value = serde_json::from_slice(&config.call(&["status", "--output", "json"]).stdout).unwrap();
    let names: Vec<_> = status["items"].as_array().unwrap().iter().map(|item| item["outbox"].clone()).collect();
    assert_eq!(names, ["t_clash", "42", "main", "t_a"], "worst first");
    assert_eq!(status["problems"][0]["scope"]["outbox"], "t_clash");
    expect(call(&config, "status"), 1, &["\ndatabase_error: Run"]);
    expect(call(&config.clone().with("capture.slot", "s"), "check"), 2, &["cannot be combined with `[outboxes]`"]);

    let relay = config.start_with(&[]).await;
    until("the event is printed", async || relay.output().contains(r#""outbox-name":"42""#)).await;
    until("only the clashing outbox fails", async || {
        let (status, body) = relay.probe("/readyz").await;
        status == 200 && body["outboxes"]["failing"] == 1 && body["outboxes"]["problems"][0]["name"] == "t_clash"
    })
    .await;
    assert_eq!(relay.probe("/api/v1/outboxes").await.1["items"][0]["name"], "t_clash");
    assert_eq!(relay.probe("/api/v1/status?outbox=42").await.1["schema"], "other");
    for (path, status) in [("status", 400), ("status?outbox=none", 404), ("events?limit=1&outbox=t_a", 200)] {
        assert_eq!(relay.probe(&format!("/api/v1/{path}")).await.0, status, "{path}");
    }
    for (path, text) in
        [("", r#"href="outboxes/t_clash/""#), ("outboxes/t_a/", "Schema t_a"), ("outboxes/t_a/console.css", ".toolbar")]
    {
        assert!(relay.http_get(&format!("/ui/{path}"), "").await.1.contains(text), "{path}");
    }
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn cause_that_tenants_share_is_printed_once() {
    let db = Database::unmigrated("outboxes_one_cause");
    db.psql("CREATE SCHEMA t_a; CREATE SCHEMA t_b; CREATE SCHEMA t_c; CREATE SCHEMA t_d; CREATE SCHEMA t_e");
    let config = RelayConfig::new(&db.url()).with("route.0.stdout", "{}").with("outboxes.schemas", "t_*");
    for command in ["status", "check --connect"] {
        let (code, text) = call(&config, command);
        let lines = text.lines().filter(|line| !line.starts_with("failing: ") && !line.starts_with("database_error: "));
        let causes: Vec<&str> = lines.filter(|line| line.contains("migrate up")).collect();
        assert!(code == 1 && causes.len() == 1, "{text}");
        assert!(causes[0].contains("5 outboxes (`t_a`, `t_b`, `t_c` and 2 more): "), "{text}");
    }
    let status: Value = serde_json::from_slice(&config.call(&["status", "--output", "json"]).stdout).unwrap();
    assert_eq!(status["problems"].as_array().unwrap().len(), 5, "{status}");
}
