//! `routes list|pause|resume`.

use clap::Subcommand;

use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::routes::{Pause, Route, RouteChanged, RouteList, UnroutedType};
use crate::admin::{AdminService, RouteChange};
use crate::cli::bulk::change::os_user;
use crate::cli::print::fields::Fields;
use crate::cli::print::notes::{note_other_route_problems, note_outboxes_after_list, note_routes_of_same_name};
use crate::cli::print::output::{Output, print, print_report};
use crate::cli::selection::Selection;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay routes list
  outbox-relay routes pause orders --reason 'broker maintenance'
  outbox-relay routes resume orders";

#[derive(Debug, Subcommand)]
pub(crate) enum RoutesCommand {
    /// Show each route's state, backlog and relays, and events that no route matches
    List,
    /// Stop publishing on a route, on all relays and across restarts
    ///
    /// Waits up to 7 s until each relay has stopped, at its next lease renewal. Waiting events use no attempts.
    #[command(after_help = EXAMPLES)]
    Pause {
        /// Route name
        name: String,
        /// Reason to show to other operators and record in the `audit` table
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Resume a paused route
    #[command(after_help = EXAMPLES)]
    Resume {
        /// Route name
        name: String,
        /// Reason to record in the `audit` table
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

pub(crate) async fn run(
    admin: AdminService,
    selection: &Selection<'_>,
    command: RoutesCommand,
    output: Output,
) -> Result<(), CommandError> {
    match command {
        RoutesCommand::List => list(admin, selection, output).await,
        RoutesCommand::Pause { name, reason } => {
            let change = RouteChange { route: name, paused: true, reason: Some(reason), actor: os_user() };
            change_route(admin, selection, change, output).await
        }
        RoutesCommand::Resume { name, reason } => {
            let change = RouteChange { route: name, paused: false, reason, actor: os_user() };
            change_route(admin, selection, change, output).await
        }
    }
}

async fn list(mut admin: AdminService, selection: &Selection<'_>, output: Output) -> Result<(), CommandError> {
    let routes = admin.list_routes().await?;

    note_outboxes_after_list(selection, output).await;
    note_other_route_problems(selection, output).await;
    print_report(output, &text(&routes), &routes)
}

async fn change_route(
    mut admin: AdminService,
    selection: &Selection<'_>,
    change: RouteChange,
    output: Output,
) -> Result<(), CommandError> {
    note_routes_of_same_name(selection, &change.route, output);
    let result = admin.change_route(change.clone()).await?;

    if output == Output::Text {
        for warning in &result.warnings {
            eprintln!("warning: {}", one_line(warning));
        }
    }
    print(output, summary(&change, &result), &result)
}

pub(crate) const fn summary(change: &RouteChange, result: &RouteChanged) -> &'static str {
    match (change.paused, result.changed) {
        (true, true) => "paused",
        (true, false) => "already paused",
        (false, true) => "resumed",
        (false, false) => "not paused",
    }
}

fn text(routes: &RouteList) -> String {
    let mut fields = Fields::new(12);
    let about = if routes.unrouted.exact { "" } else { "about " };

    if routes.items.is_empty() {
        fields.add("routes", "none has run yet");
    }
    for route in &routes.items {
        fields.add("route", format!("{}: {about}{} pending, {} relays", route.name, route.pending.rows, route.relays));
        add_details(&mut fields, route);
    }

    for UnroutedType { aggregate_type, event_type, events } in &routes.unrouted_types {
        let text = format!("{about}{events} with aggregate type {aggregate_type} and event type {event_type}");
        fields.add("unrouted", text);
    }
    fields.into_text()
}

fn add_details(fields: &mut Fields, route: &Route) {
    fields.add("  matches", route.filter.as_deref().unwrap_or("nothing; it is not in the active configuration"));
    for destination in &route.destinations {
        fields.add("  sends to", destination);
    }
    if let Some(rate) = route.events_per_second {
        fields.add("  rate", format!("{rate:.1} events/s"));
    }

    if let Some(Pause { reason, actor, since }) = &route.pause {
        fields.add("  paused", format!("by {actor} at {since}: {reason}"));
    }
    if let Some(problem) = &route.problem {
        let detail = problem.detail.as_deref().unwrap_or(&problem.remedy);
        fields.add("  problem", format!("{}: {detail}", problem.title));
    }
    for warning in &route.warnings {
        fields.add("  warning", warning);
    }
}
