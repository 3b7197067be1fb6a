//! The relay's `/metrics` output is valid and accurate, contains no event data and does not depend on the database
//! being available. `promtool` checks the alert rules and dashboard queries.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use outbox_fixtures::tier::workload;
use outbox_testkit::services::{install, postgres, require};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::relay::{Relay, RelayConfig};

/// Sample values, keyed by metric name and labels.
type Samples = BTreeMap<(String, Vec<(String, String)>), f64>;

/// Parses the Prometheus text format strictly, panicking on any unrecognized line.
fn parse(text: &str) -> Samples {
    assert!(text.ends_with('\n'));
    let (mut samples, mut family, mut kind, mut known) = (Samples::new(), "", "", Vec::new());
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            family = help.split_once(' ').expect("a help text").0;
            assert!(!known.contains(&family), "{family} is declared twice");
            known.push(family);
            kind = "";
        } else if let Some(typed) = line.strip_prefix("# TYPE ") {
            let (name, reported) = typed.split_once(' ').expect("a type");
            assert!(name == family && ["counter", "gauge", "histogram"].contains(&reported), "{line}");
            kind = reported;
        } else {
            let (name, labels, value) = sample(line);
            let end = name.strip_prefix(family).unwrap_or_else(|| panic!("{line} does not belong to {family}"));
            let ends: &[&str] = if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
            assert!(!kind.is_empty() && ends.contains(&end), "{line} is not a valid {kind} sample");
            assert!(value.is_finite() && value >= 0.0, "{line}");
            assert!(samples.insert((name, labels), value).is_none(), "duplicate sample: {line}");
        }
    }
    samples
}

