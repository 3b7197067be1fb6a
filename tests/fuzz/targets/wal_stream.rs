//! Fuzzes the replication stream parser: framing, `pgoutput` decoding and row mapping.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    outbox_pg::wal::fuzzing::stream(data);
});
