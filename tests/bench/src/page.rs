//! Renders a scenario's JSON results as Markdown, which is printed after the run.

use serde_json::Value;

use crate::report::{distinct, number};

pub(crate) fn markdown(report: &Value) -> String {
    let [scenario, title, about] = ["scenario", "title", "about"].map(|key| text(&report[key]));
    let mut page = format!("## {scenario}\n\n**{title}.** {about}\n\n");
    let results = list(&report["results"]);
    for case in distinct(results.iter().map(|result| &result["case"])) {
        let rows: Vec<_> = results.iter().filter(|result| result["case"] == *case).collect();
        if !case.is_null() {
            page += &format!("### `{}`: {}\n\n", text(case), text(&rows[0]["case_about"]));
        }
        page += &table(&report["headings"], &rows);
    }
    let variant = |result: &Value| format!("- `{}`: {}.\n", text(&result["name"]), text(&result["about"]));
    page.extend(distinct(results.iter().map(variant)));
    let settings = report["settings"].as_object().into_iter().flatten();
    let settings: Vec<_> = settings.map(|(name, value)| format!("{name} {}", text(value))).collect();
    let [cores, model, build, commit, day, load] =
        ["cores", "model", "build", "commit", "day", "load_before"].map(|key| text(&report["machine"][key]));
    format!(
        "{page}\nSettings: {}.\n{cores} cores ({model}), {build} of commit `{commit}`, {day}, load {load} at start.\n",
        settings.join(", "),
    )
}

/// Renders one row per result, followed by a row of ratios for each comparison.
fn table(headings: &Value, results: &[&Value]) -> String {
    let keys = distinct(results.iter().flat_map(|result| list(&result["measures"])).map(text));
    let row = |label: &str, cell: &dyn Fn(&str) -> Option<String>| {
        let cells: Vec<_> = keys.iter().map(|key| cell(key).unwrap_or_default()).collect();
        format!("| {label} | {} |\n", cells.join(" | "))
    };
    let mut table = row("variant", &|key| Some(text(&headings[key])));
    table += &format!("|{}\n", "---|".repeat(keys.len() + 1));
    for result in results {
        table += &row(&format!("`{}`", text(&result["name"])), &|key| {
            let range = range(result, key).filter(|_| key == keys[0]).unwrap_or_default();
            Some(number(result["median"][key].as_f64()?) + &range)
        });
    }
    for result in results {
        for baseline in results.iter().filter(|other| list(&result["against"]).contains(&other["name"])) {
            table += &row(&format!("`{}` / `{}`", text(&result["name"]), text(&baseline["name"])), &|key| {
                let ratio = result["median"][key].as_f64()? / baseline["median"][key].as_f64()?;
                ratio.is_finite().then(|| format!("{}×", number(ratio)))
            });
        }
    }
    table + "\n"
}

/// Formats the lowest and highest value of a measure, if there were several rounds.
fn range(result: &Value, key: &str) -> Option<String> {
    let mut values: Vec<_> = list(&result["rounds"]).iter().filter_map(|round| round[key].as_f64()).collect();
    values.sort_by(f64::total_cmp);
    let [lowest, .., highest] = values[..] else { return None };
    Some(format!(" ({} to {})", number(lowest), number(highest)))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> String {
    match value.as_f64() {
        Some(large) if large >= 1_000.0 => number(large),
        _ => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Case, Contestant, EVENTS_PER_SECOND, Report};

    #[test]
    fn ratios_compare_variants_of_the_same_case() {
        let (near, far) = (Case { name: "near", about: "no delay" }, Case { name: "far", about: "10 ms" });
        let result = |contestant: &Contestant, case: Case, rates: &[f64]| {
            let runs = rates.iter().map(|rate| vec![(EVENTS_PER_SECOND, *rate)]).collect();
            (Contestant { case: Some(case), ..contestant.clone() }, runs)
        };
        let (ours, bare) = (Contestant::new("ours", "the relay").against(&["bare"]), Contestant::new("bare", "a loop"));
        let mut report = Report::new("A title", "About it.");
        report.record_setting("window", 2000);
        report.results =
            vec![result(&bare, near, &[900.0]), result(&bare, far, &[300.0, 100.0]), result(&ours, far, &[100.0])];
        let page = markdown(&report.json());
        let expected = "### `far`: 10 ms\n\n| variant | events/s |\n|---|---|\n\
            | `bare` | 200 (100 to 300) |\n| `ours` | 100 |\n| `ours` / `bare` | 0.50× |\n\n\
            - `bare`: a loop.\n- `ours`: the relay.\n\nSettings: window 2,000.";
        assert!(page.contains(expected), "{page}");
    }
}
