//! The sections of a Prometheus metrics page. The `render` functions for one outbox and for many each call the sections
//! that apply to them.
//!
//! `families.rs` defines the families, with help texts that say what each value means. A section writes a few related
//! families. For each, it writes the `HELP` and `TYPE` lines once with [`Text::family`], and then the samples, whose
//! label values follow the order of the family's label names.

#[cfg(feature = "postgres")]
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use outbox_core::{ErrorKind, WakeCause};

use super::families::{self, Family};
use super::figures::{CaptureFigures, DatabaseFigures, RetentionFigures, SlotFigures};
use super::text::{ALL_ROUTES, Text};
#[cfg(feature = "postgres")]
use crate::problems::{Code, Problem, groups::Group};
use crate::telemetry::histogram::Histogram;
use crate::telemetry::recorded::{ByKind, Recorded};
use crate::telemetry::{DestinationFigures, DestinationState};
use crate::{RelayHealth, RouteHealth, RouteStatus};

/// The kinds of publish failure.
const ERROR_KINDS: [&str; 6] = [
    ErrorKind::Failed.as_str(),
    ErrorKind::Misconfigured.as_str(),
    ErrorKind::Rejected.as_str(),
    ErrorKind::Throttled.as_str(),
    ErrorKind::Unavailable.as_str(),
    ErrorKind::Unconfirmed.as_str(),
];

/// The kinds of dead letter. The first two are not errors of a publisher: the engine uses them for an event that
/// crashes the relay, and for one that cannot be decoded.
const DEAD_KINDS: [&str; 5] =
    ["crash", "undecodable", ErrorKind::Failed.as_str(), ErrorKind::Rejected.as_str(), ErrorKind::Unconfirmed.as_str()];

/// Writes what each route has done since the process started.
pub(super) fn counters(text: &mut Text, routes: &[RouteHealth]) {
    integer_per_route(text, &families::EVENTS_PUBLISHED, routes, |route| &route.counters.published);
    failures(text, routes);
    dead_letters_written(text, routes);
    integer_per_route(text, &families::DUPLICATES, routes, |route| &route.counters.duplicates_reported);
    integer_per_route(text, &families::DROPPED, routes, |route| &route.counters.dropped);
    late_events(text, routes);
    integer_per_route(text, &families::LEASE_LOSSES, routes, |route| &route.counters.lease_losses);
    integer_per_route(text, &families::SPILLED_EVENTS, routes, |route| &route.counters.spilled);
    wakeups(text, routes);
}

fn failures(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::EVENTS_FAILED);
    for route in routes {
        for (event_type, kinds) in route.counters.recorded.failures() {
            for (kind, count) in kinds {
                text.value(&families::EVENTS_FAILED, &[route.name(), &event_type, kind], count);
            }
        }
    }

    // Event types are not known in advance, so only their total can start at zero.
    text.family(&families::PUBLISH_FAILURES);
    for route in routes {
        for (kind, count) in with_zeros(route.counters.recorded.failures_by_kind(), &ERROR_KINDS) {
            text.value(&families::PUBLISH_FAILURES, &[route.name(), kind], count);
        }
    }
}

fn dead_letters_written(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::DEAD_LETTERS_WRITTEN);
    for route in routes {
        for (kind, count) in with_zeros(route.counters.recorded.dead(), &DEAD_KINDS) {
            text.value(&families::DEAD_LETTERS_WRITTEN, &[route.name(), kind], count);
        }
    }
}

/// Adds a zero for each of `kinds` that has not occurred. Prometheus needs that earlier sample to see the first
/// occurrence as an increase.
fn with_zeros(mut counts: ByKind, kinds: &[&'static str]) -> ByKind {
    for &kind in kinds {
        counts.entry(kind).or_default();
    }
    counts
}

/// A late event became visible after the reader had passed its ID. The label says which of two scans found it.
fn late_events(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::LATE_EVENTS);
    for route in routes {
        let counters = &route.counters;
        text.value(&families::LATE_EVENTS, &[route.name(), "look_back"], counters.late_look_back.load(Relaxed));
        text.value(&families::LATE_EVENTS, &[route.name(), "full_sweep"], counters.late_full_sweep.load(Relaxed));
    }
}

