//! `cargo xtask fuzz`: runs coverage-guided fuzzing on the input parsers.

use std::fs;

use crate::Outcome;
use crate::cargo::{cargo_tool, execute, root, share_lock};

const HELP: &str = "usage: cargo xtask fuzz [--minutes N] [TARGET]

  --minutes N  duration per target (default 3)
  TARGET       file name in tests/fuzz/targets, without the extension (default: all targets in turn)

Failing inputs are saved in tests/fuzz/artifacts. Reproduce each in a unit test before fixing it.";

/// An input that runs for longer than 60 s counts as a failure. The timeout allows for stalls on a loaded machine.
const INPUT_TIMEOUT: &str = "-timeout=60";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    let (mut minutes, mut named) = (3, None);
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        match argument.as_str() {
            "--minutes" => {
                let value = rest.next().and_then(|value| value.parse::<u32>().ok()).filter(|minutes| *minutes > 0);
                minutes = value.ok_or_else(|| format!("--minutes needs a positive integer\n\n{HELP}"))?;
            }
            target if !target.starts_with('-') && named.is_none() => named = Some(target),
            unknown => return Err(format!("unknown argument `{unknown}`\n\n{HELP}")),
        }
    }
    let known = targets()?;
    let chosen = match named {
        Some(target) if !known.iter().any(|known| known == target) => {
            return Err(format!("unknown target `{target}`; choose one of {}", known.join(", ")));
        }
        Some(target) => vec![target.to_owned()],
        None => known,
    };
    share_lock("tests/fuzz")?;
    for target in chosen {
        println!("== {target}: {minutes} min");
        let (found, seeds) = (format!("tests/fuzz/corpus/{target}"), format!("tests/fuzz/seeds/{target}"));
        fs::create_dir_all(root().join(&found)).map_err(|error| format!("can't create {found}: {error}"))?;
        // Run without sanitizers: they need a nightly compiler and detect bugs in unsafe code, which this project
        // forbids.
        let mut fuzz = cargo_tool("fuzz", &["run", "--fuzz-dir", "tests/fuzz", "--dev", "--sanitizer", "none"])?;
        fuzz.args([&target, &found, &seeds]).args(["--", INPUT_TIMEOUT]);
        execute(fuzz.arg(format!("-max_total_time={}", minutes * 60)))?;
    }
    Ok(())
}

/// Returns the sorted names of the fuzz targets.
fn targets() -> Outcome<Vec<String>> {
    let unreadable = |error| format!("can't read tests/fuzz/targets: {error}");
    let mut names = Vec::new();
    for entry in fs::read_dir(root().join("tests/fuzz/targets")).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name().to_string_lossy().into_owned();
        names.extend(name.strip_suffix(".rs").map(str::to_owned));
    }
    names.sort();
    Ok(names)
}
