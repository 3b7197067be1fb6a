//! Runs a scenario's contestants in rounds, and computes the medians and ratios of their results.

use serde_json::{Value, json};

use crate::Outcome;
use crate::settings::Settings;

/// A measured quantity, with its JSON key and its table heading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Measure {
    pub(crate) key: &'static str,
    pub(crate) heading: &'static str,
}

impl Measure {
    pub(crate) const fn new(key: &'static str, heading: &'static str) -> Self {
        Self { key, heading }
    }
}

pub(crate) const EVENTS_PER_SECOND: Measure = Measure::new("events_per_second", "events/s");

/// The results of one run. The first measure is the main one, whose range is reported too.
pub(crate) type Figures = Vec<(Measure, f64)>;

/// The direction in which a measure improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Better {
    Higher,
    Lower,
}

/// A workload in a scenario that runs the same contestants on several workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// A short label for headings and charts.
    pub(crate) about: &'static str,
}

/// A design under test: a configuration of the relay, or a baseline.
#[derive(Debug, Clone)]
pub(crate) struct Contestant {
    pub(crate) name: &'static str,
    /// The description in the report, without a final period.
    pub(crate) about: &'static str,
    /// The names of this contestant's baselines.
    pub(crate) against: &'static [&'static str],
    /// If set, the contestant is compared only with baselines of the same case.
    pub(crate) case: Option<Case>,
}

impl Contestant {
    pub(crate) const fn new(name: &'static str, about: &'static str) -> Self {
        Self { name, about, against: &[], case: None }
    }

    /// Sets the baselines. The report includes the ratio to each.
    pub(crate) const fn against(mut self, baselines: &'static [&'static str]) -> Self {
        self.against = baselines;
        self
    }

    /// Whether `--only` is absent or names this contestant or its case.
    pub(crate) fn is_selected(&self, settings: &Settings) -> bool {
        settings.only.as_deref().is_none_or(|only| self.selectors().any(|name| name == only))
    }

    /// The values of `--only` that select this contestant.
    fn selectors(&self) -> impl Iterator<Item = &'static str> {
        self.case.map(|case| case.name).into_iter().chain([self.name])
    }
}

/// The description, settings and results of a scenario.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) title: &'static str,
    /// Markdown between the title and the table.
    pub(crate) about: String,
    /// The settings and the server versions.
    pub(crate) settings: Vec<(&'static str, Value)>,
    pub(crate) results: Vec<(Contestant, Vec<Figures>)>,
    /// If not empty, a chart shows these measures as ratios per case. Only for charts that the manual shows.
    pub(crate) charted_ratios: Vec<(Measure, Better)>,
}

impl Report {
    pub(crate) fn new(title: &'static str, about: impl Into<String>) -> Self {
        Self { title, about: about.into(), settings: Vec::new(), results: Vec::new(), charted_ratios: Vec::new() }
    }

    /// Records a setting or a server version.
    pub(crate) fn record_setting(&mut self, name: &'static str, value: impl Into<Value>) {
        self.settings.push((name, value.into()));
    }

