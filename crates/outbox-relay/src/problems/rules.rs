//! Derives the problems of one outbox. It does no I/O.
//!
//! [`derive()`] combines what the database says ([`StoredState`]) with what this process knows ([`ProcessState`]). It
//! first lists the known causes, such as an outage or a paused route. It then reports the late events that no cause
//! explains.
//!
//! Terms:
//! - A route's events are divided into 64 *buckets*. A relay *owns* the buckets that it has leased.
//! - A *member* is a live relay on one route, as the database records it. One on *standby* gets no buckets, because its
//!   routes differ from the active ones.
//! - *Capture* copies events from the write-ahead log into the outbox.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outbox_core::Buckets;
use outbox_pg::layout::Layout;
use outbox_pg::routes::{Backlog, Member, Routing};
use outbox_pg::status::COUNT_LIMIT;

use super::relays;
use crate::telemetry::problem::{Code, Problem, Subject};
use crate::{RelayHealth, RouteStatus};

/// An event that has waited this long is a problem, even if no cause is known.
const LATE: Duration = Duration::from_secs(60);

/// A sleeping outbox should have a relay within this time of its first event.
const WAKE_WITHIN: Duration = Duration::from_secs(10);

/// A relay that has just started or recovered reports no publish rate until it has measured one, within this time.
const RATE_KNOWN_AFTER: Duration = Duration::from_secs(10);

/// What the database says about an outbox.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredState {
    /// The routes, their pauses and their members. `None` if they were not read.
    pub(crate) routing: Option<Routing>,
    /// The pending events, in one group per aggregate type and event type. Empty if they were not counted.
    pub(crate) backlog: Vec<Backlog>,
    /// The age of the oldest pending event, or zero.
    pub(crate) oldest_age: Duration,
    /// For how long the first scheduled event has been due.
    pub(crate) overdue: Duration,
    pub(crate) retrying: u64,
    pub(crate) blocked: u64,
    pub(crate) dead_letters: u64,
    #[cfg(feature = "wal")]
    pub(crate) capture: Option<outbox_pg::wal::CaptureStatus>,
    /// A warning for each logical replication publication that a new history partition would break.
    pub(crate) publication_warnings: Vec<String>,
    /// The kind of database. A distributed one can lose or reorder events.
    pub(crate) layout: Layout,
    /// The outbox is one of many. It *sleeps* while it has no work, and then has no relay, which is not a problem.
    pub(crate) may_sleep: bool,
}

/// What this process knows about an outbox. It is newer than anything stored.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProcessState {
    /// The name of the relay in this process.
    relay: String,
    /// The name and status of each route that it runs.
    routes: Vec<(String, RouteStatus)>,
    /// The problems that the caller has already found.
    pub(crate) problems: Vec<Problem>,
    /// How problems and printed commands name the outbox.
    pub(crate) subject: Option<Arc<Subject>>,
    /// Whether the relay in this process runs capture.
    #[cfg(feature = "wal")]
    pub(crate) captures: bool,
}

impl ProcessState {
    pub(crate) fn of(relay: &str, health: &RelayHealth) -> Self {
        let routes = health
            .routes()
            .iter()
            .map(|route| (route.name().to_owned(), route.status()))
            .filter(|(_, status)| !status.ended)
            .collect();
        Self { relay: relay.to_owned(), routes, ..Self::default() }
    }
}

/// Returns the problems, the most urgent first.
pub(crate) fn derive(stored: &StoredState, process: &ProcessState, now: SystemTime) -> Vec<Problem> {
    let mut problems = process.problems.clone();
    for (route, status) in &process.routes {
        problems.extend(relays::of_status(&process.relay, route, status));
    }

    if let Some(routing) = &stored.routing {
        problems.extend(routing_problems(stored, routing, process, now));
    }
    problems.extend(event_state_problems(stored));
    problems.extend(database_problems(stored));

    // These rules come last, because they leave out what the problems so far explain.
    #[cfg(feature = "wal")]
    problems.extend(capture_problems(stored, process, &problems));
    problems.extend(delay_problems(stored, &problems, now));

    for problem in &mut problems {
        problem.subject.clone_from(&process.subject);
    }
    sort(&mut problems);
    merge_duplicates(problems)
}

