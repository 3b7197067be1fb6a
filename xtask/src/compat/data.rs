//! Runs each release's programs beside the current version, and upgrades the data that they create.

use std::fs;
use std::path::Path;

use super::release::{RELEASES, Release, build_command, copy, failed, recreate_dir, work_dir};
use crate::Outcome;
use crate::cargo::execute;

/// A program that is built as an example of the released `outbox-consumer`.
const CONSUMER: &str = include_str!("../../../crates/outbox-consumer/tests/released/consumer.rs");

pub(super) fn check() -> Outcome {
    for release in &RELEASES {
        println!("== data of release {}", release.version);
        let inputs = if release.has_consumer { CONSUMER } else { "" };
        let programs = release.cached(inputs, |checkout, programs| build(release, checkout, programs))?;
        let path = |name: &str| programs.join(name).display().to_string();
        // Select the same packages for every release, so that the tests are built once.
        crate::test::run_with(
            &["--ignored", "-p", "outbox-relay", "-p", "outbox-consumer", "-E", release.tests],
            &[("OUTBOX_RELEASED_BIN", path("outbox-relay")), ("OUTBOX_RELEASED_CONSUMER", path("consumer"))],
        )?;
    }
    Ok(())
}

fn build(release: &Release, checkout: &Path, programs: &Path) -> Outcome {
    let target = work_dir().join("data");
    let arguments = ["build", "--package=outbox-relay", "--features=outbox-relay/cli", "--bin=outbox-relay"];
    let mut command = build_command(&arguments, checkout, &target);
    if release.has_consumer {
        let examples = checkout.join("crates/outbox-consumer/examples");
        recreate_dir(&examples)?;
        fs::write(examples.join("consumer.rs"), CONSUMER).map_err(failed("write to", &examples))?;
        execute(command.args(["--package=outbox-consumer", "--example=consumer"]))?;
        copy("consumer", &target.join("debug/examples"), programs)?;
    } else {
        execute(&mut command)?;
    }
    copy("outbox-relay", &target.join("debug"), programs)
}
