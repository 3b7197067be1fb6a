//! `cargo xtask compat`: the compatibility checks that need builds of the earlier releases.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use outbox_services::REQUIRE_VARIABLE;

use crate::Outcome;
use crate::cargo::{bin_dir, cargo, execute, has_subcommand, nextest, root};
use crate::servers::{Purpose, Servers};

/// The version and commit of each release, and a filter for the tests that run its binary.
const RELEASES: [(&str, &str, &str); 2] =
    [("0.1.0", "e82dd5c", "test(/^released::/)"), ("0.1.1", "1d55605", "test(/^released::|::released_relay_/)")];

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask compat".to_owned());
    }
    // One checkout for all releases, so that their dependencies are compiled once.
    let checkout = bin_dir().with_file_name("releases");
    if !checkout.is_dir() {
        execute(Command::new("git").args(["clone", "--quiet", "--no-checkout"]).arg(root()).arg(&checkout))?;
    }
    execute(Command::new("git").args(["fetch", "--quiet"]).current_dir(&checkout))?;
    let servers = Servers::acquire(Purpose::Tests, None, &[])?;
    for (version, commit, tests) in RELEASES {
        println!("== release {version}");
        execute(Command::new("git").args(["checkout", "--quiet", commit]).current_dir(&checkout))?;
        execute(
            cargo(&["build", "--locked", "--package=outbox-relay", "--features=cli", "--target-dir=target"])
                .current_dir(&checkout),
        )?;
        let mut test = nextest()?;
        servers.set_environment(&mut test);
        test.env("OUTBOX_RELEASED_BIN", checkout.join("target/debug/outbox-relay")).env(REQUIRE_VARIABLE, "pg");
        execute(test.args(["--run-ignored=all", "--ignore-default-filter", "-E", tests]))?;
        check_api(&checkout)?;
    }
    Ok(())
}

fn check_api(release: &Path) -> Outcome {
    if !has_subcommand("semver-checks") {
        println!("the Rust API was not checked; run `cargo install cargo-semver-checks --locked`");
        return Ok(());
    }
    let mut check = cargo(&["semver-checks", "--all-features", "--release-type=minor", "--baseline-root"]);
    check.arg(release);
    // List the release's crates explicitly, because `--workspace` skips the unpublished test crates and fails on crates
    // added since the release.
    let crates = fs::read_dir(release.join("crates")).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in crates.map_err(|error| format!("can't list the crates in {}: {error}", release.display()))? {
        check.arg("--package").arg(entry.file_name());
    }
    // Share one build directory. By default, `cargo semver-checks` compiles the dependencies again for each crate and
    // each released version.
    execute(check.env("CARGO_BUILD_BUILD_DIR", bin_dir().with_file_name("semver-checks-build")))
}
