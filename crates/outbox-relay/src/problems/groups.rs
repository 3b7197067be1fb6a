//! Merges the problems that many outboxes have for one cause. Pure.

use std::collections::{HashMap, HashSet};

use crate::telemetry::problem::{Code, Problem};

/// One cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    /// The first problem that has this cause.
    pub(crate) problem: Problem,
    /// The outboxes that it affects. Empty if it belongs to none.
    pub(crate) outboxes: Vec<String>,
}

/// Groups sorted problems, and keeps their order.
pub(crate) fn by_cause(problems: &[Problem]) -> Vec<Group> {
    let (mut groups, mut places, mut seen) = (Vec::<Group>::new(), HashMap::new(), HashSet::new());
    for problem in problems {
        let (code, outbox) = (problem.code, problem.scope.outbox.as_ref());
        // Unrelated faults share these codes, and one fault reaches every route.
        let is_told_by_text = matches!(code, Code::DatabaseError | Code::DiscoveryFailing | Code::DiscoveryEmpty);
        let route = problem.scope.route.as_ref().filter(|_| !is_told_by_text);
        if outbox.is_some() && !seen.insert((code, route, outbox)) {
            continue;
        }
        // Each consumer has its own handlers and sources, whatever its routes are called.
        let consumer = if is_told_by_text { None } else { problem.consumer().map(|consumer| &consumer.name) };
        let place =
            *places.entry((code, consumer, route, is_told_by_text.then(|| pattern(problem)))).or_insert_with(|| {
                groups.push(Group { problem: problem.clone(), outboxes: Vec::new() });
                groups.len() - 1
            });
        groups[place].outboxes.extend(outbox.cloned());
    }
    groups
}

/// Returns the cause without the parts that differ between outboxes: their names, and numbers.
fn pattern(problem: &Problem) -> String {
    let is_separator = |c: char| c.is_whitespace() || "\"'`:;,.".contains(c);
    let words = problem.cause.split(is_separator).filter(|word| Some(*word) != problem.scope.outbox.as_deref());
    words.flat_map(str::chars).filter(|c| !c.is_ascii_digit()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::rules;

    #[test]
    fn one_fault_is_one_group_and_other_faults_stay_apart() {
        let mut problems = vec![Problem::new(Code::BrokerUnavailable, "the check failed").on_route("events")];
        let mut add = |outbox: &str, mut problem: Problem| {
            problem.scope.outbox = Some(outbox.to_owned());
            problems.push(problem);
        };
        for outbox in ["a", "b", "c"] {
            add(outbox, Problem::new(Code::BrokerUnavailable, "sending failed").on_route("events"));
            add(outbox, Problem::new(Code::DatabaseError, format!("database \"{outbox}\": connection refused")));
            add(outbox, Problem::new(Code::DatabaseError, "reading failed").on_route("events"));
        }
        add("d", Problem::new(Code::DatabaseError, "schema \"d\" is not migrated"));
        add("d", Problem::new(Code::BrokerUnavailable, "sending failed").on_route("audit"));
        rules::sort(&mut problems);
        let groups = by_cause(&problems);
        let groups: Vec<_> = groups.iter().map(|group| (&*group.problem.cause, group.outboxes.join(""))).collect();
        let expected = [
            ("the check failed", "abc"),
            ("sending failed", "d"),
            ("database \"a\": connection refused", "abc"),
            ("schema \"d\" is not migrated", "d"),
        ];
        assert_eq!(groups, expected.map(|(cause, outboxes)| (cause, outboxes.to_owned())));
    }
}
