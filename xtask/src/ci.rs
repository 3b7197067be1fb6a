//! `cargo xtask ci`: runs the checks that every change must pass, cheapest first. It stops at the first failure, and
//! `--from` resumes at a given step.

use std::ffi::OsStr;
use std::process::Command;
use std::time::Instant;

use outbox_services::install::POSTGRES_MAJORS;

use crate::brokers::{self, BROKERS, Chaos};
use crate::cargo::{bin_dir, cargo, execute, has_subcommand, share_lock};
use crate::{Outcome, chaos, compat, demo, dist, drivers, fuzz, scripts, test, tidy};

/// Feature sets of `outbox-relay` that `--full` lints separately, in addition to each crate's default features. Each
/// set needs a rebuild, so without `--full`, `ci` relies on the dependency rules of `tidy` instead.
const RELAY_FEATURES: [&str; 6] = ["", "postgres", "admin", "cli", "traces", "cli,traces"];

/// Arguments for the end-to-end tests that must also pass with three relays.
const THREE_RELAY_TESTS: &str = "--relays 3 --run-ignored=all -E \
    package(outbox-tests)&test(/^(delivery::(order|atomicity|retries|names_and_ids)\
    |failures::(relay_kills|outages)|brokers::(rabbitmq|bad_events))::/)";

/// A nextest filter for the tests of `outbox-pg`, without the model checks, which use no server.
const STORE_TESTS: &str = "-E package(outbox-pg)&!test(/^(doorbell::state|reader::cursor|reader::watermark)::/)";

/// A nextest filter for the extended tests, without the slowest ones. `--full` runs those too.
const EXTENDED_TESTS: &str = "-E !default()&!test(/^(consumers::moving|chaos::fan_out)::|^outages::three_broker_kills\
    |_third_of_the_seed_range$|^console_works_in_a_browser|^consumers::chaos::ledger_is_exact_on_(kafka|rabbitmq|redis)/)";

/// Optional Cargo subcommands for `--full`, and what each one checks.
const OPTIONAL_TOOLS: [(&str, &str); 4] = [
    ("deny", "dependency licences, bans and sources"),
    ("fuzz", "fuzzing of the input parsers"),
    ("hack", "every subset of features"),
    ("semver-checks", "breaking changes to the public API"),
];

/// The checks that `ci` cannot perform. `--full` lists them at the end, so that they are not assumed to have passed.
const NEVER_CHECKED: [&str; 2] = [
    "the minimum Rust version in `rust-version`: only the installed compiler is used",
    "security advisories: their database would have to be downloaded",
];

pub(crate) fn run(arguments: &[String]) -> Outcome {
    let (full, from) = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => (false, None),
        ["--full"] => (true, None),
        ["--from", step] => (false, Some(step)),
        ["--full", "--from", step] => (true, Some(step)),
        _ => return Err("usage: cargo xtask ci [--full] [--from STEP]".to_owned()),
    };
    if from.is_some() {
        // Later steps need the binaries that the skipped steps would have built.
        test::build()?;
    }
    let mut steps = Steps { from: from.map(str::to_owned), done: Vec::new() };
    let checked = steps.run_all(full);
    steps.report();
    match steps.from {
        Some(step) => Err(format!("unknown step `{step}`; the steps are listed above")),
        None => checked,
    }
}

/// Runs the CI steps and records their durations.
struct Steps {
    /// The step to resume at. Earlier steps are skipped.
    from: Option<String>,
    /// The name and duration in seconds of each step that has run.
    done: Vec<(String, u64)>,
}

impl Steps {
    fn run_all(&mut self, full: bool) -> Outcome {
        self.step("format", || execute(&mut cargo(&["fmt", "--all", "--check"])))?;
        self.step("tidy", || tidy::run(&[]))?;
        self.step("console scripts", scripts::lint)?;
        self.step("Java source", || outbox_services::debezium::lint().map_err(|error| error.to_string()))?;
        self.step("clippy, all features", || clippy(&["--workspace", "--all-features"]))?;
        let (oldest, newest) = (*POSTGRES_MAJORS.start(), *POSTGRES_MAJORS.end());
        let tests = format!("--pg {newest} {}", if full { "--full" } else { "" });
        self.step(&format!("tests on PostgreSQL {newest}"), || run_tests(&tests))?;
        if !full {
            self.step("deployment, browser and slow tests", || run_tests(&format!("--pg {newest} {EXTENDED_TESTS}")))?;
        }
        for broker in demos(full) {
            self.step(&format!("demo on {broker}"), || {
                demo::run_built(&words(&format!("--broker {broker} --events 2000")))
            })?;
        }
        if full {
            self.step("demo with the relay killed four times", || {
                demo::run_built(&words("--broker rabbitmq --kill 4 --events 8000"))
            })?;
            self.step("demo with capture", || demo::run_built(&words("--capture --kill 2 --events 2000")))?;
            self.step("tests with three relays", || run_tests(THREE_RELAY_TESTS))?;
            for broker in BROKERS.iter().filter(|broker| broker.chaos == Chaos::InFullCi).map(|broker| broker.name) {
                let seeds = format!("--minutes 1 --seeds 10 --broker {broker}");
                self.step(&format!("chaos on {broker}, ten seeds"), || chaos::run(&words(&seeds)))?;
            }
        }
        // The store tests cover the differences between PostgreSQL versions. `--full` also runs the whole suite on the
        // oldest version.
        let majors = if full { oldest..=newest - 1 } else { oldest..=oldest };
        for major in majors {
            let is_short = !(full && major == oldest);
            let (filter, what) = if is_short { (STORE_TESTS, " (store only)") } else { ("", "") };
            self.step(&format!("tests on PostgreSQL {major}{what}"), || run_tests(&format!("--pg {major} {filter}")))?;
        }
        if full {
            self.step(&format!("long capture tests on PostgreSQL {oldest}"), || {
                run_tests(&format!("--pg {oldest} --full -E binary_id(outbox-pg::wal)"))
            })?;
        }
        self.step("documentation", || {
            let mut doc = cargo(&["doc", "--workspace", "--all-features", "--no-deps"]);
            if !full {
                // `--examples` enables the features of dev-dependencies, so Cargo reuses the crates that clippy checked.
                doc.args(["--lib", "--examples"]);
            }
            execute(doc.env("RUSTDOCFLAGS", "-D warnings"))
        })?;
        if full { self.run_full() } else { Ok(()) }
    }

