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
use super::text::Text;
#[cfg(feature = "postgres")]
use crate::problems::{Code, Problem, groups::Group};
use crate::telemetry::histogram::Histogram;
use crate::telemetry::recorded::{ByKind, Recorded};
use crate::telemetry::{DestinationFigures, DestinationState};
use crate::{RelayHealth, RouteHealth};

/// The `route` label of metrics that describe the whole outbox.
pub(super) const ALL_ROUTES: &str = "*";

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
                text.integer(&families::EVENTS_FAILED, &[route.name(), &event_type, kind], count);
            }
        }
    }

    // Event types are not known in advance, so only their total can start at zero.
    text.family(&families::PUBLISH_FAILURES);
    for route in routes {
        for (kind, count) in with_zeros(route.counters.recorded.failures_by_kind(), &ERROR_KINDS) {
            text.integer(&families::PUBLISH_FAILURES, &[route.name(), kind], count);
        }
    }
}

fn dead_letters_written(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::DEAD_LETTERS_WRITTEN);
    for route in routes {
        for (kind, count) in with_zeros(route.counters.recorded.dead(), &DEAD_KINDS) {
            text.integer(&families::DEAD_LETTERS_WRITTEN, &[route.name(), kind], count);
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
        text.integer(&families::LATE_EVENTS, &[route.name(), "look_back"], counters.late_look_back.load(Relaxed));
        text.integer(&families::LATE_EVENTS, &[route.name(), "full_sweep"], counters.late_full_sweep.load(Relaxed));
    }
}

fn wakeups(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::WAKEUPS);
    for route in routes {
        let counts = route.counters.recorded.wakeups();
        for cause in WakeCause::ALL.iter().map(|cause| cause.as_str()) {
            let count = counts.get(cause).copied().unwrap_or(0);
            text.integer(&families::WAKEUPS, &[route.name(), cause], count);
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
        text.integer(&families::DESTINATION_ACKS, &[route, &destination.name], destination.acknowledged);
    }

    text.family(&families::DESTINATION_ERRORS);
    for (route, destination) in &destinations {
        for (kind, count) in with_zeros(destination.errors.clone(), &ERROR_KINDS) {
            text.integer(&families::DESTINATION_ERRORS, &[route, &destination.name, kind], count);
        }
    }

    text.family(&families::DESTINATION_UP);
    for (route, destination) in &destinations {
        if let Some(is_up) = destination.is_up {
            text.integer(&families::DESTINATION_UP, &[route, &destination.name], is_up.into());
        }
    }
}

/// Writes the values that were read from the database. An unknown value omits its family.
pub(super) fn database(text: &mut Text, figures: &DatabaseFigures) {
    text.family_with_float(&families::PENDING, ALL_ROUTES, figures.pending.map(number));
    text.family_with_float(&families::PENDING_ESTIMATED, ALL_ROUTES, figures.pending_estimated.map(flag));
    text.family_with_float(&families::OLDEST_PENDING, ALL_ROUTES, figures.oldest_pending_age.map(seconds));
    text.family_with_float(&families::RETRIES_WAITING, ALL_ROUTES, figures.retries_waiting.map(number));
    text.family_with_float(&families::DEAD_LETTERS_STORED, ALL_ROUTES, figures.dead_letters.map(number));
    text.family_with_float(&families::BLOCKED, ALL_ROUTES, figures.blocked_aggregates.map(number));
    text.family_with_float(&families::WRITER_AGE, ALL_ROUTES, figures.oldest_writer_age.map(seconds));
    text.family_with_float(&families::XMIN_AGE, ALL_ROUTES, figures.oldest_xmin_age.map(number));
    text.family_with_float(&families::DEAD_ROWS, ALL_ROUTES, figures.dead_rows.map(number));
}

/// Writes the current state of each route.
pub(super) fn gauges(text: &mut Text, routes: &[RouteHealth]) {
    float_per_route(text, &families::IN_FLIGHT, routes, |route| load(&route.gauges.in_flight));
    float_per_route(text, &families::SPILLED_AGGREGATES, routes, |route| load(&route.gauges.spilled_aggregates));
    breakers(text, routes);
    float_per_route(text, &families::PAUSED_TOPICS, routes, |route| load(&route.gauges.paused_topics));
    float_per_route(text, &families::ROUTE_PAUSED, routes, |route| flag(route.status().paused));
    float_per_route(text, &families::BUCKETS, routes, |route| number(route.status().buckets as u64));
    float_per_route(text, &families::STANDBY, routes, |route| flag(route.status().standby.is_some()));
}

