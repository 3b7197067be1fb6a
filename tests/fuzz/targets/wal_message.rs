//! Fuzzes logical decoding messages: any content produces exactly one insertable row, and malformed content is kept as
//! that row's payload. The same input is also read as a column: through a JSON path, as an epoch time and as properties.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    outbox_pg::wal::fuzzing::message(data);
});
