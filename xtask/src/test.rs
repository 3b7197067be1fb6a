//! `cargo xtask test`: runs the tests against real services, verifies that every available service was used, and lists the
//! suites that could not run.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use outbox_services::{CHECK, LEDGER_VARIABLE, REQUIRE_VARIABLE, SKIP_VARIABLE, install};

use crate::cargo::{bin_dir, cargo, execute, nextest};
use crate::database::take_major;
use crate::servers::{Purpose, Servers};
use crate::suites::{self, Missing};
use crate::{Outcome, brokers, conformance};

/// The environment variable that gives tests the path of the `outbox-relay` binary.
pub(crate) const RELAY_VARIABLE: &str = "OUTBOX_RELAY_BIN";

/// The environment variable that gives tests the directory of the workspace's binaries.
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
    let mut take_flag =
        |flag| filter.iter().position(|argument| argument == flag).map(|at| filter.remove(at)).is_some();
    let (full, strict) = (take_flag("--full"), take_flag("--strict"));
    println!("== services");
    let (mut required, missing_tools) = suites::install(full || !filter.is_empty());
    let skipped: Vec<&str> = missing_tools.iter().map(|missing| missing.key).collect();
    let (servers, mut missing) = Servers::acquire_available(Purpose::Tests, major, &brokers::servers())?;
    missing.extend(missing_tools);
    if strict && !missing.is_empty() {
        return Err(format!("these suites cannot run:\n{}", describe_missing(&missing, None)));
    }
    required.extend(required_services(&missing));
    println!("== build");
    build()?;
    let ledger = Ledger::new()?;
    println!("== tests");
    let run_tests = |command: &mut Command| {
        servers.set_environment(command);
        set_binary_paths(command);
        command.env(REQUIRE_VARIABLE, required.join(",")).env(SKIP_VARIABLE, skipped.join(","));
        command.env(LEDGER_VARIABLE, &ledger.path);
        if full {
            command.env(FULL_VARIABLE, "1").env("NEXTEST_PROFILE", "full");
        }
        if let Some(relays) = relays {
            command.env(RELAYS_VARIABLE, relays.to_string());
        }
        execute(command)
    };
    let selection: Vec<&str> = filter.iter().map(String::as_str).collect();
    // When the user gives a test filter, also search the extended tests that nextest's default profile leaves out.
    let searches_all = !full && !selection.is_empty();
    let flags = [full.then_some("--run-ignored=all"), searches_all.then_some("--ignore-default-filter")];
    run_tests(nextest()?.args(flags.into_iter().flatten()).args(&selection))?;
    if selection.is_empty() {
        println!("== documentation tests");
        run_tests(&mut cargo(&["test", "--doc", "--workspace", "--all-features"]))?;
    }
    println!("== publisher conformance");
    let recorded = ledger.text()?;
    let conformed = conformance::verify(&recorded, selection.is_empty() && missing.is_empty(), full);
    println!("== services used");
    let (report, problems) = summarize_services(&recorded, selection.is_empty(), &missing);
    print!("{report}");
    if !missing.is_empty() {
        print!(
            "== suites not run; the summary above counts their tests as passed\n{}",
            describe_missing(&missing, Some(&recorded))
        );
    }
    if problems.is_empty() { conformed } else { Err(problems.join("; ")) }
}

/// The services that a complete run must use.
fn required_services(missing: &[Missing]) -> Vec<&'static str> {
    let keys = brokers::services().map(|service| service.test_key);
    keys.filter(|key| missing.iter().all(|missing| missing.key != *key)).collect()
}

/// Names each suite and what it needs. With the `ledger` of a run, also counts the tests that were skipped.
fn describe_missing(missing: &[Missing], ledger: Option<&str>) -> String {
    let describe = |Missing { name, key, needs, cause }: &Missing| {
        let prefix = format!("{key}\tskipped\t");
        let count =
            |ledger: &str| ledger.lines().filter(|line| line.starts_with(&prefix)).collect::<BTreeSet<_>>().len();
        let tests = ledger.map(|ledger| format!(" ({} tests)", count(ledger))).unwrap_or_default();
        format!("{name}{tests}: needs {needs}\n    {}\n", cause.lines().next().unwrap_or_default())
    };
    missing.iter().map(describe).collect()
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

/// Returns a summary of how many tests used each service, and a list of problems: tests that skipped a service that is
/// not listed in `missing`, and services that an unfiltered run never used.
fn summarize_services(ledger: &str, all_ran: bool, missing: &[Missing]) -> (String, Vec<String>) {
    let lines: BTreeSet<(&str, &str, &str)> = ledger
        .lines()
        .filter_map(|line| {
            let mut fields = line.splitn(3, '\t');
            Some((fields.next()?, fields.next()?, fields.next()?))
        })
        .filter(|line| line.0 != CHECK)
        .collect();
    let mut services: BTreeSet<&str> = lines.iter().map(|line| line.0).collect();
    services.extend(required_services(missing));
    let (mut report, mut problems) = (String::new(), Vec::new());
    for service in services {
        let count = |what: &str| lines.iter().filter(|line| line.0 == service && line.1 == what).count();
        let (used, skipped) = (count("used"), count("skipped"));
        report.push_str(&format!("{service}: used by {used} tests, skipped by {skipped}\n"));
        if missing.iter().any(|missing| missing.key == service) {
            continue;
        }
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
    use super::{Missing, describe_missing, required_services, summarize_services, take_major, take_relays};

    #[test]
    fn test_run_fails_if_a_required_service_was_never_used_or_tests_skipped_it() {
        let others = required_services(&[]).into_iter().filter(|service| !["pg", "amqp"].contains(service));
        let others = others.map(|service| format!("{service}\tused\tc\n")).collect::<Vec<_>>().concat();
        let all = format!("pg\tused\ta\npg\tused\ta\namqp\tused\tb\n{others}");
        assert_eq!(summarize_services(&all, true, &[]).1, Vec::<String>::new());
        assert_eq!(summarize_services(&format!("pg\tused\ta\n{others}"), true, &[]).1, ["no test used `amqp`"]);
        assert_eq!(summarize_services("pg\tused\ta\n", false, &[]).1, Vec::<String>::new());
        assert_eq!(
            summarize_services("pg\tused\ta\namqp\tused\tb\nnats\tskipped\tc\n", false, &[]).1,
            ["1 tests skipped `nats`"]
        );
        assert!(summarize_services("pg\tused\ta\npg\tused\tb\n", true, &[]).0.contains("pg: used by 2 tests"));
    }

    #[test]
    fn tests_skipped_for_a_missing_tool_are_listed_without_failing_the_run() {
        let missing = [Missing { name: "Kafka", key: "kafka", needs: "a JDK", cause: "no `java`".to_owned() }];
        let ledger = "pg\tused\ta\nkafka\tskipped\tb\nkafka\tskipped\tb\nkafka\tskipped\tc\n";
        assert_eq!(summarize_services(ledger, false, &missing).1, Vec::<String>::new());
        assert_eq!(describe_missing(&missing, Some(ledger)), "Kafka (2 tests): needs a JDK\n    no `java`\n");
    }

    #[test]
    fn pg_and_relays_options_are_parsed_and_removed_from_the_argument_list() {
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
