//! Derives the problems of one outbox. It does no I/O.
//!
//! [`derive()`] combines what the database says ([`StoredState`]) with what this process knows ([`ProcessState`]). It
//! first lists the known causes, such as an outage or a paused route. It then reports the late events that no cause
//! explains.
//!
//! Most rules are in modules of their own: `relays` for what relays report, `ownership` for routes without a relay,
//! `capture` for copying from the write-ahead log, and `delays` for late events.

use std::time::SystemTime;

use outbox_core::RouteReport;
use outbox_pg::routes::Routing;
use outbox_pg::status::COUNT_LIMIT;

#[cfg(feature = "wal")]
use super::capture;
use super::state::{ProcessState, StoredState, Subset};
use super::{delays, ownership, relays};
use crate::telemetry::problem::{Code, Problem};

/// Returns the problems, the most urgent first.
pub(crate) fn derive(stored: &StoredState, process: &ProcessState, now: SystemTime) -> Vec<Problem> {
    // A relay in this process is seen twice: in its current status, and in the report that it has stored in the
    // database. The status is newer, so it must come first, because the first of two duplicates is kept.
    let mut known = process.problems.clone();
    for (route, status) in &process.running_routes {
        known.extend(relays::problems_in_status(&process.relay, route, status));
    }

    if let Some(routing) = &stored.routing {
        known.extend(problems_in_reports(routing));
        known.extend(pause_problems(routing));
        known.extend(refusal_problem(routing));
        known.extend(ownership::problems(stored, process, now));
    }
    known.extend(event_state_problems(stored));
    known.extend(database_problems(stored));

    // These rules come last, because they leave out what the problems so far explain.
    #[cfg(feature = "wal")]
    known.extend(capture::problems(stored, process, &known));
    known.extend(delays::problems(stored, &known, now));

    for problem in &mut known {
        problem.subject.clone_from(&process.subject);
    }
    sort_and_merge_duplicates(known)
}

/// Of the problems with the same code and scope, keeps the first. If that does not say when it began, the time is taken
/// from a later one.
fn sort_and_merge_duplicates(mut problems: Vec<Problem>) -> Vec<Problem> {
    // This makes duplicates adjacent, and keeps their order.
    sort(&mut problems);

    let mut merged: Vec<Problem> = Vec::with_capacity(problems.len());
    for problem in problems {
        match merged.last_mut() {
            Some(kept) if kept.code == problem.code && kept.scope == problem.scope => {
                kept.since = kept.since.or(problem.since);
            }
            _ => merged.push(problem),
        }
    }
    merged
}

/// Replaces the advice to start a relay with the `blockers`: faults of the database that keep any relay from running.
#[cfg(feature = "admin")]
pub(crate) fn explain_missing_relay(problems: &mut [Problem], blockers: &[String]) {
    if blockers.is_empty() {
        return;
    }

    for problem in problems.iter_mut().filter(|problem| problem.code == Code::NoRelay) {
        problem.code = Code::DatabaseError;
        problem.cause = blockers.join("; ");
    }
    sort(problems);
}

/// Sorts problems by urgency, and then by scope. The sort is stable.
pub(crate) fn sort(problems: &mut [Problem]) {
    problems.sort_by(|one, other| (one.code.rank(), &one.scope).cmp(&(other.code.rank(), &other.scope)));
}

/// Returns the problems that the live relays have stored in the database.
fn problems_in_reports(routing: &Routing) -> impl Iterator<Item = Problem> {
    routing.members.iter().flat_map(|member| relays::problems_of_member(routing, member))
}

fn pause_problems(routing: &Routing) -> impl Iterator<Item = Problem> {
    routing.pauses.iter().map(|pause| {
        let code = if pause.is_cutover { Code::CutoverDraining } else { Code::RoutePaused };
        let problem = Problem::new(code, &pause.reason).on_route(&pause.route);
        Problem { since: Some(pause.since), ..problem }
    })
}

fn refusal_problem(routing: &Routing) -> Option<Problem> {
    let refused = routing.refused_scheduled();
    let first = refused.first()?;

    let cause = match refused.len() {
        1 => first.to_string(),
        count @ RouteReport::MAX_REFUSED.. => format!("{first} (one of {count} or more that are refused)"),
        count => format!("{first} (one of {count} that are refused)"),
    };
    Some(Problem::new(Code::ScheduledRefused, cause))
}

/// Returns a problem for each of the states unrouted, retrying, blocked and dead that has events.
fn event_state_problems(stored: &StoredState) -> Vec<Problem> {
    // Until a relay has run, it is not known which events are unrouted.
    let unrouted = if stored.has_relay_run() { stored.count_pending(Subset::Unrouted) } else { 0 };

    let mut problems = Vec::new();
    for (code, count, state) in [
        (Code::NoRoute, unrouted, "without a matching route"),
        (Code::Retrying, stored.retrying, "waiting for a retry"),
        (Code::Blocked, stored.blocked, "failed"),
        (Code::DeadLetters, stored.dead_letters, "could not be delivered"),
    ] {
        if count > 0 {
            let formatted_count = events(count);
            problems.push(Problem::new(code, format!("{formatted_count} {state}")));
        }
    }
    problems
}

/// Returns the problems of the database's setup.
fn database_problems(stored: &StoredState) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !stored.publication_warnings.is_empty() {
        problems.push(Problem::new(Code::ReplicationAtRisk, stored.publication_warnings.join(" ")));
    }
    if let Some(cause) = stored.layout.problem() {
        problems.push(Problem::new(Code::UnsafeDatabase, cause));
    }
    problems
}