    fn run_full(&mut self) -> Outcome {
        let packages = dist::package_arguments();
        self.step("clippy, default features", || clippy(&packages))?;
        for features in RELAY_FEATURES {
            self.step_features(features)?;
        }
        // The library and the binary must each compile with any single broker.
        for broker in brokers::names() {
            for features in [broker.to_owned(), format!("cli,{broker}")] {
                self.step_features(&features)?;
            }
        }
        self.step("clippy, outbox-rabbitmq with `tls`", || clippy(&["-p", "outbox-rabbitmq", "--features", "tls"]))?;
        for broker in demos(true) {
            self.step(&format!("demo on {broker}, with a custom relay"), || {
                demo::run_built(&words(&format!("--broker {broker} --custom-relay --events 2000")))
            })?;
        }
        self.step("clippy, examples without a broker", || clippy(&["-p", "outbox-examples"]))?;
        // Checks only that the benchmark runs, using the debug build from the test step.
        self.step("benchmark, a smoke run", || execute(Command::new(bin_dir().join("bench")).arg("--quick")))?;
        self.step("release archives", || dist::run(&[]))?;
        // Building each crate from its package verifies that the package includes every file it needs.
        self.step("packages", || execute(cargo(&["package", "--allow-dirty", "--quiet"]).args(&packages)))?;
        self.step("installation from packages and Git", || dist::install::run(&[]))?;
        self.step("diesel-async, SeaORM and sqlx 0.8", || drivers::run(&[]))?;
        self.step("compatibility with earlier releases", || compat::run(&[]))?;
        self.step("TLS with two crypto providers in one application", two_providers)?;
        if has_subcommand("deny") {
            self.step("dependencies", || execute(&mut cargo(&["deny", "check", "licenses", "bans", "sources"])))?;
        }
        if has_subcommand("fuzz") {
            self.step("fuzzing, a minute each", || fuzz::run(&words("--minutes 1")))?;
        }
        if has_subcommand("hack") {
            let powerset = ["hack", "check", "--feature-powerset", "-p", "outbox-relay"];
            self.step("every subset of features", || execute(&mut cargo(&powerset)))?;
        }
        for (tool, adds) in OPTIONAL_TOOLS {
            if !has_subcommand(tool) {
                println!("not checked: {adds} (`cargo-{tool}` is not installed)");
            }
        }
        for what in NEVER_CHECKED {
            println!("not checked: {what}");
        }
        Ok(())
    }

    fn step_features(&mut self, features: &str) -> Outcome {
        let arguments = ["-p", "outbox-relay", "--no-default-features", "--features", features];
        self.step(&format!("clippy, outbox-relay with `{features}`"), || clippy(&arguments))
    }

    fn step(&mut self, name: &str, work: impl FnOnce() -> Outcome) -> Outcome {
        println!("\n==== {name}");
        if self.from.as_ref().is_some_and(|from| from != name) {
            println!("skipped");
            return Ok(());
        }
        self.from = None;
        let started = Instant::now();
        let outcome = work();
        self.done.push((name.to_owned(), started.elapsed().as_secs()));
        outcome.map_err(|problem| format!("{name}: {problem}"))
    }

    fn report(&self) {
        println!("\n==== durations");
        for (name, seconds) in &self.done {
            println!("{seconds:>5} s  {name}");
        }
    }
}

/// The values of `--broker` to run the demo with.
fn demos(full: bool) -> impl Iterator<Item = &'static str> {
    let selected = BROKERS.iter().filter(move |broker| full || broker.demo_in_short_ci);
    std::iter::once("stdout").chain(selected.map(|broker| broker.name))
}

/// Builds and runs `tests/two-providers`, which is outside the workspace, with the workspace's dependency versions.
fn two_providers() -> Outcome {
    share_lock("tests/two-providers")?;
    execute(&mut cargo(&["fmt", "--check", "--manifest-path", "tests/two-providers/Cargo.toml"]))?;
    let mut run = cargo(&["run", "--manifest-path", "tests/two-providers/Cargo.toml"]);
    // Share the workspace's target directory, so that common dependencies are compiled once.
    execute(run.env("CARGO_TARGET_DIR", bin_dir().with_file_name("")))
}

/// In CI, a suite that cannot run is a failure.
fn run_tests(arguments: &str) -> Outcome {
    test::run(&words(&format!("--strict {arguments}")))
}

fn clippy(arguments: &[impl AsRef<OsStr>]) -> Outcome {
    execute(cargo(&["clippy", "--all-targets"]).args(arguments).args(["--", "-D", "warnings"]))
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
