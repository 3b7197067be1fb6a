//! Entry point for fuzzing the handling of server responses. Compiled only with the `fuzzing` feature.

use serde_json::Value;

use crate::batch::{self, Progress};
use crate::error::{Fault, classify, parse_denial};
use crate::response::{NO_RESPONDERS, Response, parse};

/// Parses the input as a JetStream response, a batch reply, a reply subject and a server error line.
///
/// # Panics
/// Panics if a response that contains an error is treated as an acknowledgement.
pub fn answer(payload: &[u8]) {
    for status in [None, Some(NO_RESPONDERS)] {
        check_batch_reply(status, payload);
        check_single_reply(status, payload);
    }

    let text = String::from_utf8_lossy(payload);
    let _ = batch::position(&text);
    let _ = parse_denial(&text);
}

/// Handles the input as the reply to the last message of a batch of three.
fn check_batch_reply(status: Option<u16>, payload: &[u8]) {
    let stored = Progress::new(3).on_reply(3, status, payload).map_or(0, |batch_result| batch_result.stored);
    assert!(stored <= 3 && (stored == 0 || !has_error(payload)), "a batch confirmed messages that were not stored");
}

fn check_single_reply(status: Option<u16>, payload: &[u8]) {
    match parse(status, payload) {
        Some(Response::Stored { .. }) => assert!(!has_error(payload), "an error was treated as an acknowledgement"),
        Some(Response::Error(api_error)) => drop(classify(Fault::JetStream(&api_error))),
        Some(Response::NoStream) | None => {}
    }
}

/// Reads untyped JSON, so that the verdict does not depend on the parsers under test.
fn has_error(payload: &[u8]) -> bool {
    let Ok(json) = serde_json::from_slice::<Value>(payload) else { return false };
    json.get("error").is_some_and(|error| !error.is_null())
}