fn wakeups(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::WAKEUPS);
    for route in routes {
        let counts = route.counters.recorded.wakeups();
        for cause in WakeCause::ALL.iter().map(|cause| cause.as_str()) {
            let count = counts.get(cause).copied().unwrap_or(0);
            text.value(&families::WAKEUPS, &[route.name(), cause], count);
        }
    }
}

/// Writes the families of routes that fan out to several destinations, or nothing if there is no such route.
pub(super) fn destinations(text: &mut Text, routes: &[RouteHealth]) {
    let mut destinations = Vec::new();
    for route in routes {
        for destination in DestinationFigures::all(&route.counters) {
            destinations.push((route.name(), destination));
        }
    }
    if destinations.is_empty() {
        return;
    }

    text.family(&families::DESTINATION_ACKS);
    for (route, destination) in &destinations {
        text.value(&families::DESTINATION_ACKS, &[route, &destination.name], destination.acknowledged);
    }

    text.family(&families::DESTINATION_ERRORS);
    for (route, destination) in &destinations {
        for (kind, count) in with_zeros(destination.errors.clone(), &ERROR_KINDS) {
            text.value(&families::DESTINATION_ERRORS, &[route, &destination.name, kind], count);
        }
    }

    text.family(&families::DESTINATION_UP);
    for (route, destination) in &destinations {
        if let Some(is_up) = destination.is_up {
            text.value(&families::DESTINATION_UP, &[route, &destination.name], u8::from(is_up));
        }
    }
}

/// Writes the values that were read from the database. An unknown value omits its family.
pub(super) fn database(text: &mut Text, figures: &DatabaseFigures) {
    text.single(&families::PENDING, figures.pending);
    text.single(&families::PENDING_ESTIMATED, figures.pending_estimated.map(u8::from));
    text.single(&families::OLDEST_PENDING, figures.oldest_pending_age.map(seconds));
    text.single(&families::RETRIES_WAITING, figures.retries_waiting);
    text.single(&families::DEAD_LETTERS_STORED, figures.dead_letters);
    text.single(&families::BLOCKED, figures.blocked_aggregates);
    text.single(&families::WRITER_AGE, figures.oldest_writer_age.map(seconds));
    text.single(&families::XMIN_AGE, figures.oldest_xmin_age);
    text.single(&families::DEAD_ROWS, figures.dead_rows);
}

/// Writes the current state of each route.
pub(super) fn gauges(text: &mut Text, routes: &[RouteHealth]) {
    integer_per_route(text, &families::IN_FLIGHT, routes, |route| &route.gauges.in_flight);
    integer_per_route(text, &families::SPILLED_AGGREGATES, routes, |route| &route.gauges.spilled_aggregates);
    breakers(text, routes);
    integer_per_route(text, &families::PAUSED_TOPICS, routes, |route| &route.gauges.paused_topics);
    status_per_route(text, &families::ROUTE_PAUSED, routes, |status| status.paused.into());
    status_per_route(text, &families::BUCKETS, routes, |status| status.buckets as u64);
    status_per_route(text, &families::STANDBY, routes, |status| status.standby.is_some().into());
}

/// Writes the state of each route's circuit breaker: 0 if it is closed, 1 if half-open and 2 if open. A route is
/// omitted while only other relays deliver its events, and until this relay has checked its destination.
fn breakers(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::BREAKER_STATE);
    for route in routes {
        let status = route.status();
        let delivers_events = status.owner;
        if delivers_events && status.destination != DestinationState::Unknown {
            text.value(&families::BREAKER_STATE, &[route.name()], route.gauges.breaker.load(Relaxed));
        }
    }
}

/// Writes the age of the first event that matches no route.
pub(super) fn unrouted(text: &mut Text, relay: &RelayHealth) {
    // A relay looks for such events only while it owns buckets. Otherwise it does not know the age, and must not report
    // zero.
    if !relay.routes().iter().any(|route| route.status().owner) {
        return;
    }

    let age = match relay.unrouted() {
        Some(event) => SystemTime::now().duration_since(event.created_at).unwrap_or_default(),
        None => Duration::ZERO,
    };
    text.single(&families::UNROUTED, Some(seconds(age)));
}

