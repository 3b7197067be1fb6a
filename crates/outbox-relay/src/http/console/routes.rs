//! The console's list of routes, and the pages that pause and resume a route.
//!
//! The overview, service and route pages reuse the table and the cells from this file.

use axum::Extension;
use axum::response::Redirect;
use maud::{Html, html};
use outbox_pg::events::State;

use super::layout::{Page, Reply};
use super::params::Params;
use super::session::User;
use super::widgets::{
    Icon, NO_ACTIONS, ReasonPolicy, Tone, badge, card, empty, heading, notice, reason_field, table, text,
    text_with_code, time,
};
use super::{format, operations, problems};
use crate::admin::failure::problem::InvalidInput;
use crate::admin::response::Count;
use crate::admin::routes::{Destination, Route, RouteList};
use crate::admin::{Cause, RouteChange};
use crate::http::api::OutboxCall;
use crate::http::outbox_reader::OutboxReader;

pub(super) async fn page(call: OutboxCall, Extension(user): Extension<User>) -> Reply {
    let mut reader = OutboxReader::for_console(call.directory());
    let load = Box::pin(async {
        let routes = reader.read_routes(&call.outbox).await?;

        // `read_routes` may have moved on to the queues, so return to the outbox itself. Its counts are only for the
        // sidebar, so the page is shown even without them.
        let counts = reader.switch_to(&call.outbox).read_counts().await.ok();
        Ok((routes, counts))
    });
    let (routes, counts) = call.run(load).await.map_err(Page::refresh_if_transient)?;

    let body = html! {
        (heading("Routes", "Each event goes to the first route that matches.", NO_ACTIONS))
        @for route in &routes.items {
            @for warning in &route.warnings {
                (notice(Tone::Warn, text(&format!("{}: {warning}", route.name))))
            }
        }
        .card { (list(&routes, &user)) }
        @if routes.unrouted.rows > 0 { (unrouted_card(&routes, &user)) }
    };
    Ok(Page::new("Routes", body).with_sidebar_counts_of(counts.as_ref()).auto_refresh())
}

/// Asks for a confirmation before a route is paused or resumed.
pub(super) async fn confirm(Extension(user): Extension<User>, params: Params) -> Reply {
    // The middleware requires this role only for POST requests, such as that of `apply`.
    user.role.require_write()?;
    let change = requested_change(&params, &user)?;

    let Dialog { title, effect, reason } = if change.paused { Dialog::PAUSE } else { Dialog::RESUME };

    let body = html! {
        form.card.dialog.stack method="post" action=(params.without("reason").url("route-change")) {
            h1 { (title) " " (text(&change.route)) "?" }
            p { (effect) }
            (reason_field(reason))
            .actions {
                button.primary { (title) }
                a.button href="routes" { "Back" }
            }
        }
    };
    Ok(Page::new(title, body))
}

/// The wording of a confirmation.
struct Dialog {
    title: &'static str,
    effect: &'static str,
    reason: ReasonPolicy,
}

impl Dialog {
    const PAUSE: Self = Self {
        title: "Pause route",
        effect: "Each relay stops publishing at its next heartbeat. Events wait in order and use no attempts.",
        reason: ReasonPolicy::Required,
    };

    const RESUME: Self = Self {
        title: "Resume route",
        effect: "Each relay continues at its next heartbeat, starting with the backlog.",
        reason: ReasonPolicy::Optional,
    };
}

/// Pauses or resumes a route.
pub(super) async fn apply(
    call: OutboxCall,
    Extension(user): Extension<User>,
    params: Params,
) -> Result<Redirect, Page> {
    let change = requested_change(&params, &user)?;

    // The result is not needed. The routes page shows the new state, and any relay that has not seen it yet.
    call.change_route(change).await?;
    Ok(Redirect::to("routes"))
}

fn requested_change(params: &Params, user: &User) -> Result<RouteChange, Page> {
    let paused = match params.get("action") {
        Some("pause") => true,
        Some("resume") => false,
        _ => return Err(InvalidInput::new("action", "must be pause or resume").into()),
    };

    Ok(RouteChange {
        route: params.require("route")?,
        paused,
        reason: params.get_owned("reason"),
        actor: Some(user.actor()),
    })
}

