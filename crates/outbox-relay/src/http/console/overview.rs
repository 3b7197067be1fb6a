//! The overview: health, counts, charts, routes and relays.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::{Extension, Json};
use maud::{Markup, html};
use outbox_pg::wal::{CaptureError, CaptureState, CaptureStatus};

use super::chart::chart;
use super::layout::{Page, Reply};
use super::samples::{Sample, Samples};
use super::session::User;
use super::widgets::{Tone, badge, card, heading, notice, table, text};
use super::{format, routes};
use crate::PgRelayHealth;
use crate::admin::response::{Count, Owner, Status};
use crate::admin::routes::RouteList;
use crate::http::api::Call;

/// A backlog whose oldest event exceeds this age is reported as a problem, even if no cause is known.
const LATE_SECONDS: f64 = 60.0;

/// The overview's data that comes from this process's memory instead of a database query.
#[derive(Debug)]
pub(crate) struct Host {
    /// The name and health of the relay in this process.
    pub(crate) relay: Option<(String, PgRelayHealth)>,
    /// `None` with many outboxes, which have no charts.
    pub(crate) samples: Option<Samples>,
}

pub(super) async fn page(call: Call, Extension(user): Extension<User>, Extension(host): Extension<Arc<Host>>) -> Reply {
    let mut admin = call.admin();
    let load = async { Ok((admin.overview().await?, admin.capture().await)) };
    let Json(((status, routes), capture)) = call.run(load).await.map_err(|error| Page::from(error).live())?;
    let health_here = host.relay.as_ref().map(|(_, health)| health);
    let problem = capture_problem(capture.as_ref().ok(), health_here);
    let cleanup = health_here.and_then(|health| health.capture.as_ref()?.cleanup_problem());
    let served_by = host.relay.as_ref().map(|(name, _)| format!(" · served by relay {name}")).unwrap_or_default();
    let samples = host.samples.as_ref().map(Samples::recent).unwrap_or_default();
    let series = |value: fn(&Sample) -> Option<f64>| samples.iter().map(value).collect::<Vec<_>>();
    // The gauges are sampled less often than this page loads, so their charts end with the current value.
    let gauge = |title, value, current: f64, unit| {
        let mut values = series(value);
        values.pop();
        values.push(Some(current));
        chart(title, "cluster-wide", Some(current), &values, unit)
    };
    let throughput = routes.items.iter().filter_map(|route| route.events_per_second).fold(0.0, |a, b| a + b);
    let oldest = status.oldest_pending_age_seconds.unwrap_or_default();
    let body = html! {
        (heading("Overview", text(&format!("Schema {}{served_by}", status.schema)), ""))
        (health(&status, &routes, problem.as_ref(), cleanup.is_some(), admin.takes_turns()))
        .card.counts {
            a href="events?state=pending" {
                small { "Backlog" }
                .value { (format::estimate(&status.pending)) }
            }
            a href="events?state=scheduled" { small { "Scheduled" } .value { (format::count(&status.scheduled)) } }
            @for (label, _, count, tone, link) in problem_counts(&status) {
                a href=(link) class=[(count.rows > 0).then_some(tone)] { small { (label) } .value { @if label == "Unrouted" { (format::estimate(count)) } @else { (format::count(count)) } } }
            }
        }
        @if host.samples.is_some() { .charts {
            (gauge("Throughput", |sample| sample.throughput, throughput, format::rate))
            (gauge("Backlog", |sample| sample.backlog, status.pending.rows as f64, format::rounded))
            (gauge("Oldest pending event", |sample| sample.oldest_seconds, oldest, format::duration))
        } }
        (card("Routes", "", routes::list(&routes, &user)))
        @match &capture {
            Ok(capture) if capture.state != CaptureState::Off || problem.is_some() => (capture_card(capture, problem.as_ref(), cleanup.as_ref())),
            // A database role created before capture existed cannot read the capture state. Show the error only if this
            // relay has capture configured.
            Err(error) if health_here.is_some_and(|health| health.capture.is_some()) => (notice(Tone::Warn, format!("Capture: {error}"))),
            _ => {}
        }
        @if status.owners.iter().any(|owner| owner.relay.is_some()) {
            @let columns = ["Relay", "Route", "State", "Buckets", "Version", "Last heartbeat"];
            #relays { (card("Relays", "", table(columns, status.owners.iter().filter_map(relay)))) }
        }
    };
    Ok(Page::new("Overview", body).live())
}

/// The counts that are zero in a healthy outbox: label, noun, count, tone and link.
const fn problem_counts(status: &Status) -> [(&str, &str, &Count, Tone, &str); 4] {
    [
        ("Retrying", "retrying event", &status.retrying, Tone::Warn, "events?state=retrying"),
        ("Blocked", "blocked event", &status.blocked, Tone::Bad, "events?state=blocked"),
        ("Unrouted", "unrouted event", &status.unrouted, Tone::Warn, "routes"),
        ("Dead letters", "dead letter", &status.dead_letters, Tone::Warn, "dead-letters"),
    ]
}