/// Formats a number of events, as in "3 events". Queries stop counting at [`COUNT_LIMIT`].
pub(crate) fn events(count: u64) -> String {
    match count {
        1 => "1 event".to_owned(),
        COUNT_LIMIT.. => format!("{COUNT_LIMIT} or more events"),
        _ => format!("{count} events"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outbox_core::{Buckets, Filter, Routes};
    use outbox_pg::routes::Backlog;

    use super::*;
    use crate::telemetry::problem::NOT_CONNECTED_YET;
    use crate::{DestinationState, RouteStatus};

    fn group(aggregate_type: &str, seconds: u64) -> Backlog {
        let mut group = Backlog::default();
        (group.aggregate_type, group.events, group.waited) =
            (aggregate_type.to_owned(), 1, Duration::from_secs(seconds));
        group
    }

    /// An outbox with the routes `users` and `orders`, whose oldest order has waited this long.
    fn waiting(seconds: u64) -> StoredState {
        let mut routing = Routing::default();
        let users = Filter::default().aggregate_types(["user"]).unwrap();
        routing.routes = Routes::new([("users", users), ("orders", Filter::default())]).ok();
        let (oldest_age, backlog) = (Duration::from_secs(seconds), vec![group("order", seconds)]);
        StoredState { routing: Some(routing), oldest_age, backlog, ..StoredState::default() }
    }

    fn relay_with(changed: &str, change: fn(&mut RouteStatus)) -> ProcessState {
        let route = |name: &str| {
            let destination = DestinationState::Up;
            let mut status =
                RouteStatus { owner: true, buckets: Buckets::COUNT, destination, ..RouteStatus::default() };
            if name == changed {
                change(&mut status);
            }
            (name.to_owned(), status)
        };
        ProcessState { running_routes: vec![route("users"), route("orders")], ..ProcessState::default() }
    }

    fn relay(change: fn(&mut RouteStatus)) -> ProcessState {
        relay_with("orders", change)
    }

    #[test]
    fn waiting_events_always_have_a_problem_and_a_cause_explains_only_those_that_it_holds() {
        use Code::*;
        let tenant = |seconds| StoredState { may_sleep: true, ..waiting(seconds) };
        let new_tenant = |seconds| StoredState { routing: Some(Routing::default()), ..tenant(seconds) };
        let held = || StoredState { retrying: 1, backlog: vec![group("order", 0)], ..waiting(61) };
        let overdue = || StoredState { overdue: Duration::from_secs(80), ..waiting(0) };
        let down = |status: &mut RouteStatus| status.destination = DestinationState::Paused("refused".to_owned());
        let connecting = |status: &mut RouteStatus| {
            status.store_error = Some(NOT_CONNECTED_YET.to_owned());
            status.is_connecting = true;
        };
        let blocked = || StoredState { blocked: 1, backlog: vec![group("order", 0)], ..waiting(3_600) };
        let cases: [(StoredState, ProcessState, &[Code]); 23] = [
            (waiting(0), relay(|status| status.isolates_crash = true), &[CrashIsolation]),
            (waiting(59), relay(|_| ()), &[]),
            (waiting(61), relay(|_| ()), &[Stalled]),
            (StoredState { dead_letters: 1, ..waiting(61) }, relay(|_| ()), &[Stalled, DeadLetters]),
            (held(), relay(|_| ()), &[Retrying]),
            (blocked(), relay(|_| ()), &[Blocked]),
            (StoredState { routing: None, ..blocked() }, ProcessState::default(), &[Blocked]),
            (StoredState { may_sleep: true, ..blocked() }, ProcessState::default(), &[Blocked]),
            (StoredState { retrying: 1, ..waiting(61) }, relay(|_| ()), &[Stalled, Retrying]),
            (StoredState { routing: None, ..waiting(61) }, ProcessState::default(), &[Lagging]),
            (waiting(61), relay(down), &[BrokerUnavailable]),
            (waiting(61), relay_with("users", down), &[BrokerUnavailable, Stalled]),
            (waiting(61), relay(|status| status.locked = 1), &[RowsLocked]),
            (waiting(0), relay(connecting), &[]),
            (waiting(0), relay(|status| status.buckets = 32), &[Rebalancing]),
            (waiting(0), relay(|status| status.standby = Some(String::new())), &[NoRelay, Standby]),
            (overdue(), relay(|_| ()), &[Stalled]),
            (StoredState { may_sleep: true, ..overdue() }, ProcessState::default(), &[NoRelay, NoRelay]),
            (tenant(0), ProcessState::default(), &[]),
            (StoredState { may_sleep: true, ..held() }, ProcessState::default(), &[Retrying]),
            (StoredState { blocked: 1, ..tenant(11) }, ProcessState::default(), &[NoRelay, Blocked]),
            (new_tenant(9), ProcessState::default(), &[]),
            (new_tenant(11), ProcessState::default(), &[NoRelay]),
        ];
        for (stored, process, expected) in cases {
            let found: Vec<_> =
                derive(&stored, &process, SystemTime::now()).iter().map(|problem| problem.code).collect();
            assert_eq!(found, expected, "{stored:?} {process:?}");
        }
    }

    #[test]
    fn codes_are_ordered_by_severity_and_documented() {
        assert!(Code::ALL.is_sorted_by_key(|code| std::cmp::Reverse(code.severity())));
        let page =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/runbook.md")).unwrap();
        for code in Code::ALL {
            let mut rows = page.lines().filter(|line| line.contains(&format!("| {} |", code.severity().as_str())));
            assert!(rows.any(|row| row.contains(&format!("`{}`", code.as_str()))), "{code:?}");
        }
    }
}
