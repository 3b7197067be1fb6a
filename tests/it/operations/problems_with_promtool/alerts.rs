//! Alerts for failures that only the relay itself sees, and for operations that must page nobody.

use outbox_fixtures::tier::workload;
use outbox_pg::{SchemaName, migrate};
use outbox_relay::problems::{Code, Severity};
use outbox_testkit::services::process::free_port;

use super::recording::{Recording, alert_of};
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::relay::{Relay, RelayConfig};

/// Returns more than the 20 failing outboxes that the metrics name.
fn tenants() -> usize {
    workload(21, 21, 30)
}

async fn scrape(relays: &[(&'static str, &Relay)]) -> Vec<(&'static str, String)> {
    let mut pages = Vec::new();
    for (instance, relay) in relays {
        pages.push((*instance, relay.scrape().await));
    }
    pages
}

async fn shows(relay: &Relay, line: &str) {
    until(line, async || relay.scrape().await.contains(line)).await;
}

/// Returns metrics that a recording can repeat. A stall can cause a passing error, which would page if it lasted.
async fn scrape_without_errors(relay: &Relay) -> String {
    let is_error = |line: &str| line.contains("severity=\"error\"") && !line.ends_with(" 0");
    let mut metrics = String::new();
    until("the relay reports no error", async || {
        metrics = relay.scrape().await;
        !metrics.lines().any(is_error)
    })
    .await;
    metrics
}

#[test]
fn every_error_has_one_critical_alert() {
    let rules =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus/alerts.yml")).unwrap();
    for code in Code::ALL {
        let alert = alert_of(*code);
        assert_eq!(alert.is_some(), code.severity() == Severity::Error, "{code:?}");
        let Some(alert) = alert else { continue };
        let rule = rules.split("- alert: ").find(|rule| rule.lines().next() == Some(alert)).unwrap();
        assert!(rule.contains("severity: critical") && rule.contains(&format!("code=\"{}\"", code.as_str())), "{rule}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_and_rolling_restart_page_nobody() {
    let db = Database::shared("alerts_healthy");
    let config = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    let (mut conn, mut recording) = (db.connect().await, Recording::default());
    let events = workload(1_000, 1_000, 20_000);
    let burst = format!(
        "SELECT outbox.enqueue('order', (n % 100)::text, 'placed', '{{}}') FROM generate_series(1, {events}) AS n"
    );
    let drained = || until("the outbox is empty", async || db.count("events").await == 0);
    let old = config.start().await;
    old.wait_owner().await;
    recording
        .during(async || scrape(&[("old", &old)]).await, async { (run(&mut conn, &burst).await, drained().await) })
        .await;
    let new = config.start().await;
    recording.during(async || scrape(&[("old", &old), ("new", &new)]).await, new.wait_owner()).await;
    run(&mut conn, &burst).await;
    assert_eq!(old.stop().await, Some(0));
    let settled = async {
        drained().await;
        shows(&new, "outbox_buckets_owned{route=\"default\"} 64").await;
        shows(&new, "outbox_events_pending{route=\"*\"} 0").await;
    };
    recording.during(async || scrape(&[("new", &new)]).await, settled).await;
    recording.add([("new", scrape_without_errors(&new).await)]);
    recording.failure_begins();
    recording.complete(async || scrape(&[("new", &new)]).await).await;
    recording.assert_pages("healthy", &[]).await;
}

/// Starts a relay on one or many outboxes, breaks something with `sql`, and expects one page for `code`.
async fn failure_pages_once(
    name: &str,
    outboxes: usize,
    config: fn(RelayConfig) -> RelayConfig,
    sql: &str,
    code: Code,
) {
    let db = Database::own().await;
    let mut conn = db.connect().await;
    let schemas: Vec<_> =
        std::iter::once("outbox".to_owned()).chain((1..outboxes).map(|n| format!("outbox_{n}"))).collect();
    for schema in &schemas {
        migrate::up(&mut conn, &SchemaName::new(schema).unwrap()).await.unwrap();
    }
    run(&mut conn, "CREATE ROLE relay LOGIN SUPERUSER PASSWORD 'relay'").await;
    let config = config(RelayConfig::new(&format!("postgres://relay:relay@{}", db.url().rsplit_once('@').unwrap().1)));
    let relay = if outboxes > 1 { config.with("outboxes.schemas", "outbox*") } else { config }.start().await;
    let mut recording = Recording::default();
    shows(&relay, "outbox_problems{route=\"*\",code=\"stale\",severity=\"warning\"} 0").await;
    recording.add(scrape(&[("a", &relay)]).await);
    recording.failure_begins();
    run(&mut conn, sql).await;
    for schema in &schemas {
        run(&mut conn, &format!("SELECT {schema}.enqueue('order', '1', 'placed', '{{}}')")).await;
    }
    let noticed = async {
        shows(&relay, &format!("code=\"{}\",severity=\"error\"}} 1\n", code.as_str())).await;
        if outboxes > 1 {
            shows(&relay, &format!("affected_outboxes{{route=\"*\",code=\"{}\"}} {outboxes}", code.as_str())).await;
        }
    };
    recording.during(async || scrape(&[("a", &relay)]).await, noticed).await;
    recording.complete(async || scrape(&[("a", &relay)]).await).await;
    recording.assert_pages(name, &[alert_of(code).unwrap()]).await;
}

const DISABLE_LOGIN: &str =
    "ALTER ROLE relay NOLOGIN; COMMIT; SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'relay'";

fn printing(config: RelayConfig) -> RelayConfig {
    config.with("route.0.stdout", "{}")
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_login_pages_once() {
    Box::pin(failure_pages_once("login", 1, printing, DISABLE_LOGIN, Code::DatabaseError)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn lost_database_of_many_outboxes_pages_once() {
    Box::pin(failure_pages_once("database", tenants(), printing, DISABLE_LOGIN, Code::DatabaseError)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_broker_of_many_outboxes_pages_once() {
    let dead =
        |config: RelayConfig| config.with("route.0.nats.url", &format!("nats://127.0.0.1:{}", free_port().unwrap()));
    Box::pin(failure_pages_once("broker", tenants(), dead, "SELECT", Code::BrokerUnavailable)).await;
}
