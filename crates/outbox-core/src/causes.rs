//! Prints an error with its causes.

use std::error::Error;

/// Iterates over an error and its sources.
pub fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Joins the messages of an error and its causes, omitting those that an outer message already includes.
pub fn join_causes(messages: impl Iterator<Item = impl ToString>) -> String {
    let join = |text: String, message: String| if text.contains(&message) { text } else { text + ": " + &message };
    messages.map(|message| message.to_string()).reduce(join).unwrap_or_default()
}