/// The table of all routes.
pub(super) fn list(routes: &RouteList, user: &User) -> Html {
    if routes.items.is_empty() {
        let hint = html! { p { "Routes appear when the first relay joins." } };
        return empty(Tone::Neutral, Icon::Fork, "No routes yet", hint);
    }

    table(["Route", "State", "Rate", "Backlog", "Relays", ""], routes.items.iter().map(|route| row(route, user)))
}

fn row(route: &Route, user: &User) -> [Html; 6] {
    [
        html! {
            a href=(Params::of("route", &route.name).url("route")) { (text(&route.name)) }
            small.clamp { (filter_cell(route)) }
        },
        html! {
            (state_cell(route))
            @for destination in &route.fan_out { (destination_summary(destination)) }
        },
        html! { (format::or_dash(route.events_per_second, format::rate)) },
        html! { (format::estimate(&route.pending)) },
        html! { (route.relays) },
        html! { @if user.can_write() { .actions { (pause_button(route)) } } },
    ]
}

/// Lists the types of pending events that match no route, each with a button to discard them.
fn unrouted_card(routes: &RouteList, user: &User) -> Html {
    let rows = routes.unrouted_types.iter().map(|group| {
        let selection = Params::of("unrouted", true)
            .with("aggregate_type", &group.aggregate_type)
            .with("event_type", &group.event_type);
        let count = Count { rows: group.events, exact: routes.unrouted.exact };
        [
            html! { a href=(selection.with("state", "pending").url("events")) { (text(&group.event_type)) } },
            text(&group.aggregate_type),
            html! { (format::estimate(&count)) },
            html! { .actions { (operations::buttons(State::Pending, &selection, user)) } },
        ]
    });

    let note = "They wait until you add a matching route or discard them.";
    card("Unrouted events", note, table(["Event type", "Aggregate type", "Events", ""], rows))
}

/// Says which events a route matches.
pub(super) fn filter_cell(route: &Route) -> Html {
    text(route.filter.as_deref().unwrap_or("not in the active configuration"))
}

/// Shows a route's pause and its problem, or else that it works.
pub(super) fn state_cell(route: &Route) -> Html {
    if route.pause.is_none() && route.problem.is_none() {
        let any_is_queueing = route.fan_out.iter().any(is_queueing);
        return if any_is_queueing { badge(Tone::Warn, "Queueing") } else { badge(Tone::Good, "Delivering") };
    }

    html! {
        @if let Some(pause) = &route.pause {
            (badge(Tone::Warn, "Paused"))
            small { (text(&pause.reason)) " · " (text(&pause.actor)) ", " (time(&pause.since)) }
        }
        @if let Some(problem) = &route.problem {
            (badge(tone(problem.cause), problem.title))
            small { (text_with_code(problem.detail.as_deref().unwrap_or(&problem.remedy))) }
        }
    }
}

/// Whether a destination is down while its queue still accepts the route's events.
fn is_queueing(destination: &Destination) -> bool {
    destination.has_queue() && destination.is_down()
}

/// The color for the severity of a route's problem.
const fn tone(cause: Cause) -> Tone {
    match cause {
        Cause::Rebalancing | Cause::Asleep => Tone::Info,
        Cause::RelayLate | Cause::RowsLocked | Cause::Backoff => Tone::Warn,
        _ => Tone::Bad,
    }
}

fn destination_summary(destination: &Destination) -> Html {
    html! {
        small.destination {
            (text(&destination.name))
            " " (destination_state(destination))
            " · " (format::rate(destination.events_per_second))
        }
    }
}

pub(super) fn destination_state(destination: &Destination) -> Html {
    let state = match (&destination.problem, destination.up) {
        (Some(problem), _) => problems::label(problem),
        (None, Some(true)) => badge(Tone::Good, "Up"),
        (None, Some(false)) => badge(Tone::Bad, "Failing"),
        (None, None) => badge(Tone::Neutral, "Not used yet"),
    };

    html! {
        (state)
        @if let Some(queued) = &destination.queued { " " (format::estimate(queued)) " queued" }
    }
}

pub(super) fn pause_button(route: &Route) -> Html {
    let (action, label) = if route.pause.is_some() { ("resume", "Resume") } else { ("pause", "Pause") };
    let url = Params::of("route", &route.name).with("action", action).url("route-change");
    html! { a.button href=(url) { (label) } }
}