/// Merges adjacent problems that have the same code and scope.
///
/// A relay in this process is seen twice: in its current status, and in the report that it has stored in the database.
/// `derive` adds the status first, and its sort is stable, so the status comes first here too. The status is newer, so
/// it is kept. If it does not say when the problem began, that time is taken from the report.
fn merge_duplicates(sorted: Vec<Problem>) -> Vec<Problem> {
    let mut problems: Vec<Problem> = Vec::with_capacity(sorted.len());
    for problem in sorted {
        match problems.last_mut() {
            Some(kept) if kept.code == problem.code && kept.scope == problem.scope => {
                kept.since = kept.since.or(problem.since);
            }
            _ => problems.push(problem),
        }
    }
    problems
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

/// Sorts problems by urgency, and then by scope.
pub(crate) fn sort(problems: &mut [Problem]) {
    problems.sort_by(|one, other| (one.code.rank(), &one.scope).cmp(&(other.code.rank(), &other.scope)));
}

/// Returns the problems that relays have reported, the paused routes, and the routes whose buckets lack an owner.
fn routing_problems(stored: &StoredState, routing: &Routing, process: &ProcessState, now: SystemTime) -> Vec<Problem> {
    let mut problems = Vec::new();
    for member in &routing.members {
        problems.extend(relays::of_member(routing, member));
    }

    for pause in &routing.pauses {
        let problem = Problem::new(Code::RoutePaused, &pause.reason);
        problems.push(problem.on_route(&pause.route).starting(Some(pause.since)));
    }

    let waiting_since = if stored.oldest_age.is_zero() { None } else { now.checked_sub(stored.oldest_age) };
    for problem in ownership_problems(stored, routing, process) {
        problems.push(problem.starting(waiting_since));
    }
    problems
}

/// Returns a problem for each route whose buckets lack an owner.
fn ownership_problems(stored: &StoredState, routing: &Routing, process: &ProcessState) -> Vec<Problem> {
    // The routes are stored by the first relay that runs. Until then, every event counts as unrouted.
    let Some(routes) = &routing.routes else {
        let needs_relay = !stored.may_sleep || should_be_awake(stored, routing, Subset::Unrouted);
        if needs_relay && process.routes.is_empty() {
            return vec![Problem::new(Code::NoRelay, "no relay has run yet")];
        }
        return Vec::new();
    };

    let mut problems = Vec::new();
    for (route, _) in routes.iter() {
        match owned_buckets(routing, process, route) {
            Some(owned) if owned < Buckets::COUNT => {
                let cause = format!("{} buckets have no owner", Buckets::COUNT - owned);
                problems.push(Problem::new(Code::Rebalancing, cause).on_route(route));
            }
            None if route_needs_relay(stored, routing, route) => {
                problems.push(Problem::new(Code::NoRelay, "no relay has a lease on the route").on_route(route));
            }
            _ => {}
        }
    }
    problems
}

/// Returns how many of the route's buckets have an owner, or `None` if the route has no relay that is not on standby.
fn owned_buckets(routing: &Routing, process: &ProcessState, route: &str) -> Option<usize> {
    let members: Vec<&Member> = active_members(routing, route).collect();
    let own_status = process.routes.iter().find(|(name, status)| name == route && status.standby.is_none());
    if members.is_empty() && own_status.is_none() {
        return None;
    }

    // The database's figure may be older than this process's, so take the higher.
    let in_database: usize = members.iter().map(|member| member.buckets.len()).sum();
    let in_process = own_status.map_or(0, |(_, status)| status.buckets);
    Some(in_database.max(in_process))
}

/// Returns the route's members that are not on standby.
fn active_members<'a>(routing: &'a Routing, route: &str) -> impl Iterator<Item = &'a Member> {
    routing.members.iter().filter(move |member| member.route == route && !member.is_standby)
}

fn route_needs_relay(stored: &StoredState, routing: &Routing, route: &str) -> bool {
    if !stored.may_sleep {
        return true;
    }
    routing.pause_of(route).is_none() && should_be_awake(stored, routing, Subset::OfRoute(route))
}

/// Whether these events, or an overdue scheduled event, should have woken a sleeping outbox by now. Events that wait
/// for a retry or an operator do not wake it.
fn should_be_awake(stored: &StoredState, routing: &Routing, subset: Subset<'_>) -> bool {
    stored.overdue > WAKE_WITHIN || longest_wait(stored, routing, subset).is_some_and(|wait| wait > WAKE_WITHIN)
}

