//! `cargo xtask test`: runs the tests against real services and verifies that every service was used.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use outbox_services::{CHECK, LEDGER_VARIABLE, REQUIRE_VARIABLE, install};

use crate::cargo::{bin_dir, cargo, execute, nextest};
use crate::database::take_major;
use crate::servers::{Purpose, Servers};
use crate::{Outcome, brokers, conformance, prerequisites};

/// Holds the path of the `outbox-relay` binary for tests.
pub(crate) const RELAY_VARIABLE: &str = "OUTBOX_RELAY_BIN";

/// Holds the directory of the workspace's binaries for tests.
pub(crate) const BIN_DIR_VARIABLE: &str = "OUTBOX_BIN_DIR";

/// Selects the long variants of the end-to-end tests.
const FULL_VARIABLE: &str = "OUTBOX_TEST_FULL";

/// Holds the number of relays to run wherever an end-to-end test would start one.
const RELAYS_VARIABLE: &str = "OUTBOX_TEST_RELAYS";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if arguments.iter().any(|argument| argument == "--unit") {
        let rest = arguments.iter().filter(|argument| *argument != "--unit");
        return execute(nextest()?.args(["--profile", "unit"]).args(rest));
    }
    let (major, mut filter) = take_major(arguments)?;
    let relays = take_relays(&mut filter)?;
    let full = filter.iter().position(|argument| argument == "--full").map(|at| filter.remove(at)).is_some();
    println!("== services");
    let servers = prerequisites::install(Servers::acquire(Purpose::Tests, major, &brokers::servers()))?;
    println!("== build");
    build()?;
    let ledger = Ledger::new()?;
    println!("== tests");
    let run_tests = |command: &mut Command| {
        servers.set_environment(command);
        set_binary_paths(command);
        command.env(REQUIRE_VARIABLE, required_services().join(",")).env(LEDGER_VARIABLE, &ledger.path);
        if full {
            command.env(FULL_VARIABLE, "1").env("NEXTEST_PROFILE", "full");
        }
        if let Some(relays) = relays {
            command.env(RELAYS_VARIABLE, relays.to_string());
        }
        execute(command)
    };
    let selection: Vec<&str> = filter.iter().map(String::as_str).collect();
    run_tests(nextest()?.args(full.then_some("--run-ignored=all")).args(&selection))?;
    if selection.is_empty() {
        println!("== documentation tests");
        run_tests(&mut cargo(&["test", "--doc", "--workspace", "--all-features"]))?;
    }
    println!("== publisher conformance");
    let recorded = ledger.text()?;
    let conformed = conformance::verify(&recorded, selection.is_empty(), full);
    println!("== services used");
    check_services(&recorded, selection.is_empty())?;
    conformed
}

/// The services that a complete run must use.
fn required_services() -> Vec<&'static str> {
    brokers::services().map(|service| service.test_key).collect()
}

/// Builds the binaries that tests run. Building them together with the tests unifies features once, so that no crate is
/// compiled twice.
pub(crate) fn build() -> Outcome {
    execute(&mut cargo(&["build", "--workspace", "--all-features", "--bins", "--tests"]))
}

/// Sets the environment variables that point a command to the workspace's binaries.
pub(crate) fn set_binary_paths(command: &mut Command) {
    let dir = bin_dir();
    command.env(RELAY_VARIABLE, dir.join("outbox-relay")).env(BIN_DIR_VARIABLE, dir);
}

/// Removes `--relays N` from the arguments and returns `N`.
fn take_relays(arguments: &mut Vec<String>) -> Outcome<Option<u32>> {
    let Some(at) = arguments.iter().position(|argument| argument == "--relays") else { return Ok(None) };
    let relays = arguments.get(at + 1).and_then(|value| value.parse().ok()).filter(|relays| (1..=9).contains(relays));
    let relays = relays.ok_or("--relays needs a number from 1 to 9")?;
    arguments.drain(at..at + 2);
    Ok(Some(relays))
}

