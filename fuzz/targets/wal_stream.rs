//! Any bytes from a replication connection: framing, `pgoutput` and row mapping.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    outbox_pg::wal::fuzzing::stream(data);
});
