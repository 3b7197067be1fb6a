//! `status` explains from any host why events are waiting, and reads few rows of a large backlog.

use outbox_fixtures::tier::workload;
use serde_json::{Value, json};

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::load;
use crate::fixtures::polling::until_command;
use crate::fixtures::queue::broker;
use crate::fixtures::relay::RelayConfig;

/// A URL at which no server listens.
const UNREACHABLE_URL: &str = "http://127.0.0.1:1/hook";
const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

fn status(config: &RelayConfig) -> Value {
    let output = config.call(&["status", "--output", "json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the status entry of the named relay for a route.
fn entry(status: &Value, route: &str, relay: &str) -> Value {
    let owners = status["owners"].as_array().unwrap();
    owners.iter().find(|owner| owner["route"] == route && owner["relay"] == relay).cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_explains_why_events_wait() {
    let url = broker();
    let db = Database::shared("why");
    let config = RelayConfig::new(&db.url());
    load::prepare(&db).await;
    load::fill_types(&db, 20, &["order", "cart"]).await;
    let later = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                 SELECT 'order', n, 'reminded', '1', now() + interval '1 day' FROM generate_series(1, 3) AS n";
    run(&mut db.connect().await, later).await;
    let orders = config.with("route.0.name", "orders").with("route.0.match.aggregate_type", "order");
    let orders = orders.with("route.0.webhook.url", UNREACHABLE_URL).with("route.0.webhook.secret", SECRET);
    // No queue is bound to this routing key, so the topic pauses.
    let both = orders.clone().with("route.1.name", "carts").with("route.1.rabbitmq.url", &url);
    let both = both
        .with("route.1.rabbitmq.exchange", "amq.direct")
        .with("route.1.rabbitmq.topic", "no-queue.{aggregate_type}");
    let first = both.with("relay.name", "first").start().await;
    let second = orders.with("relay.name", "second");
    // The first relay to start determines the active route configuration.
    until_command("the first relay owns both routes", async || {
        let now = status(&second);
        ["orders", "carts"].iter().all(|route| entry(&now, route, "first")["buckets"] == 64)
    })
    .await;
    let waiting = second.start().await;

    let mut last = Value::Null;
    until_command("the status reports every problem", async || {
        last = status(&second);
        let (orders, carts) = (entry(&last, "orders", "first"), entry(&last, "carts", "first"));
        !orders["condition"]["destination_error"].is_null()
            && orders["told_seconds"].as_f64().is_some_and(|age| age < 3.0)
            && carts["condition"]["paused_topics"] == 1
            && carts["condition"]["breaker"] == "closed"
            && carts["condition"]["listener_up"] == true
            && entry(&last, "orders", "second")["standby"] == true
    })
    .await;
    assert_eq!(last["scheduled"], json!({ "rows": 3, "exact": true }));
    let (orders, carts) = (entry(&last, "orders", "first"), entry(&last, "carts", "first"));
    assert!(["open", "half-open"].iter().any(|state| orders["condition"]["breaker"] == *state), "{orders}");
    assert!(orders["condition"]["destination_error"].as_str().unwrap().contains("127.0.0.1:1"), "{orders}");
    assert!(carts["condition"]["paused_topic"].as_str().unwrap().contains("no-queue.cart"), "{carts}");
    assert_eq!((&orders["standby"], &orders["config"]), (&json!(false), &last["config_in_force"]));
    let standby = entry(&last, "orders", "second");
    assert_ne!(standby["config"], last["config_in_force"]);
    assert_eq!(standby["condition"]["difference"], "`carts` was removed (everything)");

    let text = String::from_utf8(second.call(&["status"]).stdout).unwrap();
    for part in ["scheduled       3\n", "breaker ", "1 paused, including topic `no-queue.cart`", "standby"] {
        assert!(text.contains(part), "no {part:?} in {text}");
    }
    // After taking over, the second relay has a single row in `relays` and is no longer listed as a standby.
    assert_eq!(first.stop().await, Some(0));
    until_command("the second relay has taken over", async || {
        last = status(&second);
        entry(&last, "orders", "second")["buckets"] == 64 && db.count("relays").await == 1
    })
    .await;
    assert_eq!(entry(&last, "orders", "second")["standby"], false, "{last}");
    assert_eq!(waiting.stop().await, Some(0));
}

/// Rows read from the events table, once the relay's sessions have ended and flushed their statistics.
async fn rows_read(db: &Database) -> i64 {
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'measured'";
    until("the sessions have ended", || async { db.number(sessions).await == 0 }).await;
    let rows = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relid = 'outbox.events'::regclass";
    db.number(rows).await
}

/// Asserts that `status` estimates the backlog from a bounded number of rows, and that the API and the gauges also
/// report estimates.
async fn assert_backlog_is_estimated(db: &Database, config: &RelayConfig, when: &str) {
    let before = rows_read(db).await;
    assert_eq!(status(config)["pending"]["exact"], false, "{when}");
    until("the reads are counted", || async { rows_read(db).await > before }).await;
    let read = rows_read(db).await - before;
    assert!(read < 50_000, "{when}: status read {read} rows");

    let relay = config.start().await;
    let estimated = |line: &str| line.starts_with("outbox_events_pending_estimated{") && line.ends_with(" 1");
    until("the destination is unavailable and the backlog is estimated", async || {
        relay.reason().await.contains("destination: ") && relay.scrape().await.lines().any(estimated)
    })
    .await;
    let (code, body) = relay.probe("/api/v1/status").await;
    assert_eq!((code, &body["pending"]["exact"]), (200, &json!(false)), "{when}: {body}");
    assert_eq!(relay.probe("/readyz").await.0, 503, "{when}");
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_estimates_large_backlog_with_bounded_reads() {
    let db = Database::own().await;
    let config = RelayConfig::new(&db.url().replace("postgres@", "measured@"));
    let events = workload(300_000, 300_000, 2_000_000);
    let mut conn = db.connect().await;
    // Keep stale statistics, so that the planner believes the table has ten rows.
    run(&mut conn, "ALTER TABLE outbox.events SET (autovacuum_enabled = false)").await;
    let fill = |count: i64| {
        format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', n % 1000, 'placed', '1' FROM generate_series(1, {count}) AS n"
        )
    };
    run(&mut conn, &fill(10)).await;
    run(&mut conn, "ANALYZE outbox.events").await;
    run(&mut conn, &fill(events)).await;
    run(&mut conn, "CREATE ROLE measured LOGIN SUPERUSER").await;
    let config = config.with("route.0.webhook.url", UNREACHABLE_URL).with("route.0.webhook.secret", SECRET);
    assert_backlog_is_estimated(&db, &config, "with old statistics").await;
    run(&mut conn, "ANALYZE outbox.events").await;
    assert_backlog_is_estimated(&db, &config, "with new statistics").await;
    assert_eq!(db.count("events").await, events + 10);
}