fn sample(line: &str) -> (String, Vec<(String, String)>, f64) {
    let (name, mut rest) = line.split_once('{').unwrap_or_else(|| panic!("no labels: {line}"));
    assert!(name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'), "{line}");
    let mut labels = Vec::new();
    loop {
        let (label, value) = rest.split_once("=\"").unwrap_or_else(|| panic!("no label: {line}"));
        let (mut text, mut characters) = (String::new(), value.char_indices());
        let end = loop {
            match characters.next().unwrap_or_else(|| panic!("unterminated quote: {line}")) {
                (at, '"') => break at,
                (_, '\\') => match characters.next() {
                    Some((_, 'n')) => text.push('\n'),
                    Some((_, plain @ ('\\' | '"'))) => text.push(plain),
                    other => panic!("{other:?} after a backslash: {line}"),
                },
                (_, plain) => text.push(plain),
            }
        };
        labels.push((label.to_owned(), text));
        rest = &value[end + 1..];
        match rest.split_at(1) {
            (",", more) => rest = more,
            ("}", more) => break rest = more,
            _ => panic!("neither a comma nor the end after a label: {line}"),
        }
    }
    let number = rest.strip_prefix(' ').unwrap_or_else(|| panic!("no value: {line}"));
    (name.to_owned(), labels, number.parse().unwrap())
}

fn value(samples: &Samples, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let labels = labels.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect();
    samples.get(&(name.to_owned(), labels)).copied()
}

/// Returns the value of an outbox-wide metric, which has the label `route="*"`.
fn global_value(samples: &Samples, name: &str) -> Option<f64> {
    value(samples, name, &[("route", "*")])
}

/// Asserts that `/metrics` reports the backlog gauge while `events` is locked. A scrape that queried the table would
/// block or omit the gauge.
async fn assert_scrape_is_cached(db: &Database, relay: &Relay) {
    let mut conn = db.connect().await;
    // The lock also fails a sample that is due meanwhile, which omits the gauge until the next one.
    until("a scrape has the gauge while the table is locked", async || {
        run(&mut conn, "BEGIN; LOCK TABLE outbox.events IN ACCESS EXCLUSIVE MODE").await;
        let pending = global_value(&parse(&relay.scrape().await), "outbox_events_pending");
        run(&mut conn, "ROLLBACK").await;
        pending == Some(0.0)
    })
    .await;
}

/// Inserts `$1` events. One in `$2` exceeds the webhook's size limit and has a unique event type.
const EVENTS: &str = "
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
    SELECT 'order', 'id-planted-' || n,
           CASE WHEN n % $2 = 0 THEN 'large \"one\" \\' || n ELSE 'order.placed' END,
           to_json(CASE WHEN n % $2 = 0 THEN repeat('payload-planted', 600) ELSE 'payload-planted' END),
           '{\"secret\": \"header-planted\"}'
      FROM generate_series(1, $1) AS n";

/// The outbox-wide gauges once the outbox is empty.
const DRAINED: [(&str, f64); 7] = [
    ("outbox_events_pending", 0.0),
    ("outbox_events_pending_estimated", 0.0),
    ("outbox_oldest_pending_age_seconds", 0.0),
    ("outbox_retries_waiting", 0.0),
    ("outbox_blocked_aggregates", 0.0),
    ("outbox_unrouted_oldest_age_seconds", 0.0),
    ("outbox_listener_up", 1.0),
];

#[tokio::test(flavor = "multi_thread")]
async fn metrics_report_relay_activity_pass_promtool_and_are_still_served_while_the_database_is_down() {
    // More than 100 are rejected, so that their event types exceed the limit on series.
    let events: i32 = workload(220, 220, 3_000);
    let one_in: i32 = workload(2, 2, 10);
    let rejected = f64::from(events / one_in);
    let published = f64::from(events) - rejected;
    let mut db = Database::own().await;
    let config = RelayConfig::new(&db.url());
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let config =
        endpoint.configure(config).with("route.0.webhook.max_message_bytes", "4KiB").with("relay.on_dead", "continue");
    let config = config.with("route.0.webhook.authorization", "config-planted").with("route.0.name", "to \"all\"");
    let relay = config.with("route.0.webhook.request_timeout", "10m").start().await;
    relay.wait_owner().await;
    sqlx::query(EVENTS).bind(events).bind(one_in).execute(&mut db.connect().await).await.unwrap();
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;

    let route = ("route", "to \"all\"");
    let of_route = |samples: &Samples, name: &str| value(samples, name, &[route]);
    let mut last = String::new();
    until("the gauges reflect the drained outbox", async || {
        last = relay.scrape().await;
        let samples = parse(&last);
        global_value(&samples, "outbox_dead_letters") == Some(rejected)
            && DRAINED.iter().all(|(gauge, expected)| global_value(&samples, gauge) == Some(*expected))
            && global_value(&samples, "outbox_oldest_xmin_age_transactions").is_some()
            && global_value(&samples, "outbox_events_dead_rows").is_some()
            && global_value(&samples, "outbox_oldest_writer_age_seconds").is_some_and(|age| age < 5.0)
    })
    .await;
    let samples = parse(&last);
    assert_eq!(of_route(&samples, "outbox_events_published_total"), Some(published));
    assert_eq!(of_route(&samples, "outbox_delivery_latency_seconds_count"), Some(published));
    let dead = |kind| value(&samples, "outbox_dead_letters_total", &[route, ("kind", kind)]);
    assert_eq!((dead("rejected"), dead("failed")), (Some(rejected), Some(0.0)));
    let failed = samples.iter().filter(|((name, _), _)| name == "outbox_events_failed_total");
    let (types, failures) = failed.fold((0, 0.0), |(types, sum), (_, value)| (types + 1, sum + value));
    assert_eq!((types, failures), (101, rejected), "100 event types and one overflow series");
    assert_eq!(of_route(&samples, "outbox_buckets_owned"), Some(64.0));
    assert_eq!(of_route(&samples, "outbox_breaker_state"), Some(0.0));
    assert!(samples.len() < 300, "{}", samples.len());
    for planted in ["planted", "whsec_", "postgres://"] {
        assert!(!last.contains(planted), "{planted} in {last}");
    }
    assert_scrape_is_cached(&db, &relay).await;
    checked_by_promtool(&last);

    block_in_place(|| db.server().stop(postgres::Mode::Fast)).unwrap();
    until("the gauges that need the database are omitted", async || {
        last = relay.scrape().await;
        let samples = parse(&last);
        let left_out = ["outbox_events_pending", "outbox_dead_letters", "outbox_oldest_xmin_age_transactions"];
        left_out.into_iter().all(|name| global_value(&samples, name).is_none())
            && global_value(&samples, "outbox_listener_up") == Some(0.0)
    })
    .await;
    assert_eq!(of_route(&parse(&last), "outbox_events_published_total"), Some(published));
}

/// One unrouted event is an hour old, and the transaction that inserts another stays open.
#[tokio::test(flavor = "multi_thread")]
async fn gauges_report_age_of_unrouted_event_and_of_open_transaction() {
    let db = Database::shared("metrics_gauges");
    let config = RelayConfig::new(&db.url());
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let config = endpoint.configure(config).with("route.0.match.aggregate_type", "cart");
    let insert = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, created_at)
                  VALUES ('order', '1', 'order.placed', '1', now() - interval '1 hour')";
    run(&mut db.connect().await, insert).await;
    let mut writer = db.connect().await;
    run(&mut writer, "BEGIN").await;
    run(&mut writer, insert).await;
    let relay = config.start().await;
    until("the gauges report the unrouted event and the open writer", || async {
        let samples = parse(&relay.scrape().await);
        global_value(&samples, "outbox_unrouted_oldest_age_seconds") >= Some(3600.0)
            && global_value(&samples, "outbox_oldest_pending_age_seconds") >= Some(3600.0)
            && global_value(&samples, "outbox_events_pending") == Some(1.0)
            && global_value(&samples, "outbox_oldest_writer_age_seconds") > Some(0.0)
    })
    .await;
    run(&mut writer, "COMMIT").await;
    assert_eq!(relay.stop().await, Some(0));
}

