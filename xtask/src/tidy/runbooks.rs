//! Checks that every alert links to the runbook's section about it, and that the runbook names no other alerts.

use super::Finding;

const ALERTS: &str = "deploy/prometheus/alerts.yml";
const RUNBOOK: &str = "docs/operations/runbook.md";

pub(super) fn check(files: &[(&str, String)], findings: &mut Vec<Finding>) {
    let text = |wanted: &str| files.iter().find(|(path, _)| *path == wanted).map_or("", |(_, text)| text);
    let rules = text(ALERTS).split("- alert: ").skip(1);
    let rules: Vec<(&str, &str)> = rules.filter_map(|rule| rule.split_once('\n')).collect();
    let runbook = text(RUNBOOK);

    for (alert, rule) in &rules {
        let Some(anchor) = anchor_of(alert, runbook) else {
            let remedy = "name it in backticks in a section that gives its meaning and its fix";
            findings.push(Finding::new(RUNBOOK, format!("no section describes {alert}"), remedy));
            continue;
        };
        let link = format!("{RUNBOOK}#{anchor}");
        if !rule.lines().any(|line| line.trim() == format!("runbook: {link}")) {
            let problem = format!("{alert} does not link to {link}");
            findings.push(Finding::new(ALERTS, problem, "set the `runbook` annotation to that section"));
        }
    }

    let words = runbook.split(|c: char| !c.is_alphanumeric());
    for name in words.filter(|word| is_alert_name(word)) {
        if rules.iter().all(|(alert, _)| *alert != name) {
            findings.push(Finding::new(RUNBOOK, format!("{ALERTS} has no alert {name}"), "correct or remove the name"));
        }
    }
}

/// Returns the anchor of the first section that names the alert in backticks.
fn anchor_of(alert: &str, runbook: &str) -> Option<String> {
    let name = format!("`{alert}`");
    let section = runbook.split("\n## ").skip(1).find(|section| section.contains(&name))?;
    section.lines().next().map(super::links::slug)
}

fn is_alert_name(word: &str) -> bool {
    word.strip_prefix("Outbox").is_some_and(|rest| rest.starts_with(char::is_uppercase))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_alerts_without_runbooks_and_runbooks_without_alerts() {
        let found = |alerts: &str, runbook: &str| {
            let files = [(ALERTS, alerts.to_owned()), (RUNBOOK, runbook.to_owned())];
            let mut findings = Vec::new();
            check(&files, &mut findings);
            findings.into_iter().map(|finding| finding.place).collect::<Vec<_>>()
        };
        let a = format!("groups:\n  - alert: OutboxA\n    annotations:\n      runbook: {RUNBOOK}#a-relay-fails\n");
        let runbook = "# Runbook\n\n## Outboxes\n\n## A relay fails\n\n`OutboxA`: start it.\n";

        assert_eq!(found(&a, runbook), [""; 0]);
        assert_eq!(found(&a, "# Runbook\n\n## A relay fails\n"), [RUNBOOK]);
        assert_eq!(found(&a.replace("runbook:", "summary:"), runbook), [ALERTS]);
        assert_eq!(found(&a.replace("#a-relay-fails", "#outboxes"), runbook), [ALERTS]);
        assert_eq!(found("", runbook), [RUNBOOK]);
        assert_eq!(found(&format!("{a}  - alert: OutboxB\n"), runbook), [RUNBOOK]);
    }
}
