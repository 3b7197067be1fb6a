//! The first line of `status`, which names the most urgent problem.

use crate::admin::escape::one_line;
use crate::cli::each::name_outboxes;
use crate::problems::groups::{Group, by_cause};
use crate::problems::{Code, Problem, Severity};

/// Returns the line for sorted `problems`. It leaves out their causes, which follow below it.
/// `unchecked` names the outboxes whose problems are unknown.
pub(super) fn text(problems: &[Problem], unchecked: &[String]) -> String {
    let mut line = summary(problems);
    if !unchecked.is_empty() {
        line += &format!("; this login cannot check {}", name_outboxes(unchecked));
    }
    one_line(&line) + "\n"
}

fn summary(problems: &[Problem]) -> String {
    let mut groups = by_cause(problems);
    groups.retain(|group| group.problem.code.severity() != Severity::Info);
    let Some((worst, others)) = groups.split_first() else { return "healthy: no problems".to_owned() };

    let state = if worst.problem.is_error() { "failing" } else { "warning" };
    let mut line = format!("{state}: {}", worst.problem.code.as_str());
    if let Some(place) = place(worst, problems) {
        line += &format!(" {place}");
    }
    if !others.is_empty() {
        line += &format!(" (and {} more)", others.len());
    }
    line
}

/// Says which consumer, route or outboxes have the problem of `group`.
fn place(group: &Group, problems: &[Problem]) -> Option<String> {
    // The problems of a service's first outbox do not name it, so it is never among `group.outboxes`.
    let affects_first =
        problems.iter().any(|problem| problem.scope.outbox.is_none() && has_same_cause(problem, &group.problem));

    match (&group.outboxes[..], group.problem.consumer()) {
        ([], Some(consumer)) => Some(format!("in consumer {}", consumer.name)),
        ([], None) => group.problem.chosen_route().map(|route| format!("on route {route}")),
        ([_], Some(consumer)) if !affects_first => Some(format!("in consumer {}", consumer.name)),
        ([outbox], None) if !affects_first => Some(format!("in {outbox}")),
        (outboxes, _) => Some(format!("in {} outboxes", outboxes.len() + usize::from(affects_first))),
    }
}

fn has_same_cause(one: &Problem, other: &Problem) -> bool {
    if one.code != other.code || one.scope.route != other.scope.route {
        return false;
    }

    // Consumers share the database, but each has its own handlers and sources.
    one.code == Code::DatabaseError || one.consumer() == other.consumer()
}
