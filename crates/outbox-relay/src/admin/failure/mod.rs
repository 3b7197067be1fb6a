//! Errors that end a command, and their exit codes.

pub(crate) mod problem;

use std::error::Error;

use outbox_core::unstable::join_causes;

use self::problem::InvalidInput;

pub(crate) const EXIT_FAILED: u8 = 1;
pub(crate) const EXIT_USAGE: u8 = 2;
const EXIT_NOT_IDLE: u8 = 3;

#[derive(Debug)]
pub(crate) enum CommandError {
    /// Invalid configuration.
    Config(Vec<InvalidInput>),
    /// Invalid arguments or input.
    Usage(String),
    /// A runtime failure with its causes, on one line.
    Failed(String),
    /// Why `run --until-idle` left events that are due.
    NotIdle(String),
    /// The exit code that `status --exit-code` has chosen, and why.
    Unhealthy(u8, String),
}

impl CommandError {
    pub(crate) fn failed(error: &(dyn Error + 'static)) -> Self {
        Self::Failed(with_causes(error))
    }

    pub(crate) const fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Usage(_) => EXIT_USAGE,
            Self::Failed(_) => EXIT_FAILED,
            Self::NotIdle(_) => EXIT_NOT_IDLE,
            Self::Unhealthy(code, _) => *code,
        }
    }

    /// Returns the text alone, for a list of results.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Config(problems) => problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "),
            Self::Usage(text) | Self::Failed(text) | Self::NotIdle(text) | Self::Unhealthy(_, text) => text.clone(),
        }
    }

    /// Prefixes a runtime failure with a description of the steps that had already completed.
    pub(crate) fn context(self, context: &str) -> Self {
        match self {
            Self::Failed(text) => Self::Failed(format!("{context}; {text}")),
            Self::NotIdle(text) => Self::NotIdle(format!("{context}: {text}")),
            other => other,
        }
    }
}

/// Formats an error and its causes, omitting those that an outer message already includes.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    join_causes(std::iter::successors(Some(error), |&error| cause_of(error)).map(message_of))
}

/// Returns the error's source, except for a PostgreSQL server error, whose source only repeats the message with a line
/// number in the server's code.
fn cause_of<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
    match error.downcast_ref::<sqlx::Error>() {
        Some(sqlx::Error::Database(_)) => None,
        _ => error.source(),
    }
}

fn message_of(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref::<sqlx::Error>() {
        Some(sqlx::Error::Database(error)) => format!("database error: {}", error.message()),
        _ => error.to_string(),
    }
}
