//! Fuzzes logical decoding messages: any content produces exactly one insertable row, and malformed content is kept as
//! that row's payload.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    outbox_pg::wal::fuzzing::message(data);
});