/// One line with a link for each problem, the most severe first.
fn health(
    status: &Status,
    routes: &RouteList,
    capture: Option<&CaptureProblem>,
    cleanup_fails: bool,
    takes_turns: bool,
) -> Markup {
    let mut problems = Vec::new();
    if routes.items.is_empty() && !takes_turns {
        problems.push((Tone::Bad, "No relay has run yet".to_owned(), "routes"));
    }
    problems.extend(capture.map(|problem| (Tone::Bad, format!("Capture {}", problem.state), "#capture")));
    problems.extend(cleanup_fails.then(|| (Tone::Warn, "Source clean-up is failing".to_owned(), "#capture")));
    for route in &routes.items {
        let problem = route
            .problem
            .as_ref()
            .map(|problem| (routes::tone(problem.cause), format!("{}: {}", route.name, problem.summary)));
        let pause = route.pause.as_ref().map(|_| (Tone::Warn, format!("{} is paused", route.name)));
        problems.extend(problem.into_iter().chain(pause).map(|(tone, label)| (tone, label, "routes")));
    }
    let standby: BTreeSet<&str> =
        status.owners.iter().filter(|owner| owner.standby).filter_map(|owner| owner.relay.as_deref()).collect();
    problems.extend(standby.into_iter().map(|name| (Tone::Warn, format!("Relay {name} is on standby"), "#relays")));
    for (_, noun, count, tone, link) in problem_counts(status) {
        problems.extend((count.rows > 0).then(|| (tone, format::counted(count, noun), link)));
    }
    if let Some(age) = status.oldest_pending_age_seconds.filter(|age| *age > LATE_SECONDS) {
        problems.push((
            Tone::Warn,
            format!("Oldest event has waited {}", format::duration(age)),
            "events?state=pending",
        ));
    }
    problems.sort_by_key(|(tone, ..)| std::cmp::Reverse(*tone));
    let line = html! {
        strong {
            @if problems.is_empty() { "Healthy: every route is delivering" }
            @for (_, label, link) in &problems { a href=(link) { (text(label)) } }
        }
    };
    notice(problems.first().map_or(Tone::Good, |(tone, ..)| *tone), line)
}

struct CaptureProblem {
    state: &'static str,
    cause: String,
}

/// Returns why capture is not working, if it is not. The database shows a gap or an idle slot, but only the relay's
/// health gives the reason why it cannot read the slot.
fn capture_problem(capture: Option<&CaptureStatus>, relay: Option<&PgRelayHealth>) -> Option<CaptureProblem> {
    if let Some(cause) = capture.and_then(|capture| capture.gap_reason.clone()) {
        return Some(CaptureProblem { state: "halted", cause });
    }
    let state = if relay.and_then(PgRelayHealth::capture_halted).is_some() { "halted" } else { "not running" };
    let cause = relay.and_then(PgRelayHealth::capture_problem).map(|error| error.to_string());
    Some(CaptureProblem { state, cause: cause.or_else(|| capture?.problem.clone())? })
}

fn capture_card(capture: &CaptureStatus, problem: Option<&CaptureProblem>, cleanup: Option<&CaptureError>) -> Markup {
    let size = |bytes: Option<u64>| html! { (bytes.map_or_else(|| "–".to_owned(), format::bytes)) };
    let (tone, state) = problem.map_or((Tone::Good, "running"), |problem| (Tone::Bad, problem.state));
    let row = [
        html! { strong #capture { (text(capture.slot.as_deref().unwrap_or_default())) } },
        html! {
            (badge(tone, state))
            @if let Some(problem) = problem { small { (text(&problem.cause)) } }
            @if let Some(error) = cleanup { small { (text(&error.to_string())) } }
        },
        size(capture.lag_bytes),
        size(capture.retained_bytes),
    ];
    card("Capture", "", table(["Slot", "State", "Lag", "Retained WAL"], [row]))
}

fn relay(owner: &Owner) -> Option<[Markup; 6]> {
    let condition = owner.condition.clone().unwrap_or_default();
    let error = condition.destination_error.or(condition.database_error);
    let (tone, state, detail) = if owner.lease_left_seconds.is_none_or(|left| left <= 0.0) {
        (Tone::Bad, "Lease expired", None)
    } else if owner.standby {
        (Tone::Warn, "Standby", condition.difference)
    } else if owner.told_seconds.zip(owner.lease_left_seconds).is_some_and(|(age, left)| age > 2.0 * left) {
        (Tone::Warn, "Late", None)
    } else if error.is_some() {
        (Tone::Bad, "Failing", error)
    } else {
        (Tone::Good, "Running", None)
    };
    Some([
        html! { strong { (text(owner.relay.as_ref()?)) } },
        text(&owner.route),
        html! { (badge(tone, state)) @if let Some(detail) = detail { small { (text(&detail)) } } },
        html! { (owner.buckets) " of 64" },
        text(owner.version.as_deref().unwrap_or_default()),
        html! { @if let Some(age) = owner.told_seconds { (format::duration(age)) " ago" } },
    ])
}
