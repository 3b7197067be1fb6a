//! Derives the problems of one relay on one route. It does no I/O.
//!
//! For a relay in this process, the input is its current `RouteStatus`. For any member, the input is the `Condition`
//! and the `RouteReport` that it stores in the database at each lease renewal.
//!
//! A relay with a fault hands over its buckets if another relay works, and its outage is then only a warning.

use std::time::{Duration, SystemTime};

use outbox_core::{BreakerState, RouteReport};
use outbox_pg::routes::{Member, Routing};

use crate::RouteStatus;
use crate::telemetry::problem::{Code, Problem, describe_relay};

/// Whether a relay has ever run on the outbox. The first one stores the routes, which are unknown until then.
#[cfg(feature = "admin")]
pub(crate) const fn any_has_run(routing: &Routing) -> bool {
    routing.routes.is_some()
}

/// Returns the problems that a relay has stored with its lease.
pub(crate) fn problems_of_member(routing: &Routing, member: &Member) -> Vec<Problem> {
    let Member { route, name, condition, .. } = member;
    let report = member.report.clone().unwrap_or_default();
    let mut problems = Vec::new();

    for problem in delivery_problems(routing, member, &report) {
        let since = start_of(problem.code, member, &report);
        problems.push(problem.on_route(route).on_relay(name).with_since(since));
    }

    if member.is_standby {
        problems.push(standby(name, condition.difference.as_deref().unwrap_or_default()));
    } else if member.is_late {
        let late = Problem::new(Code::RelayLate, format!("{} has missed a lease renewal", describe_relay(name)));
        problems.push(late.on_route(route).on_relay(name).with_since(Some(member.renewed)));
    }

    // These are the problems of the relay's other tasks, such as capture, so they belong to no route.
    for reported in report.problems {
        // A newer relay may have codes that this version lacks.
        let code = Code::ALL.iter().copied().find(|code| code.as_str() == reported.code).unwrap_or(Code::Stale);
        let since = before_renewal(member, reported.seconds);
        problems.push(Problem::new(code, reported.cause).on_relay(name).with_since(since));
    }
    problems
}

/// Returns the problems of a route in this process. A database or destination that has yet to be checked is not listed.
pub(super) fn problems_in_status(relay: &str, route: &str, status: &RouteStatus) -> Vec<Problem> {
    let mut delivery: Vec<Problem> = status.problems().filter(|problem| !problem.is_placeholder).collect();
    if status.locked > 0 {
        delivery.push(rows_locked(relay, status.locked as u64));
    }
    if status.isolates_crash {
        delivery.push(crash_isolation(relay));
    }

    let mut problems: Vec<_> = delivery.into_iter().map(|problem| problem.on_route(route).on_relay(relay)).collect();
    if let Some(difference) = &status.standby {
        problems.push(standby(relay, difference));
    }
    problems
}

/// Returns what hinders the relay's deliveries on its route, without a scope or a start time.
fn delivery_problems(routing: &Routing, member: &Member, report: &RouteReport) -> Vec<Problem> {
    let condition = &member.condition;
    let has_yielded = report.has_yielded || is_on_trial(routing, member, report);
    let reason_for_yielding = if has_yielded { report.fault.as_ref() } else { None };
    let mut problems = Vec::new();

    // If the relay has yielded, another one delivers, so the warning below replaces this error.
    if let Some(error) = &condition.destination_error
        && reason_for_yielding.is_none()
    {
        problems.push(Problem::new(Code::BrokerUnavailable, error));
    }
    if let Some(error) = &condition.database_error {
        problems.push(Problem::new(Code::DatabaseError, error));
    }
    if let Some(fault) = reason_for_yielding {
        problems.push(Problem::new(Code::RelayYielded, fault));
    }

    problems.extend(paused_topics_problem(routing, member));

    if report.locked > 0 {
        problems.push(rows_locked(&member.name, report.locked));
    }
    if report.isolates_crash {
        problems.push(crash_isolation(&member.name));
    }
    problems
}

/// Whether the relay has taken its share back to test whether it has recovered, while another relay works. It then
/// still has the problem `RelayYielded`.
///
/// Some faults, such as HTTP 401, do not show in the destination's health check (`is_refused`). Only sending events
/// shows whether they are over. During that trial, the relay reports its earlier fault, but no current error.
fn is_on_trial(routing: &Routing, member: &Member, report: &RouteReport) -> bool {
    let has_current_error = member.condition.destination_error.is_some() || member.condition.paused_topic.is_some();
    let route_has_working_relay = routing
        .members
        .iter()
        .filter(|other| other.route == member.route)
        .any(|other| other.report.as_ref().is_some_and(|report| report.fault.is_none()));
    report.is_refused && !has_current_error && route_has_working_relay
}

fn paused_topics_problem(routing: &Routing, member: &Member) -> Option<Problem> {
    // A paused route does not probe its topics, so their errors may be out of date.
    if routing.pause_of(&member.route).is_some() {
        return None;
    }
    // Nor does one whose circuit breaker is open. A broker that is stopping may have reported its topics as missing.
    if member.condition.destination_error.is_some() && member.condition.breaker != Some(BreakerState::Closed) {
        return None;
    }
    let first = member.condition.paused_topic.as_ref()?;
    Some(Problem::of_paused_topics(member.condition.paused_topics, first))
}

/// Returns when a delivery problem began, if the relay has reported that.
fn start_of(code: Code, member: &Member, report: &RouteReport) -> Option<SystemTime> {
    let condition = &member.condition;
    let seconds = match code {
        // Without an error, `destination_seconds` says how long the destination has been healthy.
        Code::BrokerUnavailable | Code::RelayYielded if condition.destination_error.is_none() => return None,
        Code::BrokerUnavailable | Code::RelayYielded => condition.destination_seconds,
        _ => report.failing_seconds?,
    };
    before_renewal(member, seconds)
}

/// Converts a duration in a report, which counts back from the relay's last lease renewal, to a time.
fn before_renewal(member: &Member, seconds: u64) -> Option<SystemTime> {
    member.renewed.checked_sub(Duration::from_secs(seconds))
}

fn rows_locked(relay: &str, locked: u64) -> Problem {
    let cause = format!("{} cannot delete {locked} of the events that it has sent", describe_relay(relay));
    Problem::new(Code::RowsLocked, cause)
}

fn crash_isolation(relay: &str) -> Problem {
    let cause = format!("after repeated crashes, {} delivers one event at a time", describe_relay(relay));
    Problem::new(Code::CrashIsolation, cause)
}

fn standby(relay: &str, difference: &str) -> Problem {
    Problem::new(Code::Standby, format!("other relays have different routes or destinations: {difference}"))
        .on_relay(relay)
}
