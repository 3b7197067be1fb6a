use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::families::{FAMILIES, Family, FamilyKind};
use super::text::Text;
use super::{MAX_EVENT_TYPES, families, intake};
use crate::telemetry::histogram::Histogram;
use crate::telemetry::problem::Code;

fn file(path: &str) -> (PathBuf, String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    (path, text)
}

/// Derives the unit from the metric's name.
fn unit(family: &Family) -> &'static str {
    let name = family.name.strip_suffix("_total").unwrap_or(family.name);
    match name {
        _ if name.ends_with("_seconds") => "seconds",
        _ if name.ends_with("_bytes") => "bytes",
        "outbox_capture_halted" | "outbox_wal_slot_active" | "outbox_route_paused" => "0, 1",
        _ if name.ends_with("_transactions") => "transactions",
        "outbox_problems" => "problems",
        "outbox_breaker_state" => "0, 1, 2",
        "outbox_events_pending_estimated" | "outbox_listener_up" | "outbox_config_standby" => "0, 1",
        _ if name.ends_with("_rows") => "rows",
        _ if name.contains("aggregates") => "aggregates",
        _ if name.contains("topics") => "topics",
        _ if name.contains("buckets") => "buckets",
        "outbox_named_failing" | "outbox_discovery_up" | "outbox_capture_cleanup_failing" | "outbox_destination_up" => {
            "0, 1"
        }
        "outbox_outboxes" | "outbox_affected_outboxes" => "outboxes",
        "outbox_connections" => "connections",
        "outbox_lease_losses" => "leases",
        "outbox_wakeups" => "reads",
        _ => "events",
    }
}

#[test]
fn metrics_reference_lists_every_family() {
    let mut table = "| name | type | labels | unit | meaning |\n|---|---|---|---|---|\n".to_owned();
    for family in FAMILIES {
        let (labels, help) = (family.labels.join(", "), family.help);
        writeln!(table, "| `{}` | {} | {labels} | {} | {help} |", family.name, family.kind.as_str(), unit(family))
            .unwrap();
    }
    let (path, page) = file("docs/reference/metrics.md");
    assert!(page.contains(&table), "put this table into {}:\n{table}", path.display());
    assert!(page.contains(&format!("{MAX_EVENT_TYPES} event types")), "the page documents the limit");
}

/// Splits text into identifiers.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_').filter(|word| !word.is_empty())
}

/// Returns the metrics and labels in a PromQL query that the relay does not export. Labels are taken from the matchers
/// in braces after a metric and from `by (…)` clauses.
fn unknown(query: &str) -> Vec<String> {
    let samples = |family: &Family| match family.kind {
        FamilyKind::Histogram => ["_bucket", "_sum", "_count"].map(|end| format!("{}{end}", family.name)).to_vec(),
        FamilyKind::Counter | FamilyKind::Gauge => vec![family.name.to_owned()],
    };
    let of_intake = [intake::RECEIVED, intake::DUPLICATES, intake::UNHANDLED, intake::RECEIVING, intake::LAG];
    let family = |name: &str| {
        FAMILIES.iter().chain(&of_intake).find(|family| samples(family).iter().any(|sample| sample == name))
    };
    let text_after =
        |name: &str| query.match_indices(name).map(|(at, _)| &query[at + name.len()..]).collect::<Vec<_>>();
    let is_known = |family: Option<&Family>, label: &str| {
        // Prometheus adds the first two labels, and a service adds the third to every family.
        ["job", "instance", "outbox"].contains(&label)
            || family.is_some_and(|family| family.labels.contains(&label))
            || family.is_some_and(|family| family.kind == FamilyKind::Histogram && label == "le")
    };
    let (mut unknown, mut families) = (Vec::new(), Vec::new());
    let is_metric = |word: &&str| word.starts_with("outbox_") && Code::ALL.iter().all(|code| code.as_str() != *word);
    for name in words(query).filter(is_metric).collect::<BTreeSet<_>>() {
        families.push(family(name));
        if family(name).is_none() {
            unknown.push(name.to_owned());
        }
        for braces in text_after(name).into_iter().filter_map(|rest| rest.strip_prefix('{')?.split_once('}')) {
            let labels = braces.0.split(',').filter_map(|matcher| words(matcher).next());
            unknown.extend(labels.filter(|label| !is_known(family(name), label)).map(str::to_owned));
        }
    }
    for list in text_after(" by (").into_iter().filter_map(|rest| rest.split_once(')')) {
        let labels = words(list.0).filter(|label| !families.iter().any(|family| is_known(*family, label)));
        unknown.extend(labels.map(str::to_owned));
    }
    unknown
}

