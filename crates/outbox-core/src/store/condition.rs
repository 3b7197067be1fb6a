//! The health of a route as seen by one relay, which is stored in the database for operators.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::publishing::error::sanitize;

/// The maximum length of each text field, in bytes. Kept short because the condition is written with every lease
/// renewal.
const MAX_TEXT_BYTES: usize = 400;

/// A relay's view of a route, including anything that delays delivery. Stored with each lease renewal.
///
/// The JSON field names are stable.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// How this relay's routes or destinations differ from those of the active relays, if that keeps it on standby.
    pub difference: Option<String>,
    /// The current database error, if any.
    pub database_error: Option<String>,
    /// The circuit breaker state, or `None` until the destination has been checked.
    pub breaker: Option<BreakerState>,
    /// Whole seconds since the destination last changed between failing and healthy.
    pub destination_seconds: u64,
    /// The error that pauses the whole destination.
    pub destination_error: Option<String>,
    /// How many topics are paused.
    pub paused_topics: u64,
    /// The name of one of the paused topics, and why it is paused.
    pub paused_topic: Option<String>,
    /// Whether the relay is listening for commit notifications; `None` if it is configured to poll.
    pub listener_up: Option<bool>,
}

impl Condition {
    /// Returns a copy whose texts are [shortened](shorten).
    pub(crate) fn shortened(&self) -> Self {
        let mut short = self.clone();
        shorten(&mut short.difference);
        shorten(&mut short.database_error);
        shorten(&mut short.destination_error);
        shorten(&mut short.paused_topic);
        short
    }

    /// Parses JSON, using defaults for missing fields. Returns `None` if it is unreadable, as a newer relay's may be.
    #[must_use]
    pub fn from_json(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }
}

/// The state of a destination's circuit breaker. Metrics report the numeric value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BreakerState {
    /// Events are published normally.
    Closed = 0,
    /// A probe, which tests whether the destination has recovered, is in flight.
    HalfOpen = 1,
    /// The destination is failing. Nothing is sent until the next probe tests whether it has recovered.
    Open = 2,
}

impl BreakerState {
    /// Returns the stable, lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::HalfOpen => "half-open",
            Self::Open => "open",
        }
    }
}

/// Makes each text one line of at most [`MAX_TEXT_BYTES`]. `texts` may be a list or an `Option`.
pub(crate) fn shorten<'a>(texts: impl IntoIterator<Item = &'a mut String>) {
    for text in texts {
        *text = sanitize(std::mem::take(text), MAX_TEXT_BYTES);
    }
}

/// Serializes to JSON in which every non-ASCII character is a `\u` escape.
pub(crate) fn ascii_json(value: &impl Serialize) -> String {
    // Serialization cannot fail: the values contain only strings, numbers, booleans, lists and a unit enum.
    let json = serde_json::to_string(value).unwrap_or_else(|_| "{}".to_owned());

    let mut ascii = String::with_capacity(json.len());
    for character in json.chars() {
        if character.is_ascii() {
            ascii.push(character);
        } else {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let _ = write!(ascii, "\\u{unit:04x}"); // writing to a String can't fail
            }
        }
    }

    ascii
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_survives_a_json_round_trip_except_that_long_errors_are_cut_to_one_line() {
        let error = format!("odmówiono 🙈\n\"{}\"", "ż".repeat(5000));
        let condition = Condition {
            breaker: Some(BreakerState::HalfOpen),
            destination_error: Some(error),
            paused_topics: 2,
            listener_up: Some(false),
            ..Condition::default()
        };
        let json = ascii_json(&condition.shortened());
        assert!(json.is_ascii() && json.len() < 2_000 && !json.contains("\\n"), "{json}");
        assert!(json.contains(r#""breaker":"half-open""#), "{json}");
        let read = Condition::from_json(&json).unwrap();
        let error = read.destination_error.clone().unwrap();
        assert!(error.starts_with("odmówiono 🙈 \"ż") && error.ends_with("ż...") && error.len() <= MAX_TEXT_BYTES);
        assert_eq!(Condition { destination_error: condition.destination_error.clone(), ..read }, condition);
        assert_eq!(Condition::from_json(r#"{"of": "the future"}"#), Some(Condition::default()));
        assert_eq!(Condition::from_json(r#"{"breaker": "melted"}"#), None);
    }
}