    /// Runs every contestant once per round, so that a period of high machine load affects all of them.
    ///
    /// The closure receives the contestant's name and performs one run, including its setup.
    pub(crate) async fn run_rounds(
        &mut self,
        settings: &Settings,
        contestants: Vec<Contestant>,
        mut run_one: impl AsyncFnMut(&'static str) -> Outcome<Figures>,
    ) -> Outcome {
        self.run_rounds_by_case(settings, contestants, async |contestant: Contestant| run_one(contestant.name).await)
            .await
    }

    /// Like [`Self::run_rounds`], but passes the whole contestant, including its case.
    pub(crate) async fn run_rounds_by_case(
        &mut self,
        settings: &Settings,
        contestants: Vec<Contestant>,
        mut run_one: impl AsyncFnMut(Contestant) -> Outcome<Figures>,
    ) -> Outcome {
        let rounds = settings.rounds();
        self.record_setting("rounds", rounds);
        let wanted = |contestant: &Contestant| contestant.is_selected(settings);
        let names = distinct(contestants.iter().flat_map(Contestant::selectors));
        self.results = contestants.into_iter().filter(wanted).map(|contestant| (contestant, Vec::new())).collect();
        if self.results.is_empty() {
            return Err(format!("--only must be one of {names:?}").into());
        }
        for round in 1..=rounds {
            for (contestant, runs) in &mut self.results {
                let name = contestant.selectors().collect::<Vec<_>>().join(" ");
                let figures = run_one(contestant.clone()).await.map_err(|error| format!("{name}: {error}"))?;
                let shown: Vec<_> =
                    figures.iter().map(|(measure, value)| format!("{} {}", number(*value), measure.heading)).collect();
                eprintln!("round {round}: {name}: {}", shown.join(", "));
                runs.push(figures);
            }
        }
        Ok(())
    }

    /// Divides a contestant's median by that of a baseline in the same case. Returns `None` if either is missing.
    pub(crate) fn ratio(&self, contestant: &Contestant, baseline: &str, measure: Measure) -> Option<f64> {
        let median_of = |name: &str| {
            let (_, runs) =
                self.results.iter().find(|(other, _)| other.name == name && other.case == contestant.case)?;
            median(runs, measure)
        };
        Some(median_of(contestant.name)? / median_of(baseline)?)
    }

    /// Returns the descriptions, settings and results as JSON.
    pub(crate) fn json(&self) -> Value {
        let results = self.results.iter().map(|(contestant, runs)| {
            let measures = distinct(runs.iter().flatten().map(|(measure, _)| *measure));
            let medians: Value = measures.iter().map(|measure| (measure.key, median(runs, *measure))).collect();
            let round =
                |figures: &Figures| -> Value { figures.iter().map(|(measure, value)| (measure.key, *value)).collect() };
            let mut result = json!({
                "name": contestant.name,
                "about": contestant.about,
                "against": contestant.against,
                "measures": measures.iter().map(|measure| measure.key).collect::<Vec<_>>(),
                "median": medians,
                "rounds": runs.iter().map(round).collect::<Vec<_>>(),
            });
            if let Some(case) = contestant.case {
                result["case"] = json!(case.name);
                result["case_about"] = json!(case.about);
            }
            result
        });
        let figures = self.results.iter().flat_map(|(_, runs)| runs.iter().flatten());
        json!({
            "title": self.title,
            "about": self.about,
            "headings": figures.map(|(measure, _)| (measure.key, measure.heading)).collect::<Value>(),
            "settings": self.settings.iter().cloned().collect::<Value>(),
            "results": results.collect::<Vec<_>>(),
        })
    }
}

/// Returns `None` if no run has this measure.
fn median(runs: &[Figures], measure: Measure) -> Option<f64> {
    let of_run = |figures: &Figures| figures.iter().find(|(other, _)| *other == measure).map(|(_, value)| *value);
    let mut values: Vec<f64> = runs.iter().filter_map(of_run).collect();
    values.sort_by(f64::total_cmp);
    Some(f64::midpoint(*values.get(values.len() / 2)?, *values.get((values.len() - 1) / 2)?))
}

/// Collects items in the order of their first appearance, without duplicates.
pub(crate) fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut unique = Vec::new();
    for item in items {
        if !unique.contains(&item) {
            unique.push(item);
        }
    }
    unique
}

/// Formats a value with three significant digits and thousands separators.
pub(crate) fn number(value: f64) -> String {
    let decimals = match value.abs() {
        ..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };
    let text = format!("{value:.decimals$}");
    let (whole, fraction) = text.split_once('.').map_or((text.as_str(), ""), |(whole, fraction)| (whole, fraction));
    let mut grouped = String::new();
    for (position, digit) in whole.chars().enumerate() {
        if position > 0 && (whole.len() - position).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    if fraction.is_empty() { grouped } else { format!("{grouped}.{fraction}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_significant_digits() {
        for (value, text) in [(0.5, "0.50"), (12.34, "12.3"), (999.6, "1,000"), (181_799.4, "181,799"), (100.0, "100")]
        {
            assert_eq!(number(value), text);
        }
    }

    #[test]
    fn ratios_compare_medians_and_skip_missing_baselines() {
        let runs = |rates: &[f64]| rates.iter().map(|rate| vec![(EVENTS_PER_SECOND, *rate)]).collect();
        let mut report = Report::new("title", "about");
        report.results = vec![
            (Contestant::new("ours", "").against(&["bare", "absent"]), runs(&[10.0, 90.0, 30.0])),
            (Contestant::new("bare", ""), runs(&[40.0, 80.0])),
        ];
        let ratios = ["bare", "absent"].map(|name| report.ratio(&report.results[0].0, name, EVENTS_PER_SECOND));
        assert_eq!(ratios, [Some(0.5), None]);
        assert_eq!(report.json()["results"][0]["median"]["events_per_second"], 30.0);
    }
}
