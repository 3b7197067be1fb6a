//! `cargo xtask ci`: runs named parts in turn and stops at the first failure.

mod features;
mod frameworks;
mod parts;

use self::parts::{FULL, Part, REQUIRED};
use crate::Outcome;
use crate::steps::step;

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if arguments == ["--list"] {
        // The GitHub workflow builds its matrix from this.
        println!("{}", serde_json::json!(FULL.iter().map(|part| part.0).collect::<Vec<_>>()));
        return Ok(());
    }
    let parts = select(arguments)?;
    parts.iter().try_for_each(|(name, run)| step(name, run))
}

fn select(arguments: &[String]) -> Outcome<Vec<&'static Part>> {
    let all: Vec<&Part> = REQUIRED.iter().chain(FULL).collect();
    let position = |name: &str| {
        all.iter().position(|part| part.0 == name).ok_or_else(|| {
            let names = all.iter().map(|part| part.0).collect::<Vec<_>>().join(", ");
            format!("unknown part `{name}`\nusage: cargo xtask ci [--full] [--from PART | PART...]\nparts: {names}")
        })
    };
    let rest: Vec<&str> = arguments.iter().map(String::as_str).filter(|argument| *argument != "--full").collect();
    let from = match rest[..] {
        [] => 0,
        ["--from", name] => position(name)?,
        _ => return rest.iter().map(|name| Ok(all[position(name)?])).collect(),
    };
    let is_full = rest.len() < arguments.len() || from >= REQUIRED.len();
    Ok(all[from..if is_full { all.len() } else { REQUIRED.len() }].to_vec())
}

#[cfg(test)]
mod tests {
    use super::{FULL, REQUIRED, select};
    use crate::words;

    #[test]
    fn parts_are_selected_by_tier_name_or_starting_point() {
        let names = |text| select(&words(text)).map(|parts| parts.iter().map(|part| part.0).collect::<Vec<_>>());
        assert_eq!(names(""), Ok(vec!["lint", "lint-frameworks", "tests", "demo", "rustdoc"]));
        assert_eq!(names("--from demo"), Ok(vec!["demo", "rustdoc"]));
        assert_eq!(names("--full clusters lint"), Ok(vec!["clusters", "lint"]));
        assert_eq!(names("--full").unwrap().len(), REQUIRED.len() + FULL.len());
        assert!(names("cluster").unwrap_err().contains("clusters"));
    }
}
