//! The pages of a scenario in `docs/performance`: one for people, one for programs, a chart. Nothing else writes there.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use serde_json::json;

use crate::machine::{Machine, build};
use crate::report::{Report, Spread, number};
use crate::settings::Settings;
use crate::{Outcome, chart};

/// Of the published figures, below the project's root.
const PUBLISHED: &str = "docs/performance";

/// Of all others.
const OTHERS: &str = "target/bench";

/// Writes what a scenario has measured where it belongs, and says where.
pub(crate) fn write(scenario: &str, report: &Report, machine: &Machine, settings: &Settings) -> Outcome {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let place = if settings.are_default() { PUBLISHED } else { OTHERS };
    let dir = settings.out().unwrap_or_else(|| root.join(place));
    fs::create_dir_all(&dir).map_err(|error| format!("can't make {}: {error}", dir.display()))?;
    let mut all = report.json();
    all["scenario"] = json!(scenario);
    all["version"] = json!(env!("CARGO_PKG_VERSION"));
    all["machine"] = machine.json();
    let files = [
        ("json", format!("{}\n", serde_json::to_string_pretty(&all)?)),
        ("md", markdown(scenario, report, machine)),
        ("svg", chart::draw(report)),
    ];
    for (ending, text) in files {
        let file = dir.join(scenario).with_extension(ending);
        fs::write(&file, text).map_err(|error| format!("can't write {}: {error}", file.display()))?;
    }
    let shown = if settings.out().is_some() { dir.display().to_string() } else { place.to_owned() };
    eprintln!("written: {shown}/{scenario}.md, .json and .svg");
    Ok(())
}

/// The page for people.
pub(crate) fn markdown(scenario: &str, report: &Report, machine: &Machine) -> String {
    let Report { title, about, .. } = report;
    let measures = report.measures();
    let mut page = format!("# {title}\n\n{about}\n\n|");
    for heading in
        ["variant"].into_iter().chain(measures.iter().map(|measure| measure.heading)).chain(["ratio to baseline"])
    {
        let _ = write!(page, " {heading} |"); // writing to a String can't fail
    }
    let _ = write!(page, "\n|{}\n", "---|".repeat(measures.len() + 2));
    for (contestant, turns) in &report.results {
        let _ = write!(page, "| `{}` |", contestant.name);
        for (place, measure) in measures.iter().enumerate() {
            let cell = match Spread::of(turns, *measure) {
                Some(spread) if place == 0 && turns.len() > 1 => {
                    format!("{} ({} to {})", number(spread.median), number(spread.lowest), number(spread.highest))
                }
                Some(spread) => number(spread.median),
                None => String::new(),
            };
            let _ = write!(page, " {cell} |");
        }
        let ratios = report.ratios(contestant).into_iter();
        let ratios: Vec<_> = ratios.map(|(name, ratio)| format!("{} × `{name}`", number(ratio))).collect();
        let _ = writeln!(page, " {} |", ratios.join(", "));
    }
    page.push('\n');
    for (contestant, _) in &report.results {
        let _ = writeln!(page, "- `{}`: {}.", contestant.name, contestant.about);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Contestant, EVENTS_PER_SECOND};

    #[test]
    fn a_page_says_who_was_how_fast_against_whom() {
        let mut report = Report::new("A title", "About it.");
        report.note("window", 2000);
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
}