/// Returns a problem for each of the states unrouted, retrying, blocked and dead that has events.
fn event_state_problems(stored: &StoredState) -> Vec<Problem> {
    // Until a relay has run, it is not known which events are unrouted.
    let unrouted = match &stored.routing {
        Some(routing) if relays::any_has_run(routing) => {
            backlog_of(stored, routing, Subset::Unrouted).map(|group| group.events).sum()
        }
        _ => 0,
    };

    let mut problems = Vec::new();
    for (code, count, state) in [
        (Code::NoRoute, unrouted, "without a matching route"),
        (Code::Retrying, stored.retrying, "waiting for a retry"),
        (Code::Blocked, stored.blocked, "waiting for an operator"),
        (Code::DeadLetters, stored.dead_letters, "failed permanently"),
    ] {
        if count > 0 {
            problems.push(Problem::new(code, format!("{} {state}", events(count))));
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

/// Returns the problems of capture that the database shows, except those that a relay has already `reported`.
#[cfg(feature = "wal")]
fn capture_problems(stored: &StoredState, process: &ProcessState, reported: &[Problem]) -> Vec<Problem> {
    let Some(capture) = &stored.capture else { return Vec::new() };
    let mut problems = Vec::new();

    if let Some(cause) = &capture.problem {
        let has_lost_position = capture.gap_reason.is_some();
        if has_lost_position {
            problems.push(Problem::new(Code::CaptureHalted, cause));
        } else if !relay_explains_stopped_capture(process, reported) {
            problems.push(Problem::new(Code::CaptureStopped, cause));
        }
    }

    if let Some(cause) = &capture.cleanup_problem {
        problems.push(Problem::new(Code::CleanupFailing, cause));
    }

    if capture.state != outbox_pg::wal::CaptureState::Off
        && let Some(cause) = stored.layout.capture_problem()
    {
        problems.push(Problem::new(Code::UnsafeDatabase, cause));
    }

    problems.retain(|problem| !has_code(reported, problem.code));
    problems
}

/// Whether a relay says why capture is not running. The database shows only that nobody reads the replication slot. A
/// relay that runs capture knows the reason, so its problem is better, even if it has another code.
#[cfg(feature = "wal")]
fn relay_explains_stopped_capture(process: &ProcessState, reported: &[Problem]) -> bool {
    process.captures || has_code(reported, Code::CaptureHalted)
}

#[cfg(feature = "wal")]
fn has_code(problems: &[Problem], code: Code) -> bool {
    problems.iter().any(|problem| problem.code == code)
}

/// Returns a problem for each route whose events are late, and for an overdue scheduled event, unless a `known` problem
/// explains the delay.
fn delay_problems(stored: &StoredState, known: &[Problem], now: SystemTime) -> Vec<Problem> {
    let is_backlog_counted = !stored.backlog.is_empty();

    let mut problems = Vec::new();
    match &stored.routing {
        Some(routing) if is_backlog_counted => problems.extend(late_route_problems(stored, routing, known, now)),
        _ => problems.extend(late_outbox_problem(stored, known, now)),
    }
    problems.extend(overdue_problem(stored, known, now));
    problems
}

fn late_route_problems(stored: &StoredState, routing: &Routing, known: &[Problem], now: SystemTime) -> Vec<Problem> {
    // The routes are unknown until a relay has run.
    let Some(routes) = &routing.routes else { return Vec::new() };

    let mut problems = Vec::new();
    for (route, _) in routes.iter() {
        let Some(age) = longest_wait(stored, routing, Subset::OfRoute(route)) else { continue };
        let is_explained = known.iter().any(|problem| can_delay_any_event(problem.code) && affects(problem, route));
        if age > LATE && !is_explained {
            let code = if is_standing_still(routing, route) { Code::Stalled } else { Code::Lagging };
            problems.push(late_problem(code, age, now).on_route(route));
        }
    }
    problems
}

/// Reports late events for the outbox as a whole. It is used if the backlog has not been counted by route.
fn late_outbox_problem(stored: &StoredState, known: &[Problem], now: SystemTime) -> Option<Problem> {
    // Only the age of the oldest event is known, and not which event that is. Any failing or unrouted event, and any
    // problem on any route, could therefore explain the delay.
    let has_failing_events = stored.retrying + stored.blocked > 0;
    let has_cause = known.iter().any(|problem| can_delay_any_event(problem.code) || problem.code == Code::NoRoute);
    if stored.oldest_age <= LATE || has_failing_events || has_cause {
        return None;
    }
    Some(late_problem(Code::Lagging, stored.oldest_age, now))
}

fn overdue_problem(stored: &StoredState, known: &[Problem], now: SystemTime) -> Option<Problem> {
    // A relay moves due scheduled events to the outbox even while its destinations are down. Only a missing relay or a
    // problem with the database therefore explains why one is overdue. (`Stale` means that the health is unknown.)
    let is_explained =
        known.iter().any(|problem| matches!(problem.code, Code::NoRelay | Code::DatabaseError | Code::Stale));
    if stored.overdue <= LATE || is_explained {
        return None;
    }

    let cause = format!("a scheduled event has been due for {} s", stored.overdue.as_secs());
    Some(Problem::new(Code::Stalled, cause).starting(now.checked_sub(stored.overdue)))
}

fn late_problem(code: Code, age: Duration, now: SystemTime) -> Problem {
    Problem::new(code, format!("the oldest event has waited {} s", age.as_secs())).starting(now.checked_sub(age))
}

/// A problem without a route affects every route.
fn affects(problem: &Problem, route: &str) -> bool {
    problem.scope.route.as_deref().is_none_or(|own| own == route)
}

/// Whether no relay publishes anything on the route, which includes having no relay.
fn is_standing_still(routing: &Routing, route: &str) -> bool {
    !active_members(routing, route).any(may_be_publishing)
}

/// Whether a relay reports a publish rate, or has yet to measure one.
fn may_be_publishing(member: &Member) -> bool {
    // This counts from when the relay started, or its destination last failed or recovered.
    let seconds_in_state = member.condition.destination_seconds;
    let is_measuring = seconds_in_state < RATE_KNOWN_AFTER.as_secs();
    is_measuring || member.report.as_ref().is_some_and(|report| report.published_per_minute > 0)
}

/// Whether a problem with this code can delay every event within its scope, and so explains why events are late.
///
/// Retrying, blocked and unrouted events are not listed, because they delay only their own aggregates. They cannot
/// make a route look late, because [`longest_wait`] leaves them out.
const fn can_delay_any_event(code: Code) -> bool {
    matches!(
        code,
        Code::NoRelay
            | Code::BrokerUnavailable
            | Code::DatabaseError
            | Code::TopicPaused
            | Code::HandlerMissing
            | Code::QueueStuck
            | Code::QueueDraining
            | Code::RelayLate
            | Code::RowsLocked
            | Code::RoutePaused
            | Code::Stale
    )
}

/// A part of the pending events.
#[derive(Clone, Copy)]
enum Subset<'a> {
    /// Those that the route with this name matches.
    OfRoute(&'a str),
    /// Those that no route matches.
    Unrouted,
}

/// Returns the groups of the backlog that consist of these events.
fn backlog_of<'a>(stored: &'a StoredState, routing: &Routing, subset: Subset<'_>) -> impl Iterator<Item = &'a Backlog> {
    let route = match subset {
        Subset::OfRoute(route) => Some(route),
        Subset::Unrouted => None,
    };
    stored.backlog.iter().filter(move |group| routing.route_of(&group.aggregate_type, &group.event_type) == route)
}

/// Returns the age of the oldest of these events, leaving out the aggregates that wait for a retry or an operator.
/// Returns `None` if there are no such events, or their age is not known.
fn longest_wait(stored: &StoredState, routing: &Routing, subset: Subset<'_>) -> Option<Duration> {
    // The query leaves out at most `COUNT_LIMIT` failing aggregates. If there are more, its ages may be those of events
    // that wait for a good reason, so they are ignored.
    if stored.retrying + stored.blocked >= COUNT_LIMIT {
        return None;
    }
    backlog_of(stored, routing, subset).map(|group| group.waited).max()
}

/// Formats a number of events, which is capped at [`COUNT_LIMIT`].
pub(crate) fn events(count: u64) -> String {
    match count {
        1 => "1 event".to_owned(),
        COUNT_LIMIT.. => format!("{COUNT_LIMIT} or more events"),
        _ => format!("{count} events"),
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::{Filter, Routes};

    use super::*;
    use crate::DestinationState;
    use crate::telemetry::problem::UNREACHED;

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
        ProcessState { routes: vec![route("users"), route("orders")], ..ProcessState::default() }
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
            status.store_error = Some(UNREACHED.to_owned());
            status.is_connecting = true;
        };
        let cases: [(StoredState, ProcessState, &[Code]); 20] = [
            (waiting(0), relay(|status| status.isolates_crash = true), &[CrashIsolation]),
            (waiting(59), relay(|_| ()), &[]),
            (waiting(61), relay(|_| ()), &[Stalled]),
            (StoredState { dead_letters: 1, ..waiting(61) }, relay(|_| ()), &[Stalled, DeadLetters]),
            (held(), relay(|_| ()), &[Retrying]),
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
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/README.md")).unwrap();
        for code in Code::ALL {
            let mut rows = page.lines().filter(|line| line.contains(&format!("| {} |", code.severity().as_str())));
            assert!(rows.any(|row| row.contains(&format!("`{}`", code.as_str()))), "{code:?}");
        }
    }
}
