//! The console's first page for one outbox: its problems, counts, charts, routes and relays.
//!
//! The page reads the destinations' queues too, so that it does not report a healthy outbox while a queue cannot
//! deliver.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Extension;
use maud::{Html, html};
use outbox_core::Buckets;

use super::chart::chart;
use super::layout::{Page, Reply};
use super::navigation::Counts;
use super::samples::Samples;
use super::session::User;
use super::widgets::{NO_ACTIONS, NO_NOTE, Tone, badge, card, heading, table, text};
use super::{format, outboxes, problems, routes, sources};
use crate::admin::response::{Count, Owner, Status};
use crate::admin::routes::RouteList;
use crate::http::api::OutboxCall;
use crate::http::directory::Directory;
use crate::http::outbox_reader::{OutboxReader, Snapshot, copy_queue_figures, problems_of_all};
use crate::problems::{Problem, rules};

/// The relative path from an outbox's pages, which are in `outboxes/NAME/`, to the console's root.
const ROOT: &str = "../../";

pub(super) async fn page(
    call: OutboxCall,
    Extension(user): Extension<User>,
    Extension(chart_data): Extension<Arc<ChartData>>,
) -> Reply {
    let mut reader = OutboxReader::for_console(call.directory());
    let load = Box::pin(async {
        let (status, mut routes) = reader.switch_to(&call.outbox).read_overview().await?;
        let queues = reader.read_active_queues(&call.outbox).await;
        copy_queue_figures(&queues, &mut routes);
        Ok((status, routes, queues))
    });
    let (status, routes, queues) = call.run(load).await.map_err(|error| Page::from(error).auto_refresh())?;

    let body = html! {
        (heading("Overview", subtitle(&call, &status), NO_ACTIONS))
        (problem_list(call.directory(), &status, &queues))
        (counts_card(&status))
        @if let Some(samples) = chart_data.samples.get(&call.outbox.name) { (charts(samples, &status, &routes)) }
        @if !status.subscriptions.is_empty() { (sources::subscriptions_card(&status.subscriptions)) }
        (card("Routes", NO_NOTE, routes::list(&routes, &user)))
        @if let Some(capture) = &status.capture { (sources::capture_card(capture, &status.problems)) }
        @if status.owners.iter().any(|owner| owner.relay.is_some()) { (relays_card(&status.owners)) }
    };

    let counts = Counts { pending: sidebar_count(status.pending), dead_letters: sidebar_count(status.dead_letters) };
    Ok(Page::new("Overview", body).with_sidebar_counts(counts).auto_refresh())
}

/// The recent samples for the charts. They are recorded in this process's memory, not in the database.
#[derive(Debug)]
pub(crate) struct ChartData {
    /// By the name of the outbox. Tenants (outboxes that are discovered at run time) have no charts.
    pub(crate) samples: HashMap<String, Samples>,
}

fn subtitle(call: &OutboxCall, status: &Status) -> Html {
    match call.directory().relay_of(&call.outbox) {
        Some(relay) => text(&format!("Schema {} · served by relay {}", status.schema, relay.health.name)),
        None => text(&format!("Schema {}", status.schema)),
    }
}

/// Lists the problems of the outbox and of its queues.
fn problem_list(directory: &Directory, status: &Status, queues: &[Snapshot]) -> Html {
    let mut all = status.problems.clone();
    all.extend(problems_of_all(queues));
    rules::sort(&mut all);

    problems::list(&all, "Healthy: every route is delivering", |problem| problem_link(directory, problem))
}

/// Returns the link from this page to the details of a problem.
fn problem_link(directory: &Directory, problem: &Problem) -> Option<String> {
    // In this list, only the problem of a queue names an outbox. A tenant has no queues.
    let queue_name = if directory.has_tenants() { None } else { problem.scope.outbox.as_deref() };
    let Some(queue_name) = queue_name else { return problems::details_url(problem) };

    // The details are in the queue's own pages, which exist only if this process has configured the queue.
    let queue = directory.find(queue_name)?;
    Some(format!("{ROOT}{}", outboxes::details_url_in(&queue.name, problem)))
}

