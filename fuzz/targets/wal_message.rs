//! Any content of a logical message: exactly one event or defect.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    outbox_pg::wal::fuzzing::message(data);
});
