//! The parts of CI. Each builds what it needs, so that they can run on separate machines.

use std::process::Command;

use outbox_services::install::POSTGRES_MAJORS;

use super::{features, frameworks};
use crate::cargo::{bin_dir, build_binaries, cargo, cargo_tool, clippy, execute, output, share_lock};
use crate::{Outcome, brokers, chaos, chart, compat, demo, dist, drivers, fuzz, scripts, test, tidy, words};

/// A name and the checks that it stands for.
pub(super) type Part = (&'static str, fn() -> Outcome);

const OLDEST: u32 = *POSTGRES_MAJORS.start();
const NEWEST: u32 = *POSTGRES_MAJORS.end();

/// The parts that every change must pass.
pub(super) static REQUIRED: &[Part] = &[
    ("lint", lint),
    ("lint-frameworks", frameworks::lint),
    ("tests", || tests(NEWEST, "--ci")),
    ("demo", || demos(["--broker stdout", "--broker rabbitmq"].map(str::to_owned))),
    // `--examples` enables the features of dev-dependencies, so Cargo reuses the crates that clippy checked.
    ("rustdoc", || rustdoc(&["--lib", "--examples"])),
];

/// The parts that `--full` adds.
pub(super) static FULL: &[Part] = &[
    ("long-crates", || {
        tests(NEWEST, "--full -E !package(outbox-tests)-(package(outbox-relay)&test(::simulation::slow::))")
    }),
    ("simulations", || tests(NEWEST, "--full -p outbox-relay -E test(::simulation::slow::)")),
    ("long-brokers", || long("brokers|consumers|outboxes|queues")),
    ("long-database", || long("database|ownership")),
    ("long-delivery", || long("delivery")),
    ("long-failures", || long("failures")),
    ("long-performance", || long("performance")),
    ("long-wakeup", || long("wakeup")),
    ("long-operations", || long("adopt|chaos|manual|operations|procedures|security")),
    ("frameworks", || long("frameworks")),
    ("clusters", || long("clusters|debezium")),
    ("three-relays", || tests(NEWEST, THREE_RELAYS)),
    ("chaos-rabbitmq", || chaos::run(&words("--seeds 10 --broker rabbitmq"))),
    ("chaos-nats", || chaos::run(&words("--seeds 10 --broker nats"))),
    ("oldest-postgres", || tests(OLDEST, "--ci").and_then(|()| tests(OLDEST, "--full -p outbox-pg wal::"))),
    ("other-postgres", || (OLDEST + 1..NEWEST).try_for_each(|major| tests(major, "--ci -p outbox-pg"))),
    ("all-demos", all_demos),
    ("benchmarks", benchmarks),
    ("features", || features::check().and_then(|()| rustdoc(&[])).and_then(|()| default_rustdoc())),
    ("archives", || dist::run(&[]).and_then(|()| dist::run(&words("--assemble example.com/relay")))),
    // Building each crate from its package verifies that the package includes every file it needs.
    ("packages", || execute(cargo(&["package", "--allow-dirty", "--quiet"]).args(dist::package_arguments()))),
    ("install", || dist::install::run(&[])),
    ("drivers", || drivers::run(&[])),
    ("providers", providers),
    ("go-producer", scripts::compile_go_producer),
    ("compat", || compat::run(&[])),
    ("chart", chart::check),
    ("deny", || execute(&mut cargo_tool("deny", &["check", "licenses", "bans", "sources"])?)),
    ("fuzz", || fuzz::run(&words("--minutes 1"))),
];

/// The end-to-end tests that must also pass with three relays.
const THREE_RELAYS: &str = "--relays 3 --ignored -p outbox-tests -E \
    test(/^(delivery::(order|atomicity|retries|names_and_ids)|failures::(relay_kills|outages)|brokers::(rabbitmq|bad_events))::/)";

fn lint() -> Outcome {
    execute(&mut cargo(&["fmt", "--all", "--check"]))?;
    tidy::run(&[])?;
    scripts::lint()?;
    scripts::lint_shell_and_workflows()?;
    clippy(&["--workspace", "--all-features", "--all-targets"])
}

fn tests(pg_major: u32, arguments: &str) -> Outcome {
    test::run(&words(&format!("--strict --pg {pg_major} {arguments}")))
}

/// Runs the long variants of the end-to-end tests in these top-level modules.
fn long(modules: &str) -> Outcome {
    tests(NEWEST, &format!("--full -p outbox-tests -E test(/^({modules})::/)"))
}

fn demos(runs: impl IntoIterator<Item = String>) -> Outcome {
    build_binaries("outbox-relay")?;
    build_binaries("outbox-examples")?;
    runs.into_iter().try_for_each(|arguments| demo::run_built(&words(&format!("{arguments} --events 2000"))))
}

fn all_demos() -> Outcome {
    let brokers = std::iter::once("stdout").chain(brokers::demo_names());
    demos(brokers.flat_map(|broker| [format!("--broker {broker}"), format!("--broker {broker} --custom-relay")]))?;
    demo::run_built(&words("--broker rabbitmq --kill 4 --events 8000"))?;
    demo::run_built(&words("--capture --kill 2 --events 2000"))
}

/// Checks only that the benchmarks work, in a debug build.
fn benchmarks() -> Outcome {
    tests(NEWEST, "-p outbox-bench")?;
    build_binaries("outbox-relay")?;
    build_binaries("outbox-bench")?;
    execute(Command::new(bin_dir().join("bench")).arg("--quick"))
}

fn rustdoc(targets: &[&str]) -> Outcome {
    let mut doc = cargo(&["doc", "--workspace", "--all-features", "--no-deps"]);
    execute(doc.args(targets).env("RUSTDOCFLAGS", "-D warnings"))
}

/// With default features, a link to an optional item is dead.
fn default_rustdoc() -> Outcome {
    execute(cargo(&["doc", "-p", "outbox-relay", "--no-deps"]).env("RUSTDOCFLAGS", "-D warnings"))
}

/// Runs `tests/providers` with each choice of crypto providers, and with the workspace's dependency versions.
fn providers() -> Outcome {
    const MANIFEST: &str = "--manifest-path=tests/providers/Cargo.toml";
    share_lock("tests/providers")?;
    execute(&mut cargo(&["fmt", "--check", MANIFEST]))?;

    let tree = output(&mut cargo(&["tree", MANIFEST, "--features=ring", "--prefix=none"]))?;
    if tree.contains("aws-lc") {
        return Err("a service with the feature `ring` compiles aws-lc".into());
    }

    for features in ["defaults", "ring", "defaults,ring"] {
        // Share the workspace's target directory, so that common dependencies are compiled once.
        let mut build = cargo(&["build", MANIFEST, "--features", features]);
        execute(build.env("CARGO_TARGET_DIR", bin_dir().with_file_name("")))?;

        // The program creates this file.
        let trusted = bin_dir().join("providers.pem");
        let _ = std::fs::remove_file(&trusted);
        execute(Command::new(bin_dir().join("providers")).env("SSL_CERT_FILE", trusted))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn workflow_has_a_job_for_every_required_part() {
        let names: Vec<&str> = super::REQUIRED.iter().map(|part| part.0).collect();
        let matrix = format!("part: [{}]", names.join(", "));
        assert!(include_str!("../../../.github/workflows/ci.yml").contains(&matrix), "ci.yml needs `{matrix}`");
    }

    #[test]
    fn every_end_to_end_module_belongs_to_one_long_part() {
        let calls = include_str!("parts.rs").split("|| long(\"").skip(1);
        let mut named: Vec<&str> = calls.flat_map(|call| call.split('"').next().unwrap().split('|')).collect();
        named.sort_unstable();
        let lines = include_str!("../../../tests/it/main.rs").lines();
        let modules = lines.filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
        assert_eq!(named, modules.filter(|module| *module != "fixtures").collect::<Vec<_>>());
    }
}
