//! Records the metrics of real relays, and has `promtool` run the supplied alert rules and queries on them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use outbox_relay::problems::Code;
use serde_json::json;
use tokio::time::Instant;

use crate::fixtures::deadline::{is_full, pass, seconds};
use crate::fixtures::pages::page;
use crate::operations::metrics::promtool;

const SCRAPE_INTERVAL: Duration = seconds(5);

/// A failure must page within this time.
const PAGE_WITHIN: Duration = seconds(300);

/// Returns the critical alert that the runbook's table gives for a code.
pub(super) fn alert_of(code: Code) -> Option<&'static str> {
    static INDEX: LazyLock<String> = LazyLock::new(|| page("operations/runbook.md"));
    let row = INDEX.lines().find_map(|line| line.strip_prefix(&format!("| `{}` | error | [", code.as_str())))?;
    row.split(']').next()
}

/// The scrapes of one job. Each has the metrics of every relay that was running.
#[derive(Default)]
pub(super) struct Recording {
    scrapes: Vec<BTreeMap<String, f64>>,
    /// The number of scrapes before the failure began.
    healthy: usize,
}

impl Recording {
    /// `pages` has each instance's name and metrics.
    pub(super) fn add(&mut self, pages: impl IntoIterator<Item = (&'static str, String)>) {
        let mut scrape = BTreeMap::new();
        for (instance, page) in pages {
            for line in page.lines().filter(|line| !line.starts_with('#') && !line.contains("_seconds_bucket")) {
                let (series, value) = line.rsplit_once(' ').unwrap();
                let series = series.replacen('{', &format!("{{job=\"relay\",instance=\"{instance}\","), 1);
                scrape.insert(series, value.parse().unwrap());
            }
        }
        self.scrapes.push(scrape);
    }

    pub(super) fn failure_begins(&mut self) {
        self.healthy = self.scrapes.len();
    }

    /// Scrapes at a steady interval until `work` is done, and once more after it.
    pub(super) async fn during(&mut self, scrape: impl AsyncFn() -> Vec<(&'static str, String)>, work: impl Future) {
        let scraping = async {
            loop {
                let started = Instant::now();
                self.add(scrape().await);
                pass(SCRAPE_INTERVAL.saturating_sub(started.elapsed())).await;
            }
        };
        tokio::select! {
            () = scraping => {}
            _ = work => {}
        }
        self.add(scrape().await);
    }

    /// Completes the five minutes. `--full` records them. Otherwise the last scrape is repeated, and its events age.
    pub(super) async fn complete(&mut self, scrape: impl AsyncFn() -> Vec<(&'static str, String)>) {
        let wanted = self.healthy + usize::try_from(PAGE_WITHIN.as_secs() / SCRAPE_INTERVAL.as_secs()).unwrap();
        while self.scrapes.len() < wanted {
            if is_full() {
                pass(SCRAPE_INTERVAL).await;
                self.add(scrape().await);
            } else {
                let mut next = self.scrapes.last().unwrap().clone();
                for (_, age) in next.iter_mut().filter(|(series, age)| series.contains("_age_seconds{") && **age > 0.0)
                {
                    *age += SCRAPE_INTERVAL.as_secs_f64();
                }
                self.scrapes.push(next);
            }
        }
        self.scrapes.truncate(wanted);
    }

    /// Asserts that each of these critical alerts has fired once during the recording, and no other has.
    pub(super) async fn assert_pages(&self, name: &str, alerts: &[&str]) {
        let fired = r#"max_over_time(ALERTS{alertstate="firing",severity="critical"}[1h])"#;
        self.assert_series(name, fired, "alertname", alerts).await;
    }

    /// Asserts that at the last scrape, `query` returns one series for each of these values of `label`, and no other.
    pub(super) async fn assert_series(&self, name: &str, query: &str, label: &str, values: &[&str]) {
        let names: std::collections::BTreeSet<&String> = self.scrapes.iter().flat_map(BTreeMap::keys).collect();
        let series = names.into_iter().map(|series| {
            let value = |scrape: &BTreeMap<String, f64>| scrape.get(series).map_or("stale".to_owned(), f64::to_string);
            json!({ "series": series, "values": self.scrapes.iter().map(value).collect::<Vec<_>>().join(" ") })
        });
        let samples = values.iter().map(|value| json!({ "labels": format!("{{{label}=\"{value}\"}}"), "value": 1 }));
        let interval = format!("{}s", SCRAPE_INTERVAL.as_secs());
        let test = json!({
            "rule_files": [Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/prometheus/alerts.yml")],
            "evaluation_interval": "15s",
            "tests": [{
                "interval": interval,
                "input_series": series.collect::<Vec<_>>(),
                "promql_expr_test": [{
                    "expr": format!("count by ({label}) ({query})"),
                    "eval_time": format!("{}s", (self.scrapes.len() as u64 - 1) * SCRAPE_INTERVAL.as_secs()),
                    "exp_samples": samples.collect::<Vec<_>>(),
                }],
            }],
        });
        // JSON is valid YAML.
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), test.to_string()).unwrap();
        let mut tool = tokio::process::Command::from(promtool());
        let output = tool.args(["test", "rules"]).arg(file.path()).output().await.unwrap();
        assert!(
            output.status.success(),
            "{name}: {}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
    }
}
