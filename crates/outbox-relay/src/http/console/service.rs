//! The console's first page for a service: one table for incoming events, and one for outgoing events.
//!
//! The tables show the service's outboxes as a tree:
//!
//! ```text
//! outbox or consumer
//!     source (a subscription at a broker, or change data capture)
//!     route
//!         destination, or its queue
//! ```

use std::sync::Arc;

use axum::Extension;
use maud::{Html, html};

use super::chart::sparkline;
use super::layout::{Page, Reply};
use super::overview::ChartData;
use super::params::Params;
use super::widgets::{NO_ACTIONS, Tone, badge, card, heading, indent, linked, table, text, text_with_code};
use super::{format, names, outboxes, problems, routes, sources};
use crate::admin::routes::{Destination, Route};
use crate::admin::subscription::Subscription;
use crate::http::api::AllOutboxesCall;
use crate::http::directory::{Directory, Outbox, OutboxKind};
use crate::http::outbox_reader::{OutboxReader, Overview, Snapshot, problems_of_all};
use crate::problems::Severity;

const COLUMNS: [&str; 6] = ["Name", "State", "Rate", "Backlog", "Oldest", "Dead letters"];

/// The path of an outbox's overview, relative to its other pages.
const OVERVIEW_PAGE: &str = "";

pub(super) async fn page(call: AllOutboxesCall, Extension(chart_data): Extension<Arc<ChartData>>) -> Reply {
    let directory = call.directory();

    let mut reader = OutboxReader::for_console(directory);
    let load = async { Ok(reader.read_all_outboxes().await) };
    let snapshots = call.run(load).await.map_err(|error| Page::from(error).auto_refresh())?;

    let incoming = rows_of_kind(directory, &chart_data, &snapshots, &OutboxKind::Consumer);
    let outgoing = rows_of_kind(directory, &chart_data, &snapshots, &OutboxKind::Main);
    let body = html! {
        (heading("Service", summary(directory, &snapshots), NO_ACTIONS))
        (problem_list(directory, &snapshots))
        (section("Incoming", "from brokers to handlers", incoming))
        (section("Outgoing", "from the outbox to its destinations", outgoing))
    };
    Ok(Page::new("Service", body).auto_refresh())
}

/// The cells under [`COLUMNS`]. Those that do not apply stay empty.
#[derive(Default)]
struct Row {
    /// The name of the outbox, source, route or destination.
    name: Html,
    state: Html,
    rate: Html,
    backlog: Html,
    oldest: Html,
    dead_letters: Html,
}

impl Row {
    fn indented(self) -> Self {
        Self { name: indent(self.name), ..self }
    }

    fn cells(self) -> [Html; 6] {
        [self.name, self.state, self.rate, self.backlog, self.oldest, self.dead_letters]
    }
}

/// Names the outboxes that have a warning or an error.
fn summary(directory: &Directory, snapshots: &[Snapshot]) -> String {
    let mut outboxes = Vec::new();
    for snapshot in snapshots.iter().flat_map(Snapshot::self_and_queues) {
        if snapshot.problems().iter().any(|problem| problem.code.severity() > Severity::Info) {
            outboxes.push(names::outbox(directory, &snapshot.outbox));
        }
    }

    if outboxes.is_empty() {
        "No outbox needs attention".to_owned()
    } else {
        format!("Needs attention: {}", outboxes.join(", "))
    }
}

fn problem_list(directory: &Directory, snapshots: &[Snapshot]) -> Html {
    // The closure returns the link to a problem's details, in the pages of the outbox that has the problem.
    problems::list(&problems_of_all(snapshots), "Healthy: every outbox is working", |problem| {
        let outbox = directory.find(problem.scope.outbox.as_deref()?)?;
        Some(outboxes::details_url_in(&outbox.name, problem))
    })
}

fn section(title: &str, note: &str, rows: Vec<Row>) -> Html {
    html! {
        @if !rows.is_empty() {
            .parts { (card(title, note, table(COLUMNS, rows.into_iter().map(Row::cells)))) }
        }
    }
}

/// A row for each outbox or consumer, and indented rows below it.
fn rows_of_kind(directory: &Directory, chart_data: &ChartData, snapshots: &[Snapshot], kind: &OutboxKind) -> Vec<Row> {
    let mut rows = Vec::new();
    for snapshot in snapshots.iter().filter(|snapshot| snapshot.outbox.kind == *kind) {
        rows.push(outbox_row(directory, chart_data, snapshot));
        rows.extend(rows_below(directory, chart_data, snapshot).into_iter().map(Row::indented));
    }
    rows
}

/// The sources, routes and destinations of an outbox or a consumer.
fn rows_below(directory: &Directory, chart_data: &ChartData, snapshot: &Snapshot) -> Vec<Row> {
    let mut rows = source_rows(directory, snapshot);

    for route in snapshot.routes() {
        rows.push(route_row(directory, snapshot, route));
        for destination in &route.fan_out {
            let row = match snapshot.queues.iter().find(|queue| queue.outbox.name == destination.name) {
                Some(queue) => outbox_row(directory, chart_data, queue),
                None => destination_row(destination),
            };
            rows.push(row.indented());
        }
    }

    // The routes name their destinations only while a relay runs. Add the queues that the loop above has thus missed.
    for queue in &snapshot.queues {
        if !snapshot.routes().iter().any(|route| route.fans_out_to(&queue.outbox.name)) {
            rows.push(outbox_row(directory, chart_data, queue));
        }
    }

    rows
}

