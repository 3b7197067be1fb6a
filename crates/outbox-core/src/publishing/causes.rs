//! Prints an error with its causes, or a panic.

use std::any::Any;
use std::error::Error;

/// Iterates over an error and its sources.
pub fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Joins the messages of an error and its causes, omitting those that an outer message already includes.
pub fn join_causes(messages: impl Iterator<Item = impl ToString>) -> String {
    let mut messages = messages.map(|message| message.to_string());
    let mut joined = messages.next().unwrap_or_default();

    for message in messages {
        if !joined.contains(&message) {
            joined.push_str(": ");
            joined.push_str(&message);
        }
    }

    joined
}

/// Returns the message of a caught panic.
pub fn panic_text(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "no message".to_owned()
    }
}
