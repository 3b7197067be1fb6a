//! Runs the fuzz targets' checks on their seed inputs, corrupting each byte in turn.

use std::fs;

use outbox_fixtures::tier::workload;
use outbox_pg::wal::fuzzing;

#[test]
fn corrupted_input_is_rejected_or_decoded_consistently() {
    for (target, check) in [("wal_stream", fuzzing::stream as fn(&[u8])), ("wal_message", fuzzing::message)] {
        for seed in fs::read_dir(format!("{}/../../tests/fuzz/seeds/{target}", env!("CARGO_MANIFEST_DIR"))).unwrap() {
            let mut input = fs::read(seed.unwrap().path()).unwrap();
            for index in (0..input.len()).step_by(workload(7, 1, 1)) {
                input[index] ^= 0x41;
                check(&input);
                input[index] ^= 0x41;
            }
        }
    }
}
