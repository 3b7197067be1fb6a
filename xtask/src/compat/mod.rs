//! `cargo xtask compat`: runs the relay of the last release beside the current version.

mod release;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

pub(crate) use self::release::VERSION;
use self::release::{cached, failed, work_dir};
use crate::Outcome;
use crate::cargo::{cargo, execute};

/// The variable in which the tests find the released relay. If it is already set, the release is not built.
const BINARY_VARIABLE: &str = "OUTBOX_RELEASED_BIN";

/// The brokers with which the tests run the released relay.
const FEATURES: &str = "--features=cli,nats,redis,webhook";

const TESTS: &str = "test(/released::released_/)";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask compat".to_owned());
    }

    let binary = match env::var(BINARY_VARIABLE) {
        Ok(binary) => binary,
        Err(_) => cached(FEATURES, build_relay)?.join("outbox-relay").display().to_string(),
    };
    crate::test::run_with(
        &["--ignored", "-p", "outbox-relay", "-p", "outbox-tests", "-E", TESTS],
        &[(BINARY_VARIABLE, binary)],
    )
}

/// Returns a copy of the repository's directory `path` as it was in the last release.
pub(crate) fn released_directory(path: &str) -> Outcome<PathBuf> {
    cached(path, |checkout, copy| execute(Command::new("cp").arg("-R").arg(checkout.join(path).join(".")).arg(copy)))
}

fn build_relay(checkout: &Path, destination: &Path) -> Outcome {
    let target = work_dir().join("target");
    let mut build = cargo(&["build", "--locked", "--package=outbox-relay", "--bin=outbox-relay", FEATURES]);
    execute(build.arg("--target-dir").arg(&target).current_dir(checkout).env("CARGO_INCREMENTAL", "0"))?;

    let binary = target.join("debug/outbox-relay");
    fs::copy(&binary, destination.join("outbox-relay")).map(drop).map_err(failed("copy", &binary))
}
