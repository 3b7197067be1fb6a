//! The overview: health, counts, charts, routes and relays.

use std::sync::Arc;

use axum::{Extension, Json};
use maud::{Markup, html};
use outbox_pg::wal::{CaptureState, CaptureStatus};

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

/// An older backlog is reported even if no cause is known.
const LATE_SECONDS: f64 = 60.0;

pub(super) async fn page(
    call: Call,
    Extension(user): Extension<User>,
    Extension(samples): Extension<Arc<Samples>>,
    probes: Option<Extension<Arc<PgRelayHealth>>>,
) -> Reply {
    let mut admin = call.admin();
    let load = async { Ok((admin.overview().await?, admin.capture().await)) };
    let Json(((status, routes), capture)) = call.run(load).await.map_err(|error| Page::from(error).live())?;
    let problem = capture_problem(capture.as_ref().ok(), probes.as_ref().map(|probes| &*probes.0));
    let samples = samples.recent();
    let series = |value: fn(&Sample) -> Option<f64>| samples.iter().map(value).collect::<Vec<_>>();
    // The gauges are sampled less often than this page loads, so their charts end with the current value.
    let gauge = |title, value, current: f64, unit| {
        let mut values = series(value);
        values.pop();
        values.push(Some(current));
        chart(title, "cluster-wide", Some(current), &values, unit)
    };
    let throughput = series(|sample| Some(sample.throughput));
    let oldest = status.oldest_pending_age_seconds.unwrap_or_default();
    let body = html! {
        (heading("Overview", text(&format!("Schema {} · served by relay {}", status.schema, call.settings().name)), ""))
        (health(&status, &routes, problem.as_ref()))
        .card.counts {
            a href="/ui/events?state=pending" {
                small { "Backlog" }
                .value { @if !status.pending.exact { "~" } (format::number(status.pending.rows)) }
            }
            a href="/ui/events?state=scheduled" { small { "Scheduled" } .value { (format::count(&status.scheduled)) } }
            @for (label, _, count, tone, link) in problem_counts(&status) {
                a href=(link) class=[(count.rows > 0).then_some(tone)] { small { (label) } .value { (format::count(count)) } }
            }
        }
        .charts {
            (chart("Throughput", "this relay", throughput.last().copied().flatten(), &throughput, rate))
            (gauge("Backlog", |sample| sample.backlog, status.pending.rows as f64, format::rounded))
            (gauge("Oldest pending event", |sample| sample.oldest_seconds, oldest, format::duration))
        }
        (card("Routes", "", routes::list(&routes, &user)))
        @match &capture {
            Ok(capture) if capture.state != CaptureState::Off || problem.is_some() => (capture_card(capture, problem.as_ref())),
            // Roles that predate capture cannot read its state, which matters only where it is configured.
            Err(error) if call.settings().capture.is_some() => (notice(Tone::Warn, format!("Capture: {error}"))),
            _ => {}
        }
        @if status.owners.iter().any(|owner| owner.relay.is_some()) {
            @let columns = ["Relay", "Route", "State", "Buckets", "Version", "Last heartbeat"];
            (card("Relays", "", table(columns, status.owners.iter().filter_map(relay))))
        }
    };
    Ok(Page::new("Overview", body).live())
}

fn rate(per_second: f64) -> String {
    if per_second < 10.0 { format!("{per_second:.1}/s") } else { format::rounded(per_second) + "/s" }
}

/// The counts that are zero in a healthy outbox: label, noun, count, tone and link.
const fn problem_counts(status: &Status) -> [(&str, &str, &Count, Tone, &str); 4] {
    [
        ("Retrying", "retrying event", &status.retrying, Tone::Warn, "/ui/events?state=retrying"),
        ("Blocked", "blocked event", &status.blocked, Tone::Bad, "/ui/events?state=blocked"),
        ("Unrouted", "unrouted event", &status.unrouted, Tone::Warn, "/ui/routes"),
        ("Dead letters", "dead letter", &status.dead_letters, Tone::Warn, "/ui/dead-letters"),
    ]
}

/// One line with a link for each problem, the most severe first.
fn health(status: &Status, routes: &RouteList, capture: Option<&CaptureProblem>) -> Markup {
    let mut problems = Vec::new();
    if routes.items.is_empty() {
        problems.push((Tone::Bad, "No relay has run yet".to_owned(), "/ui/routes"));
    }
    problems.extend(capture.map(|problem| (Tone::Bad, format!("Capture {}", problem.state), "#capture")));
    for route in &routes.items {
        let problem = route.problem.as_ref().map(|problem| (Tone::Bad, format!("{}: {}", route.name, problem.summary)));
        let pause = route.pause.as_ref().map(|_| (Tone::Warn, format!("{} is paused", route.name)));
        problems.extend(problem.into_iter().chain(pause).map(|(tone, label)| (tone, label, "/ui/routes")));
    }
    for (_, noun, count, tone, link) in problem_counts(status) {
        problems.extend((count.rows > 0).then(|| (tone, format::counted(count, noun), link)));
    }
    if let Some(age) = status.oldest_pending_age_seconds.filter(|age| *age > LATE_SECONDS) {
        problems.push((
            Tone::Warn,
            format!("Oldest event has waited {}", format::duration(age)),
            "/ui/events?state=pending",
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

/// The database shows a gap or an idle slot. Only a relay knows why it cannot read the slot.
fn capture_problem(capture: Option<&CaptureStatus>, relay: Option<&PgRelayHealth>) -> Option<CaptureProblem> {
    if let Some(cause) = capture.and_then(|capture| capture.gap_reason.clone()) {
        return Some(CaptureProblem { state: "halted", cause });
    }
    let state = if relay.and_then(PgRelayHealth::capture_halted).is_some() { "halted" } else { "not running" };
    let cause = relay.and_then(PgRelayHealth::capture_problem).map(|error| error.to_string());
    Some(CaptureProblem { state, cause: cause.or_else(|| capture?.problem.clone())? })
}

fn capture_card(capture: &CaptureStatus, problem: Option<&CaptureProblem>) -> Markup {
    let size = |bytes: Option<u64>| html! { (bytes.map_or_else(|| "–".to_owned(), format::bytes)) };
    let (tone, state) = problem.map_or((Tone::Good, "running"), |problem| (Tone::Bad, problem.state));
    let row = [
        html! { strong #capture { (text(capture.slot.as_deref().unwrap_or_default())) } },
        html! { (badge(tone, state)) @if let Some(problem) = problem { small { (text(&problem.cause)) } } },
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
        (Tone::Neutral, "Standby", condition.difference)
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