/// Writes the figures of the job that deletes old history rows and dead letters, if it is enabled.
pub(super) fn retention(text: &mut Text, figures: Option<RetentionFigures>) {
    let Some(retention) = figures else { return };

    text.single(&families::RETENTION_AGE, Some(seconds(retention.age)));

    // The label says in which state the deleted events were. Those in the history were "published".
    text.family(&families::RETENTION_REMOVED);
    text.value(&families::RETENTION_REMOVED, &[ALL_ROUTES, "published"], retention.published);
    text.value(&families::RETENTION_REMOVED, &[ALL_ROUTES, "dead"], retention.dead_letters);
}

/// Writes the figures of change data capture from the write-ahead log, if this process is configured for it.
pub(super) fn capture(text: &mut Text, figures: Option<CaptureFigures>) {
    let Some(capture) = figures else { return };

    text.single(&families::CAPTURED, Some(capture.events));
    text.single(&families::CAPTURE_DEFECTS, Some(capture.defects));
    text.single(&families::CAPTURE_HALTED, Some(u8::from(capture.halted)));
    text.single(&families::CLEANUP_DELETED, Some(capture.deleted_rows));
    text.single(&families::CLEANUP_FAILING, Some(u8::from(capture.cleanup_failing)));
}

/// Writes the state of the replication slot that capture reads, if there is one.
pub(super) fn slot(text: &mut Text, figures: Option<SlotFigures>) {
    let Some(slot) = figures else { return };

    text.single(&families::CAPTURE_LAG, slot.lag_bytes);
    text.single(&families::WAL_RETAINED, slot.retained_bytes);
    text.single(&families::WAL_SAFE, slot.safe_bytes);
    text.single(&families::SLOT_ACTIVE, Some(u8::from(slot.active)));
}

pub(super) fn histograms(text: &mut Text, routes: &[RouteHealth]) {
    histogram_per_route(text, &families::BATCH_DURATION, routes, |recorded| &recorded.batches);
    histogram_per_route(text, &families::DELIVERY_LATENCY, routes, |recorded| &recorded.deliveries);
    histogram_per_route(text, &families::PUBLISH_DURATION, routes, |recorded| &recorded.publishes);
    histogram_per_route(text, &families::READ_DURATION, routes, |recorded| &recorded.reads);
}

/// Writes the number of current problems with each code, including the codes that have none.
#[cfg(feature = "postgres")]
pub(super) fn problems(text: &mut Text, problems: &[Problem]) {
    text.family(&families::PROBLEMS);
    for code in Code::ALL {
        let count = problems.iter().filter(|problem| problem.code == *code).count();
        text.value(&families::PROBLEMS, &[ALL_ROUTES, code.as_str(), code.severity().as_str()], count);
    }
}

/// Writes how many outboxes have a problem with each code. A group is one cause, with the outboxes that it affects.
#[cfg(feature = "postgres")]
pub(super) fn affected_outboxes(text: &mut Text, groups: &[Group]) {
    text.family(&families::AFFECTED_OUTBOXES);
    for code in Code::ALL {
        let outboxes: HashSet<_> =
            groups.iter().filter(|group| group.problem.code == *code).flat_map(|group| &group.outboxes).collect();
        text.value(&families::AFFECTED_OUTBOXES, &[ALL_ROUTES, code.as_str()], outboxes.len());
    }
}

/// Writes a family with one integer sample for each route.
pub(super) fn integer_per_route(
    text: &mut Text,
    family: &Family,
    routes: &[RouteHealth],
    count_of: fn(&RouteHealth) -> &AtomicU64,
) {
    text.family(family);
    for route in routes {
        text.value(family, &[route.name()], count_of(route).load(Relaxed));
    }
}

/// Writes a family with one sample for each route, which is taken from its status.
fn status_per_route(text: &mut Text, family: &Family, routes: &[RouteHealth], value_of: fn(&RouteStatus) -> u64) {
    text.family(family);
    for route in routes {
        text.value(family, &[route.name()], value_of(&route.status()));
    }
}

fn histogram_per_route(
    text: &mut Text,
    family: &Family,
    routes: &[RouteHealth],
    histogram_of: fn(&Recorded) -> &Histogram,
) {
    text.family(family);
    for route in routes {
        let snapshot = histogram_of(&route.counters.recorded).snapshot();
        text.histogram(family, &[route.name()], &snapshot);
    }
}

const fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64()
}
