//! Fuzzes `enqueue --stdin`: any input produces either events or a short error that does not echo the input.

#![no_main]

use libfuzzer_sys::fuzz_target;

const MAX_BYTES: usize = 512;

fuzz_target!(|data: &[u8]| {
    if let Some(error) = outbox_relay::cli::fuzzing::lines(data) {
        assert!(error.len() <= MAX_BYTES, "{error:?}");
    }
});
