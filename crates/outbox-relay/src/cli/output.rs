//! Text and JSON output.

use std::io::Write as _;

use clap::ValueEnum;
use serde::Serialize;

use crate::admin::escape;
use crate::admin::failure::Failure;

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    Text,
    /// One JSON value on a single line
    Json,
}

/// Prints a result: its text, or its JSON on one line.
pub(crate) fn print(output: Output, text: &str, json: &impl Serialize) -> Result<(), Failure> {
    let line = match output {
        Output::Text if text.is_empty() || text.ends_with('\n') => text.to_owned(),
        Output::Text => format!("{text}\n"),
        Output::Json => {
            let json = serde_json::to_string(json).map_err(|error| Failure::failed(&error))?;
            escape::json(&json) + "\n"
        }
    };
    write(line.as_bytes())
}

/// Writes bytes to stdout unchanged.
pub(crate) fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::Failed(format!("the result could not be written to stdout: {error}")))
}

/// Formats a failure for stderr.
pub(crate) fn render_failure(failure: &Failure, output: Output) -> String {
    if output == Output::Json {
        let value = match failure {
            Failure::Config(problems) => serde_json::json!({ "error": "config", "problems": problems }),
            Failure::Usage(text) => serde_json::json!({ "error": "usage", "message": text }),
            Failure::Failed(text) => serde_json::json!({ "error": "failed", "message": text }),
            Failure::NotIdle(text) => serde_json::json!({ "error": "not_idle", "message": text }),
        };
        return escape::json(&value.to_string()) + "\n";
    }
    match failure {
        Failure::Config(problems) => {
            let count = problems.len();
            let noun = if count == 1 { "problem" } else { "problems" };
            let lines: String = problems.iter().map(|problem| format!("  {problem}\n")).collect();
            format!("error: {count} {noun} in the configuration\n{lines}")
        }
        Failure::Usage(text) | Failure::Failed(text) | Failure::NotIdle(text) => format!("error: {text}\n"),
    }
}