/// Writes the state of each route's circuit breaker: 0 if it is closed, 1 if half-open and 2 if open. A route is
/// omitted while only other relays deliver its events, and until this relay has checked its destination.
fn breakers(text: &mut Text, routes: &[RouteHealth]) {
    text.family(&families::BREAKER_STATE);
    for route in routes {
        let status = route.status();
        let delivers_events = status.owner;
        if delivers_events && status.destination != DestinationState::Unknown {
            text.float(&families::BREAKER_STATE, &[route.name()], load(&route.gauges.breaker));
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
    text.family_with_float(&families::UNROUTED, ALL_ROUTES, Some(seconds(age)));
}

/// Writes whether the relay is listening for commit notifications, or nothing if it only polls.
pub(super) fn listener(text: &mut Text, is_up: Option<bool>) {
    text.family_with_float(&families::LISTENER, ALL_ROUTES, is_up.map(flag));
}

/// Writes the figures of the job that deletes old history rows and dead letters, if it is enabled.
pub(super) fn retention(text: &mut Text, figures: Option<RetentionFigures>) {
    let Some(retention) = figures else { return };

    text.family_with_float(&families::RETENTION_AGE, ALL_ROUTES, Some(seconds(retention.age)));

    // The label says in which state the deleted events were. Those in the history were "published".
    text.family(&families::RETENTION_REMOVED);
    text.integer(&families::RETENTION_REMOVED, &[ALL_ROUTES, "published"], retention.published);
    text.integer(&families::RETENTION_REMOVED, &[ALL_ROUTES, "dead"], retention.dead_letters);
}

/// Writes the figures of change data capture from the write-ahead log, if this process is configured for it.
pub(super) fn capture(text: &mut Text, figures: Option<CaptureFigures>) {
    let Some(capture) = figures else { return };

    text.family_with_float(&families::CAPTURED, ALL_ROUTES, Some(number(capture.events)));
    text.family_with_float(&families::CAPTURE_DEFECTS, ALL_ROUTES, Some(number(capture.defects)));
    text.family_with_float(&families::CAPTURE_HALTED, ALL_ROUTES, Some(flag(capture.halted)));
    text.family_with_float(&families::CLEANUP_DELETED, ALL_ROUTES, Some(number(capture.deleted_rows)));
    text.family_with_float(&families::CLEANUP_FAILING, ALL_ROUTES, Some(flag(capture.cleanup_failing)));
}

/// Writes the state of the replication slot that capture reads, if there is one.
pub(super) fn slot(text: &mut Text, figures: Option<SlotFigures>) {
    let Some(slot) = figures else { return };

    text.family_with_float(&families::CAPTURE_LAG, ALL_ROUTES, slot.lag_bytes.map(number));
    text.family_with_float(&families::WAL_RETAINED, ALL_ROUTES, slot.retained_bytes.map(number));
    text.family_with_float(&families::WAL_SAFE, ALL_ROUTES, slot.safe_bytes.map(number));
    text.family_with_float(&families::SLOT_ACTIVE, ALL_ROUTES, Some(flag(slot.active)));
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
        text.integer(&families::PROBLEMS, &[ALL_ROUTES, code.as_str(), code.severity().as_str()], count as u64);
    }
}

/// Writes how many outboxes have a problem with each code. A group is one cause, with the outboxes that it affects.
#[cfg(feature = "postgres")]
pub(super) fn affected_outboxes(text: &mut Text, groups: &[Group]) {
    text.family(&families::AFFECTED_OUTBOXES);
    for code in Code::ALL {
        let outboxes: HashSet<_> =
            groups.iter().filter(|group| group.problem.code == *code).flat_map(|group| &group.outboxes).collect();
        text.integer(&families::AFFECTED_OUTBOXES, &[ALL_ROUTES, code.as_str()], outboxes.len() as u64);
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
        text.integer(family, &[route.name()], count_of(route).load(Relaxed));
    }
}

/// Writes a family with one floating-point sample for each route.
fn float_per_route(text: &mut Text, family: &Family, routes: &[RouteHealth], value_of: fn(&RouteHealth) -> f64) {
    text.family(family);
    for route in routes {
        text.float(family, &[route.name()], value_of(route));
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

fn load(gauge: &AtomicU64) -> f64 {
    number(gauge.load(Relaxed))
}

/// Converts a count to a sample value. Precision is lost above 2^53.
#[expect(clippy::cast_precision_loss, reason = "the format has floats only")]
const fn number(count: u64) -> f64 {
    count as f64
}

const fn seconds(duration: Duration) -> f64 {
    duration.as_secs_f64()
}

pub(super) const fn flag(is_set: bool) -> f64 {
    if is_set { 1.0 } else { 0.0 }
}
