//! Fuzzes admin API requests: any query and body produce either a valid request or a short error, and no request
//! selects all events by accident.

#![no_main]

use libfuzzer_sys::fuzz_target;

/// The maximum length of an error message, which is sent in the response and may be logged.
const MAX_BYTES: usize = 1024;

// The first line is the query string, and the rest is the body.
fuzz_target!(|data: &[u8]| {
    let end = data.iter().position(|byte| *byte == b'\n').unwrap_or(data.len());
    let body = data.get(end + 1..).unwrap_or_default();
    for error in outbox_relay::cli::fuzzing::request(&String::from_utf8_lossy(&data[..end]), body) {
        assert!(error.len() <= MAX_BYTES && !error.contains(char::is_control), "{error:?}");
    }
});
