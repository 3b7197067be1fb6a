//! Writes a scenario's report as Markdown, JSON and an SVG chart. All files in `docs/performance` are generated here.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use serde_json::json;

use crate::machine::{Machine, build};
use crate::report::{Case, Figures, Measure, Report, Spread, distinct, number};
use crate::settings::Settings;
use crate::{Outcome, chart, ratio_chart};

/// The directory for published results, relative to the repository root.
const PUBLISHED_DIR: &str = "docs/performance";

/// The directory for results of debug builds or non-default settings.
const SCRATCH_DIR: &str = "target/bench";

/// Writes the report files and prints their location.
pub(crate) fn write(scenario: &str, report: &Report, machine: &Machine, settings: &Settings) -> Outcome {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let default_dir = if settings.are_default() { PUBLISHED_DIR } else { SCRATCH_DIR };
    let dir = settings.out().unwrap_or_else(|| root.join(default_dir));
    fs::create_dir_all(&dir).map_err(|error| format!("can't create {}: {error}", dir.display()))?;
    let mut all = report.json();
    all["scenario"] = json!(scenario);
    all["version"] = json!(env!("CARGO_PKG_VERSION"));
    all["machine"] = machine.json();
    let files = [
        ("json", format!("{}\n", serde_json::to_string_pretty(&all)?)),
        ("md", markdown(scenario, report, machine)),
        ("svg", if report.charted_ratios.is_empty() { chart::draw(report) } else { ratio_chart::draw(report) }),
    ];
    for (extension, text) in files {
        let file = dir.join(scenario).with_extension(extension);
        fs::write(&file, text).map_err(|error| format!("can't write {}: {error}", file.display()))?;
    }
    let shown = if settings.out().is_some() { dir.display().to_string() } else { default_dir.to_owned() };
    eprintln!("wrote {shown}/{scenario}.md, .json and .svg");
    Ok(())
}

/// Renders the report as Markdown.
pub(crate) fn markdown(scenario: &str, report: &Report, machine: &Machine) -> String {
    let Report { title, about, .. } = report;
    let cases = report.cases();
    let tables = if cases.is_empty() {
        table(report)
    } else {
        cases.into_iter().map(|case| case_table(report, case)).collect::<String>() + "## Variants\n\n"
    };
    let mut page = format!("# {title}\n\n{about}\n\n{tables}");
    for (name, description) in
        distinct(report.results.iter().map(|(contestant, _)| (contestant.name, contestant.about)))
    {
        let _ = writeln!(page, "- `{name}`: {description}."); // writing to a String can't fail
    }
    let plain = |value: &serde_json::Value| match value.as_f64() {
        Some(large) if large >= 1_000.0 => number(large),
        _ => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
    };
    let settings: Vec<_> = report.settings.iter().map(|(name, value)| format!("{name} {}", plain(value))).collect();
    let Machine { cores, model, load, day, commit } = machine;
    let _ = write!(
        page,
        "\n![{title}]({scenario}.svg)\n\nValues are medians across rounds, with the range in parentheses.\n\
         Settings: {}.\n{cores} cores ({model}), {} of commit `{commit}`, {day}, load {load} at start.\n\n\
         ```sh\ncargo xtask bench {scenario}\n```\n",
        settings.join(", "),
        build(),
    );
    page
}

/// Renders one row per contestant, with the ratios of the first measure in the last column.
fn table(report: &Report) -> String {
    let measures = report.measures();
    let mut table = header(measures.iter().map(|measure| measure.heading).chain(["ratio to baseline"]));
    for (contestant, runs) in &report.results {
        let ratios = report.ratios(contestant).into_iter();
        let ratios: Vec<_> = ratios.map(|(name, ratio)| format!("{} × `{name}`", number(ratio))).collect();
        let mut cells = medians(runs, &measures);
        cells.push(ratios.join(", "));
        table.push_str(&row(&format!("`{}`", contestant.name), &cells));
    }
    table + "\n"
}

