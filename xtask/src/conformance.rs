//! Generates `tests/conformance.md` from the ledger, the file in which a test run records its results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;

use outbox_services::CHECK;

use crate::Outcome;
use crate::brokers::{self, BROKERS, Broker, ClusterRun, Server};
use crate::cargo::root;

/// The path of the page, relative to the workspace root.
const PAGE: &str = "tests/conformance.md";

/// If this variable is set, the page is regenerated instead of checked.
const UPDATE_VARIABLE: &str = "UPDATE_DOCS";

/// This package tests the suite itself with in-memory publishers, so its results are left out.
const SUITE_PACKAGE: &str = "outbox-testkit";

const TITLE: &str = "# Conformance

Every publisher runs the checks in `outbox_testkit::publisher_suite` against the [servers](#servers) listed below.
**SNS, SQS and Pub/Sub are tested on emulators, not on AWS or Google Cloud.**

`cargo xtask test --ci` fails if its results differ from this page. Regenerate the page with `UPDATE_DOCS=1 cargo xtask test --ci`.

## Publisher checks

";

const SUBSTITUTES: &str = "
`full_topic_does_not_affect_other_topics` uses a stub for SNS, SQS and Pub/Sub, the fake cluster of the krafka client for
Kafka, and a classic queue in both RabbitMQ variants. The `fan out` and `transform` variants use in-memory publishers.
";

const CLUSTERS: &str = "
## Cluster runs

These tests run only with `cargo xtask test --full`. A relay process is configured with all three nodes of a cluster.
Under continuous writes, each test kills the leader, restarts each node in turn, and then kills and restarts two nodes.
It fails if an event is lost, reordered within its aggregate or acknowledged without a majority, or if an attempt is
used (`max_attempts = 1`). Duplicates are allowed. Network partitions and disk loss are not tested.

";

/// The introduction to the page's table of server versions. That table depends on the machine, so it is ignored when
/// the page is checked for changes.
const SERVERS: &str = "
## Servers

The webhook checks use an in-process HTTP server; `handler` and `stdout` need no server. These versions were installed
when the page was generated. Other machines may test other versions.

";

/// The result of one check for one publisher variant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Line<'a> {
    check: &'a str,
    column: String,
    passed: bool,
    remarks: &'a str,
}

/// Compares the results of a complete run with the page, or regenerates it.
pub(crate) fn verify(ledger: &str) -> Outcome {
    let table = table(&lines(ledger)?);
    let path = root().join(PAGE);
    let results = format!("{TITLE}{table}{SUBSTITUTES}{CLUSTERS}{}", cluster_table());
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        let page = format!("{results}{SERVERS}{}", server_table().map_err(|error| error.to_string())?);
        return fs::write(&path, page).map_err(|error| format!("can't write {PAGE}: {error}"));
    }
    match fs::read_to_string(&path) {
        Ok(page) if is_current(&page, &results) => Ok(()),
        Ok(_) => Err(format!("{PAGE} is out of date; regenerate it with {UPDATE_VARIABLE}=1")),
        Err(error) => Err(format!("can't read {PAGE} ({UPDATE_VARIABLE}=1 writes it): {error}")),
    }
}

fn is_current(page: &str, results: &str) -> bool {
    page.split_once(SERVERS).is_some_and(|(written, _)| written == results)
}

/// The brokers' servers in the page's order, which is alphabetical.
fn sorted_servers() -> Vec<&'static Server> {
    let mut servers = brokers::servers();
    servers.sort_by_key(|server| server.service.key);
    servers
}

fn cluster_runs() -> impl Iterator<Item = &'static ClusterRun> {
    sorted_servers().into_iter().filter_map(|server| server.cluster_run.as_ref())
}

fn cluster_table() -> String {
    let mut rows = vec![vec!["Server", "Destination", "Test"]];
    rows.extend(cluster_runs().map(|run| vec![run.product, run.destination, run.test]));
    aligned(&rows)
}

fn server_table() -> outbox_services::Result<String> {
    let mut versions = Vec::new();
    for server in sorted_servers() {
        versions.extend((server.versions)()?);
    }
    let mut rows = vec![vec!["Server", "Version", "Used for"]];
    rows.extend(versions.iter().map(|row| vec![row.product, row.version.as_str(), row.used_for]));
    Ok(aligned(&rows))
}

fn is_emulated(package: &str) -> bool {
    let uses_emulator = |broker: &Broker| broker.server.as_ref().is_some_and(|server| server.is_emulator);
    BROKERS.iter().any(|broker| broker.package == package && uses_emulator(broker))
}

fn lines(ledger: &str) -> Outcome<BTreeSet<Line<'_>>> {
    let mut lines = BTreeSet::new();
    for text in ledger.lines() {
        let fields: Vec<&str> = text.split('\t').collect();
        match fields[..] {
            [CHECK, SUITE_PACKAGE, ..] => {}
            [CHECK, package, variant, check, result, remarks] => {
                let broker = package.strip_prefix("outbox-").unwrap_or(package);
                let column = match broker {
                    // The relay's built-in publishers have no broker, so their column heading is only the variant's
                    // name.
                    "relay" => variant.to_owned(),
                    _ if is_emulated(package) => format!("{broker} {variant} (emulator)"),
                    _ => format!("{broker} {variant}"),
                };
                let column = column.replace('_', " ");
                lines.insert(Line { check, column, passed: result == "passed", remarks });
            }
            [CHECK, ..] => return Err(format!("malformed ledger line: {text}")),
            _ => {}
        }
    }
    Ok(lines)
}

