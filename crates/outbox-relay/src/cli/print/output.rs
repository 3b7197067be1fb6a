//! Text and JSON output.

use std::io::{IsTerminal as _, Write as _};

use clap::ValueEnum;
use serde::Serialize;

use super::program;
use crate::admin::escape;
use crate::admin::failure::CommandError;

/// How much of a payload or of an event's headers a terminal gets: about one screen.
const MAX_TERMINAL_CHARS: usize = 4_000;

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    Text,
    /// One JSON value on a single line
    Json,
}

/// Prints a result: its text, or its JSON on one line.
pub(crate) fn print(output: Output, text: &str, json: &impl Serialize) -> Result<(), CommandError> {
    let line = match output {
        Output::Text if text.is_empty() || text.ends_with('\n') => text.to_owned(),
        Output::Text => format!("{text}\n"),
        Output::Json => {
            let json = serde_json::to_string(json).map_err(|error| CommandError::failed(&error))?;
            escape::json(&json) + "\n"
        }
    };
    write(line.as_bytes())
}

/// Like [`print`], for a report whose hints name commands.
pub(crate) fn print_report(output: Output, text: &str, json: &impl Serialize) -> Result<(), CommandError> {
    print(output, &program::add_flags_to_commands(text), json)
}

/// Prints a part of a report that exists only in text output.
pub(crate) fn print_text(text: &str) -> Result<(), CommandError> {
    print_report(Output::Text, text, &())
}

/// Prints a result that exists only in JSON output.
pub(crate) fn print_json(json: &impl Serialize) -> Result<(), CommandError> {
    print(Output::Json, "", json)
}

/// Shortens a payload or headers if stdout is a terminal.
pub(crate) fn fit_terminal(text: &str) -> String {
    if std::io::stdout().is_terminal() { shorten(text) } else { text.to_owned() }
}

fn shorten(text: &str) -> String {
    match text.char_indices().nth(MAX_TERMINAL_CHARS) {
        Some((end, _)) => {
            format!("{}… ({} more bytes; redirect the output to get them)", &text[..end], text.len() - end)
        }
        None => text.to_owned(),
    }
}

/// Writes bytes to stdout unchanged.
pub(crate) fn write(bytes: &[u8]) -> Result<(), CommandError> {
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(bytes)
        .and_then(|()| stdout.flush())
        .map_err(|error| CommandError::Failed(format!("the result could not be written to stdout: {error}")))
}

/// Formats a failure for stderr.
pub(crate) fn render_failure(failure: &CommandError, output: Output) -> String {
    match output {
        Output::Text => program::add_flags_to_commands(&failure_text(failure)),
        Output::Json => escape::json(&failure_json(failure).to_string()) + "\n",
    }
}

fn failure_json(failure: &CommandError) -> serde_json::Value {
    let (kind, message) = match failure {
        CommandError::Config(problems) => return serde_json::json!({ "error": "config", "problems": problems }),
        CommandError::Usage(text) => ("usage", text),
        CommandError::Failed(text) => ("failed", text),
        CommandError::NotIdle(text) => ("not_idle", text),
        CommandError::Unhealthy(_, text) => ("unhealthy", text),
    };

    serde_json::json!({ "error": kind, "message": program::add_flags_to_commands(message) })
}

fn failure_text(failure: &CommandError) -> String {
    match failure {
        CommandError::Config(problems) => {
            let count = problems.len();
            let noun = if count == 1 { "problem" } else { "problems" };
            let lines: String = problems.iter().map(|problem| format!("  {problem}\n")).collect();
            format!("error: {count} {noun} in the configuration\n{lines}")
        }
        CommandError::Usage(text)
        | CommandError::Failed(text)
        | CommandError::NotIdle(text)
        | CommandError::Unhealthy(_, text) => {
            format!("error: {text}\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_cut_between_characters() {
        let fitting = "ü".repeat(MAX_TERMINAL_CHARS);
        assert_eq!(shorten(&fitting), fitting);

        let shortened = shorten(&format!("{fitting}üa"));
        assert_eq!(shortened, format!("{fitting}… (3 more bytes; redirect the output to get them)"));
    }
}
