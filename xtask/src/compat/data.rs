//! Runs each release's programs beside the current version, and upgrades the data that they create.

use std::fs;
use std::path::Path;

use super::release::{Release, build_command, copy, failed, recreate_dir, work_dir};
use crate::Outcome;
use crate::cargo::execute;

/// A program that is built as an example of the released `outbox-consumer`.
const CONSUMER: &str = include_str!("../../../crates/outbox-consumer/tests/released/consumer.rs");

/// The brokers with which the end-to-end tests run a released relay.
const END_TO_END_FEATURES: &str = "--features=outbox-relay/nats,outbox-relay/webhook";

const END_TO_END_TESTS: &str = "package(outbox-tests) & test(/released::released_/)";

pub(super) fn check(releases: &[Release]) -> Outcome {
    for release in releases {
        println!("== data of release {}", release.version);
        let consumer = if release.has_consumer { CONSUMER } else { "" };
        let features = if release.runs_end_to_end { END_TO_END_FEATURES } else { "" };
        let inputs = format!("{consumer}{features}");
        let programs = release.cached(&inputs, |checkout, programs| build(release, checkout, programs))?;
        let path = |name: &str| programs.join(name).display().to_string();
        // Select the same packages for every release, so that the tests are built once.
        crate::test::run_with(
            &["--ignored", "-p", "outbox-relay", "-p", "outbox-consumer", "-p", "outbox-tests", "-E", &filter(release)],
            &[("OUTBOX_RELEASED_BIN", path("outbox-relay")), ("OUTBOX_RELEASED_CONSUMER", path("consumer"))],
        )?;
    }
    Ok(())
}

fn filter(release: &Release) -> String {
    let in_crates = format!("({}) - package(outbox-tests)", release.tests);
    // Positions and mappings came after the first release that runs end to end.
    let too_new = if release.version == "0.1.4" { " - test(/_positions_/)" } else { "" };
    if release.runs_end_to_end { format!("({in_crates}) | ({END_TO_END_TESTS}{too_new})") } else { in_crates }
}

fn build(release: &Release, checkout: &Path, programs: &Path) -> Outcome {
    let target = work_dir().join("data");
    let arguments = ["build", "--package=outbox-relay", "--features=outbox-relay/cli", "--bin=outbox-relay"];
    let mut command = build_command(&arguments, checkout, &target);
    command.args(release.runs_end_to_end.then_some(END_TO_END_FEATURES));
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