/// A temporary file in which tests record the services that they used and conformance checks record their results.
struct Ledger {
    path: PathBuf,
}

impl Ledger {
    fn new() -> Outcome<Self> {
        let dir = install::make_base_dir().map_err(|error| error.to_string())?;
        let path = dir.join(format!("ledger-{}", std::process::id()));
        fs::write(&path, "").map_err(|error| format!("can't write {}: {error}", path.display()))?;
        Ok(Self { path })
    }

    fn text(&self) -> Outcome<String> {
        fs::read_to_string(&self.path).map_err(|error| format!("can't read {}: {error}", self.path.display()))
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        eprintln!("can't remove {}: {error}", path.display());
    }
}

/// Prints how many tests used each service. Fails if a test skipped a service, or if an unfiltered run left one unused.
fn check_services(ledger: &str, all_ran: bool) -> Outcome {
    let (report, problems) = summarize_services(ledger, all_ran);
    print!("{report}");
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}

fn summarize_services(ledger: &str, all_ran: bool) -> (String, Vec<String>) {
    let lines: BTreeSet<(&str, &str, &str)> = ledger
        .lines()
        .filter_map(|line| {
            let mut fields = line.splitn(3, '\t');
            Some((fields.next()?, fields.next()?, fields.next()?))
        })
        .filter(|line| line.0 != CHECK)
        .collect();
    let mut services: BTreeSet<&str> = lines.iter().map(|line| line.0).collect();
    services.extend(required_services());
    let (mut report, mut problems) = (String::new(), Vec::new());
    for service in services {
        let count = |what: &str| lines.iter().filter(|line| line.0 == service && line.1 == what).count();
        let (used, skipped) = (count("used"), count("skipped"));
        report.push_str(&format!("{service}: used by {used} tests, skipped by {skipped}\n"));
        if skipped > 0 {
            problems.push(format!("{skipped} tests skipped `{service}`"));
        }
        if used == 0 && all_ran {
            problems.push(format!("no test used `{service}`"));
        }
    }
    (report, problems)
}

#[cfg(test)]
mod tests {
    use super::{required_services, summarize_services, take_major, take_relays};

    #[test]
    fn unused_or_skipped_service_fails_the_run() {
        let others = required_services().into_iter().filter(|service| !["pg", "amqp"].contains(service));
        let others = others.map(|service| format!("{service}\tused\tc\n")).collect::<Vec<_>>().concat();
        let all = format!("pg\tused\ta\npg\tused\ta\namqp\tused\tb\n{others}");
        assert_eq!(summarize_services(&all, true).1, Vec::<String>::new());
        assert_eq!(summarize_services(&format!("pg\tused\ta\n{others}"), true).1, ["no test used `amqp`"]);
        assert_eq!(summarize_services("pg\tused\ta\n", false).1, Vec::<String>::new());
        assert_eq!(
            summarize_services("pg\tused\ta\namqp\tused\tb\nnats\tskipped\tc\n", false).1,
            ["1 tests skipped `nats`"]
        );
        assert!(summarize_services("pg\tused\ta\npg\tused\tb\n", true).0.contains("pg: used by 2 tests"));
    }

    #[test]
    fn parses_and_removes_pg_and_relays_options() {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(take_major(&words("a --pg 14 b")), Ok((Some(14), words("a b"))));
        assert_eq!(take_major(&words("a b")), Ok((None, words("a b"))));
        assert!(take_major(&words("--pg 9")).is_err());
        assert!(take_major(&words("--pg")).is_err());
        let mut rest = words("a --relays 3 b");
        assert_eq!((take_relays(&mut rest), take_relays(&mut words("a"))), (Ok(Some(3)), Ok(None)));
        assert_eq!(rest, words("a b"));
        assert!(take_relays(&mut words("--relays 0")).is_err() && take_relays(&mut words("--relays")).is_err());
    }
}
