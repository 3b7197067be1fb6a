//! Runs each fuzz target on its seeds and on a fixed set of mutations, without libFuzzer. `cargo xtask fuzz` runs the
//! coverage-guided search.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use outbox_fixtures::tier::workload;

/// The maximum number of bytes that one mutation inserts or removes.
const MAX_MUTATION_BYTES: usize = 16;

/// A stand-in for the `libfuzzer_sys` crate, which the targets import.
pub(crate) mod fuzzer {
    macro_rules! fuzz_target {
        (|$data:ident: &[u8]| $read:block) => {
            pub(crate) fn run($data: &[u8]) $read
        };
        (|$text:ident: &str| $read:block) => {
            pub(crate) fn run(data: &[u8]) {
                fn read($text: &str) $read
                if let Ok(text) = std::str::from_utf8(data) {
                    read(text);
                }
            }
        };
    }
    pub(crate) use fuzz_target;
}

/// Includes each file of `tests/fuzz/targets` as a module with a `run` function, and defines a test for it.
macro_rules! targets {
    ($($name:ident $file:literal $test:ident)*) => {$(
        #[allow(unused_attributes, reason = "each target starts with `#![no_main]`")]
        #[path = $file]
        mod $name;

        #[test]
        fn $test() {
            try_seeds(stringify!($name), $name::run);
        }
    )*};
}

targets! {
    answer "../../fuzz/targets/answer.rs" answer_target_survives_mutated_seeds
    config "../../fuzz/targets/config.rs" config_target_survives_mutated_seeds
    lines "../../fuzz/targets/lines.rs" lines_target_survives_mutated_seeds
    mapping "../../fuzz/targets/mapping.rs" mapping_target_survives_mutated_seeds
    message "../../fuzz/targets/message.rs" message_target_survives_mutated_seeds
    request "../../fuzz/targets/request.rs" request_target_survives_mutated_seeds
    topic "../../fuzz/targets/topic.rs" topic_target_survives_mutated_seeds
    url "../../fuzz/targets/url.rs" url_target_survives_mutated_seeds
    wal_message "../../fuzz/targets/wal_message.rs" wal_message_target_survives_mutated_seeds
    wal_stream "../../fuzz/targets/wal_stream.rs" wal_stream_target_survives_mutated_seeds
}

#[test]
fn every_fuzz_target_has_a_test() {
    let targets = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/targets")).unwrap();
    let names = targets.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let missing: Vec<_> = names.filter(|name| !include_str!("fuzz_targets.rs").contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

fn try_seeds(target: &str, run: fn(&[u8])) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target);
    let files = fs::read_dir(directory).unwrap();
    let mut seeds: Vec<Vec<u8>> = files.map(|entry| fs::read(entry.unwrap().path()).unwrap()).collect();
    seeds.sort();
    fastrand::seed(1);
    assert!(!seeds.is_empty(), "{target} has no seeds");
    for seed in &seeds {
        try_one(run, seed);
    }
    let mutations: usize = workload(100, 100, 300);
    for _ in 0..mutations {
        let mut input = any(&seeds).clone();
        for _ in 0..fastrand::usize(1..=4) {
            mutate(&mut input, any(&seeds));
        }
        try_one(run, &input);
    }
}

fn any(seeds: &[Vec<u8>]) -> &Vec<u8> {
    &seeds[fastrand::usize(..seeds.len())]
}

/// Replaces a byte, removes a range, or splices in a range from another seed.
fn mutate(input: &mut Vec<u8>, other: &[u8]) {
    let at = fastrand::usize(..=input.len());
    let end = input.len().min(at + fastrand::usize(..=MAX_MUTATION_BYTES));
    match fastrand::u8(..3) {
        0 if at < input.len() => input[at] = fastrand::u8(..),
        1 => drop(input.drain(at..end)),
        _ => {
            let from = fastrand::usize(..=other.len());
            let through = other.len().min(from + fastrand::usize(..=MAX_MUTATION_BYTES));
            drop(input.splice(at..end, other[from..through].iter().copied()));
        }
    }
}

fn try_one(run: fn(&[u8]), input: &[u8]) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(input))) {
        eprintln!("add this input to tests/fuzz/seeds: b\"{}\"", input.escape_ascii());
        resume_unwind(panic);
    }
}
