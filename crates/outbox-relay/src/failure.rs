//! Why a command did not do what it was asked, and with which exit code that ends.

use std::error::Error;

use crate::cli::args::Output;
use crate::settings::Problem;

/// The command failed.
pub(crate) const EXIT_FAILED: u8 = 1;
/// It was called wrongly, or the configuration can't be used.
pub(crate) const EXIT_USAGE: u8 = 2;

#[derive(Debug)]
pub(crate) enum Failure {
    /// Exit 2: everything that is wrong with the configuration.
    Config(Vec<Problem>),
    /// Exit 2: what is wrong with the call or its input.
    Usage(String),
    /// Exit 1: what went wrong, with its causes, on one line.
    Failed(String),
}

impl Failure {
    /// Exit 1, with all causes of an error.
    pub(crate) fn failed(error: &(dyn Error + 'static)) -> Self {
        Self::Failed(with_causes(error))
    }

    pub(crate) const fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Usage(_) => EXIT_USAGE,
            Self::Failed(_) => EXIT_FAILED,
        }
    }

    /// The text for stderr.
    pub(crate) fn render(&self, output: Output) -> String {
        if output == Output::Json {
            let value = match self {
                Self::Config(problems) => serde_json::json!({ "error": "config", "problems": problems }),
                Self::Usage(text) => serde_json::json!({ "error": "usage", "message": text }),
                Self::Failed(text) => serde_json::json!({ "error": "failed", "message": text }),
            };
            return format!("{value}\n");
        }
        match self {
            Self::Config(problems) => {
                let count = problems.len();
                let noun = if count == 1 { "problem" } else { "problems" };
                let lines: String = problems.iter().map(|problem| format!("  {problem}\n")).collect();
                format!("error: {count} {noun} in the configuration\n{lines}")
            }
            Self::Usage(text) | Self::Failed(text) => format!("error: {text}\n"),
        }
    }
}

/// An error and its causes; what an outer text already says is not repeated.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = said(error);
    let mut cause = cause_of(error);
    while let Some(error) = cause {
        let message = said(error);
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = cause_of(error);
    }
    text
}

/// What the database said is the last cause: behind it stands the same once more, with the line of its own source, which
/// nobody here knows.
fn cause_of<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
    match error.downcast_ref::<sqlx::Error>() {
        Some(sqlx::Error::Database(_)) => None,
        _ => error.source(),
    }
}

fn said(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref::<sqlx::Error>() {
        Some(sqlx::Error::Database(refusal)) => format!("the database refuses: {}", refusal.message()),
        _ => error.to_string(),
    }
}
