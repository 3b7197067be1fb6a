//! The results directory: a JSON file per scenario, and charts.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::machine::Machine;
use crate::report::Report;
use crate::settings::Settings;
use crate::{Outcome, chart, page};

/// The directory for published results, relative to the repository root.
const PUBLISHED_DIR: &str = "docs/performance";

/// The directory for results of other scenarios, debug builds or non-default settings.
const SCRATCH_DIR: &str = "target/bench";

/// Prints a report and writes its files.
pub(crate) fn record(scenario: &str, report: &Report, machine: &Machine, settings: &Settings) -> Outcome {
    let mut all = report.json();
    all["scenario"] = json!(scenario);
    all["version"] = json!(env!("CARGO_PKG_VERSION"));
    all["machine"] = machine.json();
    println!("{}", page::markdown(&all));
    // Neither the partial results of `--only` nor those of a skipped scenario may replace a complete report.
    if settings.only.is_some() || report.results.is_empty() {
        return Ok(());
    }
    let default_dir = if settings.are_default() && is_published(scenario) { PUBLISHED_DIR } else { SCRATCH_DIR };
    let dir = settings.out().unwrap_or_else(|| root().join(default_dir));
    fs::create_dir_all(&dir).map_err(|error| format!("can't create {}: {error}", dir.display()))?;
    let write = |name: &str, text: String| {
        fs::write(dir.join(name), text).map_err(|error| format!("can't write {name} in {}: {error}", dir.display()))
    };
    write(&format!("{scenario}.json"), serde_json::to_string_pretty(&all)? + "\n")?;
    if !report.charted_ratios.is_empty() {
        write(&format!("{scenario}.svg"), chart::draw(report))?;
    }
    eprintln!("wrote {scenario}.json in {}", dir.canonicalize()?.display());
    Ok(())
}

/// Whether the manual has results for this scenario.
pub(crate) fn is_published(scenario: &str) -> bool {
    root().join(PUBLISHED_DIR).join(format!("{scenario}.json")).is_file()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
