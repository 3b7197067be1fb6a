//! What a scenario measures: contestants that take turns, and the medians of their figures.

use serde_json::{Value, json};

use crate::Outcome;
use crate::settings::Settings;

/// Something that is measured in a turn, with its key in the JSON and its heading in the table.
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

/// What one turn gave. The first one is what is compared and drawn; each turn of a scenario begins with the same.
pub(crate) type Figures = Vec<(Measure, f64)>;

/// One design that takes part.
#[derive(Debug, Clone)]
pub(crate) struct Contestant {
    pub(crate) name: &'static str,
    /// A sentence for the page, without its stop.
    pub(crate) about: &'static str,
    /// The contestants that it is compared with.
    pub(crate) against: &'static [&'static str],
}

impl Contestant {
    pub(crate) const fn new(name: &'static str, about: &'static str) -> Self {
        Self { name, about, against: &[] }
    }

    /// Names its baselines: ratios to them are reported.
    pub(crate) const fn against(mut self, baselines: &'static [&'static str]) -> Self {
        self.against = baselines;
        self
    }
}

/// A scenario's result: all that its page says.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) title: &'static str,
    /// Markdown between the title and the table.
    pub(crate) about: String,
    /// What was chosen, and the versions of what took part.
    pub(crate) settings: Vec<(&'static str, Value)>,
    pub(crate) results: Vec<(Contestant, Vec<Figures>)>,
}

impl Report {
    pub(crate) fn new(title: &'static str, about: impl Into<String>) -> Self {
        Self { title, about: about.into(), settings: Vec::new(), results: Vec::new() }
    }

    /// Notes a setting, or the version of a service.
    pub(crate) fn note(&mut self, name: &'static str, value: impl Into<Value>) {
        self.settings.push((name, value.into()));
    }

    /// Lets each contestant have its turn, round after round, so that a busy minute of the machine meets all.
    ///
    /// `turn` gets the contestant's name and prepares what it needs itself; what it measures is its own business.
    pub(crate) async fn take_turns(
        &mut self,
        settings: &Settings,
        contestants: Vec<Contestant>,
        mut turn: impl AsyncFnMut(&'static str) -> Outcome<Figures>,
    ) -> Outcome {
        let rounds = settings.rounds();
        self.note("rounds", rounds);
        let wanted = |contestant: &Contestant| settings.only.as_ref().is_none_or(|only| only == contestant.name);
        let names: Vec<_> = contestants.iter().map(|contestant| contestant.name).collect();
        self.results = contestants.into_iter().filter(wanted).map(|contestant| (contestant, Vec::new())).collect();
        if self.results.is_empty() {
            return Err(format!("--only must be one of {names:?}").into());
        }
        for round in 1..=rounds {
            for (contestant, turns) in &mut self.results {
                let name = contestant.name;
                let figures = turn(name).await.map_err(|error| format!("{name}: {error}"))?;
                let shown: Vec<_> =
                    figures.iter().map(|(measure, value)| format!("{} {}", number(*value), measure.heading)).collect();
                eprintln!("round {round}: {name}: {}", shown.join(", "));
                turns.push(figures);
            }
        }
        Ok(())
    }

    /// Everything that was measured, in the order of its first appearance.
    pub(crate) fn measures(&self) -> Vec<Measure> {
        let mut measures = Vec::new();
        for (measure, _) in self.results.iter().flat_map(|(_, turns)| turns.iter().flatten()) {
            if !measures.contains(measure) {
                measures.push(*measure);
            }
        }
        measures
    }

    /// The ratios of a contestant's first figure to those of its baselines.
    pub(crate) fn ratios(&self, contestant: &Contestant) -> Vec<(&'static str, f64)> {
        let Some(measure) = self.measures().first().copied() else { return Vec::new() };
        let median = |name: &str| {
            let (_, turns) = self.results.iter().find(|(contestant, _)| contestant.name == name)?;
            Some(Spread::of(turns, measure)?.median)
        };
        let Some(own) = median(contestant.name) else { return Vec::new() };
        contestant.against.iter().filter_map(|name| Some((*name, own / median(name)?))).collect()
    }

    /// Everything, for programs.
    pub(crate) fn json(&self) -> Value {
        let results = self.results.iter().map(|(contestant, turns)| {
            let medians = self.measures().into_iter().filter_map(|measure| {
                let spread = Spread::of(turns, measure)?;
                Some((measure.key.to_owned(), json!(spread.median)))
            });
            let each = |figures: &Figures| -> Value {
                figures.iter().map(|(measure, value)| (measure.key.to_owned(), json!(value))).collect()
            };
            let ratios: Value =
                self.ratios(contestant).into_iter().map(|(name, ratio)| (name.to_owned(), json!(ratio))).collect();
            json!({
                "name": contestant.name,
                "median": medians.collect::<Value>(),
                "ratio_to": ratios,
                "rounds": turns.iter().map(each).collect::<Vec<_>>(),
            })
        });
        let settings: Value = self.settings.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        json!({ "settings": settings, "results": results.collect::<Vec<_>>() })
    }
}

/// The lowest, the middle and the highest of several rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) lowest: f64,
    pub(crate) median: f64,
    pub(crate) highest: f64,
}

impl Spread {
    /// `None` when it was not measured.
    pub(crate) fn of(turns: &[Figures], measure: Measure) -> Option<Self> {
        let of_turn = |figures: &Figures| figures.iter().find(|(other, _)| *other == measure).map(|(_, value)| *value);
        let mut values: Vec<f64> = turns.iter().filter_map(of_turn).collect();
        values.sort_by(f64::total_cmp);
        let middle = values.len() / 2;
        let (upper, lower) = (*values.get(middle)?, *values.get((values.len() - 1) / 2)?);
        Some(Self { lowest: *values.first()?, median: f64::midpoint(lower, upper), highest: *values.last()? })
    }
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
    for (place, digit) in whole.chars().enumerate() {
        if place > 0 && (whole.len() - place).is_multiple_of(3) {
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
    fn ratios_are_those_of_medians() {
        let turns = |rates: &[f64]| rates.iter().map(|rate| vec![(EVENTS_PER_SECOND, *rate)]).collect();
        let mut report = Report::new("title", "about");
        report.results = vec![
            (Contestant::new("ours", "").against(&["bare", "absent"]), turns(&[10.0, 90.0, 30.0])),
            (Contestant::new("bare", ""), turns(&[40.0, 80.0])),
        ];
        assert_eq!(report.ratios(&report.results[0].0), [("bare", 0.5)]);
        assert_eq!(report.json()["results"][0]["median"]["events_per_second"], 30.0);
    }
}
