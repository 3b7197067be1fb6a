//! Checks that every alert has a runbook and every runbook has an alert.

use std::collections::BTreeSet;

use super::Finding;

const ALERTS: &str = "deploy/prometheus/alerts.yml";

/// The directory of the runbooks. Only pages whose names start with `Outbox` are runbooks.
const PAGES: &str = "docs/operations/";

/// The index page, which must link to every runbook.
const INDEX: &str = "docs/operations/README.md";

pub(super) fn check(files: &[(&str, String)], findings: &mut Vec<Finding>) {
    let text = |wanted: &str| files.iter().find(|(path, _)| *path == wanted).map_or("", |(_, text)| text);
    let rules = text(ALERTS).split("- alert: ").skip(1);
    let rules: Vec<(&str, &str)> = rules.filter_map(|rule| rule.split_once('\n')).collect();
    let pages = files.iter().filter_map(|(path, _)| path.strip_prefix(PAGES)?.strip_suffix(".md"));
    let pages: BTreeSet<&str> = pages.filter(|page| page.starts_with("Outbox")).collect();
    for (alert, rule) in &rules {
        let page = format!("{PAGES}{alert}.md");
        if !pages.contains(alert) {
            let remedy = "describe the alert's meaning, diagnosis and fix, and how to confirm recovery";
            findings.push(Finding::new(&page, "alert has no runbook", remedy));
        }
        if !rule.lines().any(|line| line.trim() == format!("runbook: {page}")) {
            let problem = format!("{alert} does not link to {page}");
            findings.push(Finding::new(ALERTS, problem, "set the `runbook` annotation to that page"));
        }
        if !text(INDEX).contains(&format!("({alert}.md)")) {
            findings.push(Finding::new(INDEX, format!("no link to {alert}.md"), "add a line to the table"));
        }
    }
    for page in pages.into_iter().filter(|page| rules.iter().all(|(alert, _)| alert != page)) {
        let remedy = "remove it, or name it after its alert";
        findings.push(Finding::new(format!("{PAGES}{page}.md"), format!("{ALERTS} has no such alert"), remedy));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_alerts_without_runbooks_and_runbooks_without_alerts() {
        let found = |alerts: &str, pages: &[&str]| {
            let mut files = vec![(ALERTS, alerts.to_owned()), (INDEX, "[A](OutboxA.md)".to_owned())];
            files.extend(pages.iter().map(|page| (*page, String::new())));
            let mut findings = Vec::new();
            check(&files, &mut findings);
            findings.into_iter().map(|finding| finding.place).collect::<Vec<_>>()
        };
        let a = "groups:\n  - alert: OutboxA\n    annotations:\n      runbook: docs/operations/OutboxA.md\n";
        let (page, other) = ("docs/operations/OutboxA.md", "docs/operations/walkthrough.md");
        assert_eq!(found(a, &[page, other]), [""; 0]);
        assert_eq!(found(a, &[other]), [page]);
        assert_eq!(found(&a.replace("runbook", "summary"), &[page]), [ALERTS]);
        assert_eq!(found("", &[page]), [page]);
        let b = format!("{a}  - alert: OutboxB\n");
        assert_eq!(found(&b, &[page]), ["docs/operations/OutboxB.md", ALERTS, INDEX]);
    }
}
