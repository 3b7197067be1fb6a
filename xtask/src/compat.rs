//! `cargo xtask compat`: the compatibility checks that need a build of the last release.

use std::process::Command;

use outbox_services::REQUIRE_VARIABLE;

use crate::Outcome;
use crate::cargo::{bin_dir, cargo, has_subcommand, must, nextest, root};
use crate::servers::{Purpose, Servers};

/// The commit of release 0.1.0.
const RELEASE: &str = "e82dd5c";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask compat".to_owned());
    }
    let checkout = bin_dir().with_file_name(format!("release-{RELEASE}"));
    if !checkout.is_dir() {
        must(Command::new("git").args(["clone", "--quiet", "--no-checkout"]).arg(root()).arg(&checkout))?;
    }
    must(Command::new("git").args(["checkout", "--quiet", RELEASE]).current_dir(&checkout))?;
    must(
        cargo(&["build", "--locked", "--package=outbox-relay", "--features=cli", "--target-dir=target"])
            .current_dir(&checkout),
    )?;
    let (servers, mut test) = (Servers::acquire(Purpose::Tests, None, &[])?, nextest()?);
    servers.lead(&mut test);
    test.env("OUTBOX_RELEASED_BIN", checkout.join("target/debug/outbox-relay")).env(REQUIRE_VARIABLE, "pg");
    must(test.args(["--run-ignored=all", "-E", "test(/^released::/)"]))?;
    if !has_subcommand("semver-checks") {
        println!("the Rust API was not checked; run `cargo install cargo-semver-checks --locked`");
        return Ok(());
    }
    must(&mut cargo(&[
        "semver-checks",
        "--workspace",
        "--all-features",
        "--release-type=minor",
        "--baseline-rev",
        RELEASE,
    ]))
}