fn counts_card(status: &Status) -> Html {
    let Status { pending, scheduled, retrying, blocked, unrouted, dead_letters, .. } = status;
    html! {
        .card.counts {
            (tile("Backlog", &format::estimate(pending), "events?state=pending", None))
            (tile("Scheduled", &format::count(scheduled), "events?state=scheduled", None))
            (tile("Retrying", &format::count(retrying), "events?state=retrying", unless_zero(retrying, Tone::Warn)))
            (tile("Blocked", &format::count(blocked), "events?state=blocked", unless_zero(blocked, Tone::Bad)))
            (tile("Unrouted", &format::estimate(unrouted), "routes", unless_zero(unrouted, Tone::Warn)))
            (tile("Dead letters", &format::count(dead_letters), "dead-letters", unless_zero(dead_letters, Tone::Warn)))
        }
    }
}

/// A number, as a link to the events that it counts.
fn tile(label: &str, value: &str, url: &str, tone: Option<Tone>) -> Html {
    html! {
        a href=(url) class=[tone] {
            small { (label) }
            .value { (value) }
        }
    }
}

/// Returns the color for a count that should be zero, if it is not.
fn unless_zero(count: &Count, tone: Tone) -> Option<Tone> {
    (count.rows > 0).then_some(tone)
}

fn charts(samples: &Samples, status: &Status, routes: &RouteList) -> Html {
    let recent = samples.recent();
    let throughput = recent.iter().map(|sample| sample.throughput).collect();
    let backlog = recent.iter().map(|sample| sample.backlog).collect();
    let oldest = recent.iter().map(|sample| sample.oldest_seconds).collect();
    let current_oldest = status.oldest_pending_age_seconds.unwrap_or_default();

    html! {
        .charts {
            (gauge_chart("Throughput", throughput, routes.events_per_second(), format::rate))
            (gauge_chart("Backlog", backlog, status.pending.rows as f64, format::rounded))
            (gauge_chart("Oldest pending event", oldest, current_oldest, format::duration))
        }
    }
}

/// Draws a chart whose last point is `current`. Samples are recorded less often than this page loads, so the last one
/// may be stale, and would disagree with the other numbers on the page.
fn gauge_chart(title: &str, mut values: Vec<Option<f64>>, current: f64, unit: fn(f64) -> String) -> Html {
    values.pop();
    values.push(Some(current));
    chart(title, current, &values, unit)
}

fn relays_card(owners: &[Owner]) -> Html {
    let columns = ["Relay", "Route", "State", "Buckets", "Version", "Last heartbeat"];
    html! {
        #relays { (card("Relays", NO_NOTE, table(columns, owners.iter().filter_map(relay_row)))) }
    }
}

/// Returns `None` for an entry that names no relay.
fn relay_row(owner: &Owner) -> Option<[Html; 6]> {
    let relay = owner.relay.as_ref()?;

    let is_expired = owner.lease_left_seconds.is_none_or(|left| left <= 0.0);
    let state = if is_expired {
        badge(Tone::Bad, "Lease expired")
    } else if let Some(problem) = &owner.problem {
        problems::cell(problem)
    } else {
        badge(Tone::Good, "Running")
    };

    let heartbeat_age = owner.told_seconds;
    Some([
        html! { strong { (text(relay)) } },
        text(&owner.route),
        state,
        html! { (owner.buckets) " of " (Buckets::COUNT) },
        text(owner.version.as_deref().unwrap_or_default()),
        html! { @if let Some(age) = heartbeat_age { (format::duration(age)) " ago" } },
    ])
}

/// Converts the API's count to the database crate's type, which the sidebar uses.
const fn sidebar_count(count: Count) -> outbox_pg::status::Count {
    outbox_pg::status::Count { rows: count.rows, exact: count.exact }
}