fn outbox_row(directory: &Directory, chart_data: &ChartData, snapshot: &Snapshot) -> Row {
    let mut row = Row { name: name_cell(directory, snapshot), state: state_cell(snapshot), ..Row::default() };

    if let Ok(Overview { status, routes }) = &snapshot.overview {
        row.rate = html! {
            (format::rate(routes.events_per_second()))
            (throughput(directory, chart_data, &snapshot.outbox))
        };
        row.backlog = outbox_link(directory, &snapshot.outbox, "events", &format::estimate(&status.pending));
        row.oldest = text(&status.oldest_pending_age_seconds.map(format::duration).unwrap_or_default());
        row.dead_letters =
            outbox_link(directory, &snapshot.outbox, "dead-letters", &format::count(&status.dead_letters));
    }
    row
}

/// Draws the samples of an outbox, if it has any.
fn throughput(directory: &Directory, chart_data: &ChartData, outbox: &Outbox) -> Html {
    // A queue that is not configured may have the name of an outbox that is.
    let samples = match chart_data.samples.get(&outbox.name) {
        Some(samples) if directory.is_configured(outbox) => samples,
        _ => return Html::default(),
    };

    let values: Vec<Option<f64>> = samples.recent().iter().map(|sample| sample.throughput).collect();
    sparkline("Throughput", &values, format::rate)
}

fn name_cell(directory: &Directory, snapshot: &Snapshot) -> Html {
    let outbox = &snapshot.outbox;
    let kind = match outbox.kind {
        OutboxKind::Main => "Written by the application",
        OutboxKind::Queue(_) => "Queued destination",
        OutboxKind::Consumer => "Consumer",
    };
    // A queue stands in for its destination, so it shows the address that its own route publishes to.
    let address =
        if outbox.is_queue() { snapshot.routes().iter().find_map(|route| route.destinations.first()) } else { None };

    html! {
        strong { (outbox_link(directory, outbox, OVERVIEW_PAGE, &names::outbox(directory, outbox))) }
        small {
            (kind)
            @if let Some(address) = address { " · " (text_with_code(address)) }
        }
    }
}

fn state_cell(snapshot: &Snapshot) -> Html {
    let problems = snapshot.problems();
    let Some(most_urgent) = problems.first() else { return badge(Tone::Good, "Running") };

    // A `label` has only the problem's title, which is enough where the rows below give the cause. A queue has no such
    // rows, so it gets a `cell`, which includes the cause.
    if snapshot.outbox.is_queue() { problems::cell(most_urgent) } else { problems::label(most_urgent) }
}

/// A link to one of an outbox's pages, or only the label if the outbox has no pages.
fn outbox_link(directory: &Directory, outbox: &Outbox, page: &str, label: &str) -> Html {
    let url = outboxes::base_path_of(directory, outbox).map(|path| path + page);
    linked(url, text(label))
}

/// A row for each source that fills the outbox from outside.
fn source_rows(directory: &Directory, snapshot: &Snapshot) -> Vec<Row> {
    let mut rows = Vec::new();
    if let Some(status) = snapshot.status() {
        rows.extend(status.subscriptions.iter().map(subscription_row));
        if status.capture.is_some() {
            rows.push(source_row("Capture from the write-ahead log", sources::capture_state(&status.problems)));
        }
    }

    // The status comes from reports that consumers store in the database. A consumer that cannot start has stored none,
    // so ask the consumer itself if it runs in this process.
    if rows.is_empty()
        && let Some(consumer) = directory.relay_of(&snapshot.outbox)
    {
        rows.extend(Subscription::combine(consumer.sources()).iter().map(subscription_row));
    }

    rows
}

fn subscription_row(subscription: &Subscription) -> Row {
    let row = source_row(&subscription.description, sources::subscription_state(subscription));
    Row { backlog: sources::subscription_lag(subscription), ..row }
}

fn source_row(description: &str, state: Html) -> Row {
    let name = html! { "Source" small { (text_with_code(description)) } };
    Row { name, state, ..Row::default() }
}

/// A route that fans out has a row for each destination. Any other shows its address in its own row.
fn route_row(directory: &Directory, snapshot: &Snapshot, route: &Route) -> Row {
    // Only top-level outboxes get route rows, and those always have pages.
    let url = outboxes::base_path(&snapshot.outbox.name) + &Params::of("route", &route.name).url("route");
    Row {
        name: html! {
            a href=(url) { (text(&names::route(directory, &snapshot.outbox, &route.name))) }
            @if route.fan_out.is_empty() {
                @for address in &route.destinations { small { (text_with_code(address)) } }
            }
        },
        state: routes::state_cell(route),
        rate: text(&route.events_per_second.map(format::rate).unwrap_or_default()),
        backlog: text(&format::estimate(&route.pending)),
        ..Row::default()
    }
}

fn destination_row(destination: &Destination) -> Row {
    Row {
        name: html! { (text(&destination.name)) small { "Destination" } },
        state: routes::destination_state(destination),
        rate: text(&format::rate(destination.events_per_second)),
        ..Row::default()
    }
}