pub(super) fn promtool() -> Command {
    let found = block_in_place(|| install::promtool(&|line| println!("{line}")));
    let mut command = Command::new(require("promtool", found));
    // Rule tests run thousands of small queries, so collect their garbage less often.
    command.env("GOGC", "800");
    command
}

/// Validates the output with Prometheus's own parser, in addition to [`parse`].
fn checked_by_promtool(text: &str) {
    let mut tool = promtool();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    let input = Stdio::from(std::fs::File::open(file.path()).unwrap());
    let output = tool.args(["check", "metrics"]).stdin(input).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn alert_rules_pass_promtool_tests() {
    let mut tool = promtool();
    let rules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/prometheus");
    let output = tool.args(["test", "rules", "alerts_test.yml"]).current_dir(&rules).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("SUCCESS"), "{output:?}");
}

/// The test substitutes Grafana's variables, as Grafana does before a query reaches Prometheus.
#[tokio::test(flavor = "multi_thread")]
async fn dashboard_queries_pass_promtool() {
    let mut tool = promtool();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/grafana/outbox.json");
    let dashboard: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let panels: Vec<_> =
        panels.flat_map(|panel| panel["panels"].as_array().map_or(std::slice::from_ref(panel), |row| row)).collect();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let rules = targets.enumerate().map(|(number, target)| {
        let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "5m");
        assert_eq!(query.matches('{').count(), query.matches("{job=\"$job\"").count(), "{query}");
        let query = query.replace("$job", "relay");
        json!({ "record": format!("query:{number}"), "expr": query.replace("$route", ".*").replace("$instance", "a|b") })
    });
    let rules: Vec<Value> = rules.collect();
    assert!(rules.len() >= panels.len() && !json!(rules).to_string().contains('$'), "{rules:?}");
    // JSON is valid YAML, so `promtool` accepts it as a rule file.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string()).unwrap();
    let output = tool.args(["check", "rules"]).arg(file.path()).output().unwrap();
    let reported = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && reported.contains(&format!("{} rules found", rules.len())), "{reported}");
}
