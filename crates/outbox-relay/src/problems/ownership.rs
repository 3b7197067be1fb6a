//! Finds the routes whose events no relay is responsible for. It does no I/O.
//!
//! A relay on standby gets no buckets. One outbox among many sleeps while it has no work, and then needs no relay.

use std::time::{Duration, SystemTime};

use outbox_core::Buckets;

use super::state::{ProcessState, StoredState, Subset};
use crate::telemetry::problem::{Code, Problem};

/// A sleeping outbox should have a relay within this time of its first event.
const WAKE_WITHIN: Duration = Duration::from_secs(10);

/// Returns a problem for each route whose buckets lack an owner, or one for the outbox if no relay has ever run.
pub(super) fn problems(stored: &StoredState, process: &ProcessState, now: SystemTime) -> Vec<Problem> {
    if stored.has_relay_run() {
        return stored.route_names().filter_map(|route| route_problem(stored, process, route, now)).collect();
    }

    let since = start_of(stored.oldest_age, now);
    never_run_problem(stored, process).map(|problem| problem.with_since(since)).into_iter().collect()
}

fn start_of(wait: Duration, now: SystemTime) -> Option<SystemTime> {
    if wait.is_zero() { None } else { now.checked_sub(wait) }
}

fn never_run_problem(stored: &StoredState, process: &ProcessState) -> Option<Problem> {
    // The routes are not stored yet, so every event counts as unrouted.
    let needs_relay = !stored.may_sleep || should_have_woken(stored, Subset::Unrouted);
    if needs_relay && !process.runs_relay() { Some(Problem::new(Code::NoRelay, "no relay has run yet")) } else { None }
}

fn route_problem(stored: &StoredState, process: &ProcessState, route: &str, now: SystemTime) -> Option<Problem> {
    let problem = match unowned_buckets(route, stored, process) {
        Some(0) => return None,
        Some(unowned) => Problem::new(Code::Rebalancing, format!("{unowned} buckets have no owner")),
        None if route_needs_relay(stored, route) => {
            // A relay that stops leaves no record, so count from the first event that it would have sent. One that is
            // due for a retry may be much older.
            let wait = if stored.retrying == 0 { stored.longest_wait(Subset::OfRoute(route)) } else { None };
            let since = wait.and_then(|wait| start_of(wait, now));
            Problem::new(Code::NoRelay, "no relay has a lease on the route").with_since(since)
        }
        None => return None,
    };
    Some(problem.on_route(route))
}

/// Counts the route's buckets that have no owner. Returns `None` if the route has no active relay.
fn unowned_buckets(route: &str, stored: &StoredState, process: &ProcessState) -> Option<usize> {
    let members: Vec<_> = stored.active_members(route).collect();
    let own_status = process.active_status(route);
    if members.is_empty() && own_status.is_none() {
        return None;
    }

    // The database's figure may be older than this process's, so take the higher.
    let in_database: usize = members.iter().map(|member| member.buckets.len()).sum();
    let in_process = own_status.map_or(0, |status| status.buckets);
    Some(Buckets::COUNT.saturating_sub(in_database.max(in_process)))
}

fn route_needs_relay(stored: &StoredState, route: &str) -> bool {
    if !stored.may_sleep {
        return true;
    }
    !stored.is_paused(route) && should_have_woken(stored, Subset::OfRoute(route))
}

/// Whether these events, or an overdue scheduled event, should have woken a sleeping outbox by now. Events that wait
/// for a retry or an operator do not wake it.
fn should_have_woken(stored: &StoredState, subset: Subset<'_>) -> bool {
    stored.overdue > WAKE_WITHIN || stored.longest_wait(subset).is_some_and(|wait| wait > WAKE_WITHIN)
}
