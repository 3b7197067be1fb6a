//! Fuzzes configuration loading: any file and environment variables produce either a configuration or an error.

#![no_main]

use libfuzzer_sys::fuzz_target;

// The input is the file, a `---` line, and then one `NAME=VALUE` variable per line.
fuzz_target!(|text: &str| {
    let (file, variables) = text.split_once("\n---\n").unwrap_or((text, ""));
    let variables: Vec<_> = variables.lines().filter_map(|line| line.split_once('=')).collect();
    assert!(!outbox_relay::cli::fuzzing::config(file, &variables).is_empty());
});
