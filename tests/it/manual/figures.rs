//! The published benchmark results have one origin, and the README's figures are their medians.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::fixtures::pages::page;

fn median(scenario: &str, case: &str, name: &str, measure: &str) -> f64 {
    let report: Value = serde_json::from_str(&page(&format!("performance/{scenario}.json"))).unwrap();
    let mut results = report["results"].as_array().unwrap().iter();
    let result =
        results.find(|result| result["case"].as_str().unwrap_or_default() == case && result["name"] == name).unwrap();
    result["median"][measure].as_f64().unwrap()
}

#[test]
fn published_results_come_from_one_commit_and_one_processor() {
    let benchmarks = page("performance.md");
    let links = benchmarks.split("](performance/").skip(1).map(|rest| rest.split(')').next().unwrap());

    let mut origins = BTreeSet::new();
    for file in links.filter(|file| Path::new(file).extension().is_some_and(|extension| extension == "json")) {
        let report: Value = serde_json::from_str(&page(&format!("performance/{file}"))).unwrap();
        origins.insert(["commit", "model"].map(|key| report["machine"][key].as_str().unwrap().to_owned()));
    }

    assert_eq!(origins.len(), 1, "{origins:?}");
    let [commit, _] = origins.first().unwrap();
    assert!(benchmarks.contains(&format!("commit `{commit}`")), "the page does not name {commit}");
}

#[test]
fn readme_figures_match_the_published_results() {
    let kafka = |case, name, measure| median("debezium-kafka", case, name, measure);
    let range = |cases: &[&'static str], name| {
        let mut rates: Vec<f64> = cases.iter().map(|case| kafka(*case, name, "events_per_second") / 1000.0).collect();
        rates.sort_by(f64::total_cmp);
        format!("{:.0},000 to {:.0},000", rates[0], rates[rates.len() - 1])
    };
    let rates = |label, cases: &[&'static str], name| {
        format!("| {label} | Higher | {} | {} |", range(cases, name), range(cases, "debezium"))
    };
    let backlogs = ["near_10000", "near_50", "near_1", "far_50", "far_1"];
    let memory = |name| {
        let cases = ["near_10000", "near_50", "near_1", "far_50", "far_1", "latency"];
        cases.map(|case| kafka(case, name, "peak_resident_mb")).into_iter().fold(0.0, f64::max)
    };
    let [latency, their_latency] = ["direct", "debezium"].map(|name| kafka("latency", name, "p50_ms"));
    let readme = page("../README.md");
    for expected in [
        rates("Backlog, events/s", &backlogs[..3], "direct"),
        rates("Backlog with 10 ms to the broker", &backlogs[3..], "direct"),
        rates("Either backlog, with this relay's CDC", &backlogs, "capture"),
        format!("| Median latency at 500 events/s, ms | Lower | {latency:.1} | {their_latency:.1} |"),
        format!("| Peak memory across these loads, MB | Lower | {:.0} | {:.0} |", memory("direct"), memory("debezium")),
        format!("{:.0}% of Debezium's memory", 100.0 * memory("direct") / memory("debezium")),
    ] {
        assert!(readme.contains(&expected), "the README lacks: {expected}");
    }
}

#[test]
fn readme_compares_with_the_textbook_loop_by_the_published_results() {
    let everyday = |case, measure| ["textbook", "relay"].map(|name| median("everyday", case, name, measure));
    let [their_cpu, cpu] = everyday("rate_10", "backends_percent_of_a_core");
    let [their_latency, latency] = everyday("rate_10", "p50_ms");
    let [plain, insert] =
        ["plain", "insert"].map(|name| median("producers", "alone", name, "backend_cpu_us_per_event"));
    let blocked = |case, name| median("held-snapshot", case, name, "backends_percent_of_a_core");
    let [their_fresh, fresh] = ["textbook", "relay"].map(|case| blocked(case, "fresh"));
    let [their_aged, aged] = ["textbook", "relay"].map(|case| blocked(case, "aged"));

    let readme = page("../README.md");
    for expected in [
        format!("per transaction, µs | {plain:.0}, plus `NOTIFY` | {insert:.0} |"),
        format!("at 50 events/s | {their_fresh:.1} | {fresh:.1} |"),
        format!("#vacuum) | {their_aged:.0} | {aged:.1} |"),
        format!("% of a core | {their_cpu:.1} | {cpu:.1} |"),
        format!("| Median latency at 10 events/s, ms | {their_latency:.1} | {latency:.1} |"),
    ] {
        assert!(readme.contains(&expected), "the README lacks: {expected}");
    }
}

#[test]
fn sizing_table_multiplies_the_published_cost_per_event() {
    let database = median("producers", "", "doorbell", "postgres_cpu_us_per_event");
    let wal = median("tenants", "", "one", "wal_bytes_per_event");
    let relay = median("kafka", "", "relay", "cpu_us_per_event");
    let guide = page("guides/outboxes.md");
    for (label, millions) in [("1,000", 0.001), ("10,000", 0.01), ("100,000", 0.1), ("1,000,000", 1.0)] {
        let [database, wal, relay] = [database, wal, relay].map(|cost| cost * millions);
        let row = format!("| {label} | {database:.1} | {wal:.1} | {relay:.2} |");
        assert!(guide.contains(&row), "the guide lacks: {row}");
    }
}