/// Renders the contestants of one case, followed by a row of ratios for each comparison.
fn case_table(report: &Report, case: Case) -> String {
    let results: Vec<_> = report.results.iter().filter(|(contestant, _)| contestant.case == Some(case)).collect();
    let measures = distinct(results.iter().flat_map(|(_, runs)| runs.iter().flatten()).map(|(measure, _)| *measure));
    let mut table = format!("## `{}`: {}\n\n", case.name, case.about);
    table.push_str(&header(measures.iter().map(|measure| measure.heading)));
    for (contestant, runs) in &results {
        table.push_str(&row(&format!("`{}`", contestant.name), &medians(runs, &measures)));
    }
    for (contestant, _) in &results {
        for baseline in contestant.against {
            let cell = |measure: &Measure| match report.ratio(contestant, baseline, *measure) {
                Some(ratio) => format!("{} ×", number(ratio)),
                None => String::new(),
            };
            let cells: Vec<_> = measures.iter().map(cell).collect();
            table.push_str(&row(&format!("`{}` / `{baseline}`", contestant.name), &cells));
        }
    }
    table + "\n"
}

/// Formats the median of each measure. The first also shows its range if there were several rounds.
fn medians(runs: &[Figures], measures: &[Measure]) -> Vec<String> {
    let cell = |(column, measure): (usize, &Measure)| match Spread::of(runs, *measure) {
        Some(spread) if column == 0 && runs.len() > 1 => {
            format!("{} ({} to {})", number(spread.median), number(spread.lowest), number(spread.highest))
        }
        Some(spread) => number(spread.median),
        None => String::new(),
    };
    measures.iter().enumerate().map(cell).collect()
}

fn header(headings: impl Iterator<Item = &'static str>) -> String {
    let headings: Vec<_> = headings.collect();
    format!("| variant | {} |\n|{}\n", headings.join(" | "), "---|".repeat(headings.len() + 1))
}

fn row(label: &str, cells: &[String]) -> String {
    format!("| {label} | {} |\n", cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Contestant, EVENTS_PER_SECOND};

    #[test]
    fn markdown_lists_rates_ratios_and_settings() {
        let mut report = Report::new("A title", "About it.");
        report.record_setting("window", 2000);
        report.results = vec![
            (Contestant::new("ours", "the relay").against(&["bare"]), vec![vec![(EVENTS_PER_SECOND, 5_000.0)]]),
            (Contestant::new("bare", "a loop"), vec![vec![(EVENTS_PER_SECOND, 10_000.0)]]),
        ];
        let (model, day, commit) = ("a model".to_owned(), "2026-01-02".to_owned(), "abc".to_owned());
        let page = markdown("name", &report, &Machine { cores: 2, model, load: 0.1, day, commit });
        for part in ["| `ours` | 5,000 | 0.50 × `bare` |\n", "- `bare`: a loop.\n", "window 2,000", "bench name"] {
            assert!(page.contains(part), "`{part}` is not in:\n{page}");
        }
    }

    #[test]
    fn ratio_in_the_results_table_compares_variants_measured_in_the_same_scenario() {
        let (near, far) = (Case { name: "near", about: "no delay" }, Case { name: "far", about: "10 ms" });
        let result = |contestant: Contestant, case: Case, rate: f64| {
            (Contestant { case: Some(case), ..contestant }, vec![vec![(EVENTS_PER_SECOND, rate)]])
        };
        let (ours, bare) = (Contestant::new("ours", "").against(&["bare"]), Contestant::new("bare", ""));
        let mut report = Report::new("A title", "About it.");
        report.results = vec![result(bare.clone(), near, 900.0), result(bare, far, 200.0), result(ours, far, 100.0)];
        assert_eq!(
            case_table(&report, far),
            "## `far`: 10 ms\n\n| variant | events/s |\n|---|---|\n\
             | `bare` | 200 |\n| `ours` | 100 |\n| `ours` / `bare` | 0.50 × |\n\n"
        );
    }
}