#[test]
fn alerts_and_dashboard_use_only_exported_metrics() {
    assert_eq!(unknown("sum by (route, le) (rate(outbox_read_duration_seconds_bucket{job=\"a\"}[5m]))"), [""; 0]);
    assert_eq!(
        unknown("sum by (kind) (outbox_dead_letters{event=~\"a\"}) + outbox_dead"),
        ["outbox_dead", "event", "kind"]
    );
    // The YAML and JSON keys that introduce a query.
    let begins = ["expr: ", "series: ", "\"expr\": ", "\"query\": "];
    for path in ["deploy/prometheus/alerts.yml", "deploy/prometheus/alerts_test.yml", "deploy/grafana/outbox.json"] {
        let (path, text) = file(path);
        let queries = text.lines().filter_map(|line| begins.iter().find_map(|begin| line.split_once(begin)));
        let queries: Vec<&str> = queries.map(|(_, query)| query).filter(|query| query.contains("outbox_")).collect();
        assert!(queries.len() > 10, "{}: {queries:?}", path.display());
        for query in queries {
            assert_eq!(unknown(query), [""; 0], "{}: {query}", path.display());
        }
    }
}

#[test]
fn families_follow_prometheus_naming_rules() {
    let mut seen = BTreeSet::new();
    for family in FAMILIES {
        let legal =
            |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
        assert!(legal(family.name) && family.labels.iter().all(|label| legal(label)), "{family:?}");
        assert!(seen.insert(family.name) && family.labels.first() == Some(&"route"), "{family:?}");
        assert_eq!(family.kind == FamilyKind::Counter, family.name.ends_with("_total"), "{family:?}");
        assert!(!family.help.contains(['\\', '\n', '|']), "{family:?}");
    }
}

#[test]
fn labels_are_escaped() {
    let mut text = Text::default();
    text.value(&families::EVENTS_FAILED, &["a\"b", "c\\d\ne}", "rejected"], 3);
    let expected = r#"outbox_events_failed_total{route="a\"b",event_type="c\\d\ne}",kind="rejected"} 3"#;
    assert_eq!(text.into_string().trim_end(), expected);
}

#[test]
fn histogram_buckets_are_cumulative() {
    let histogram = Histogram::default();
    for millis in [1, 3, 4_000, 100_000_000] {
        histogram.observe(std::time::Duration::from_millis(millis));
    }
    let mut text = Text::default();
    text.histogram(&families::READ_DURATION, &["r"], &histogram.snapshot());
    let text = text.into_string();
    for line in [
        r#"outbox_read_duration_seconds_bucket{route="r",le="0.001"} 1"#,
        r#"outbox_read_duration_seconds_bucket{route="r",le="0.005"} 2"#,
        r#"outbox_read_duration_seconds_bucket{route="r",le="5"} 3"#,
        r#"outbox_read_duration_seconds_bucket{route="r",le="7200"} 3"#,
        r#"outbox_read_duration_seconds_bucket{route="r",le="+Inf"} 4"#,
        r#"outbox_read_duration_seconds_sum{route="r"} 100004.004"#,
        r#"outbox_read_duration_seconds_count{route="r"} 4"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
}