/// Renders each check's exceptions as a Markdown table with footnotes.
fn table(lines: &BTreeSet<Line<'_>>) -> String {
    if lines.is_empty() {
        return String::new();
    }
    let columns: BTreeSet<&str> = lines.iter().map(|line| line.column.as_str()).collect();
    let checks: BTreeSet<&str> = lines.iter().map(|line| line.check).collect();
    let variants = Vec::from_iter(columns.iter().copied()).join(", ");
    let mut text = format!("Variants: {variants}.\n\n");
    text.push_str("Every variant passes every check, with these exceptions:\n\n| Check | Exceptions |\n|---|---|\n");
    let mut notes: Vec<&str> = Vec::new();
    for check in checks {
        let mut exceptions: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for &column in &columns {
            let result = match lines.iter().find(|line| line.check == check && line.column == column) {
                None => "not run".to_owned(),
                Some(line) if line.remarks.is_empty() && line.passed => continue,
                Some(line) if line.remarks.is_empty() => "not applicable".to_owned(),
                Some(line) => {
                    let at = notes.iter().position(|note| *note == line.remarks).unwrap_or_else(|| {
                        notes.push(line.remarks);
                        notes.len() - 1
                    });
                    let result = if line.passed { "passed in part" } else { "not applicable" };
                    format!("{result} ({})", at + 1)
                }
            };
            exceptions.entry(result).or_default().push(column);
        }
        let cells = exceptions.iter().map(|(result, variants)| format!("{}: {result}", variants.join(", ")));
        let cell = if exceptions.is_empty() { "none".to_owned() } else { Vec::from_iter(cells).join("; ") };
        // Writing to a String can't fail.
        let _ = writeln!(text, "| {check} | {cell} |");
    }
    text.push_str("\nA check is skipped in whole or in part if the publisher or its harness lacks a capability:\n\n");
    for (at, note) in notes.iter().enumerate() {
        let _ = writeln!(text, "{}. Lacks: {note}.", at + 1);
    }
    text
}

fn aligned(rows: &[Vec<&str>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    let mut text = String::new();
    for (at, row) in rows.iter().enumerate() {
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(text, "| {cell:width$} ");
        }
        text.push_str("|\n");
        if at == 0 {
            for width in &widths {
                let _ = write!(text, "|{}", "-".repeat(width + 2));
            }
            text.push_str("|\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{SERVERS, cluster_runs, is_current, lines, table};

    #[test]
    fn staleness_check_compares_results_but_ignores_server_versions() {
        for version in ["3.10.8", "4.2.5"] {
            let page = format!("results{SERVERS}| RabbitMQ | {version} |\n");
            assert!(is_current(&page, "results"));
            assert!(!is_current(&page, "other results"));
        }
        assert!(!is_current("results", "results"));
    }

    #[test]
    fn listed_cluster_tests_exist() {
        let source = include_str!("../../tests/it/clusters/mod.rs");
        for run in cluster_runs() {
            assert!(
                source.contains(&format!("async fn {}(", run.test.trim_start_matches("clusters::"))),
                "{}",
                run.test
            );
        }
    }

    #[test]
    fn renders_results_as_table_with_footnotes() {
        let ledger = "pg\tused\tsome::test\n\
            check\toutbox-sqs\tfifo\tb\tpassed\t\n\
            check\toutbox-sqs\tstandard\tb\tpassed\tfaults; a part\n\
            check\toutbox-relay\tstdout\tb\tnot claimed\tfaults\n\
            check\toutbox-relay\tstdout\ta\tnot claimed\tfaults\n\
            check\toutbox-nats\tnew_server\ta\tpassed\t\n\
            check\toutbox-testkit\tcapable\ta\tpassed\t\n";
        let expected = "\
Variants: nats new server, sqs fifo (emulator), sqs standard (emulator), stdout.

Every variant passes every check, with these exceptions:

| Check | Exceptions |
|---|---|
| a | stdout: not applicable (1); sqs fifo (emulator), sqs standard (emulator): not run |
| b | stdout: not applicable (1); nats new server: not run; sqs standard (emulator): passed in part (2) |

A check is skipped in whole or in part if the publisher or its harness lacks a capability:

1. Lacks: faults.
2. Lacks: faults; a part.
";
        assert_eq!(table(&lines(ledger).unwrap()), expected);
    }

    #[test]
    fn truncated_ledger_line_is_rejected() {
        assert!(lines("check\toutbox-sqs\tfifo\tb\n").is_err());
        assert_eq!(table(&lines("pg\tused\ta\n").unwrap()), "");
    }
}
