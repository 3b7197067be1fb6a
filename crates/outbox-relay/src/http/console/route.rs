//! The console's page for one route: its destinations, rate, backlog, paused topics and recent failures.
//!
//! Most facts come from the reports that running relays store in the database, so they are unknown while no relay runs.

use axum::Extension;
use axum::http::StatusCode;
use maud::{Html, html};
use outbox_pg::events::State;

use super::event_list::{self, Rows};
use super::layout::{Page, Reply};
use super::params::Params;
use super::session::User;
use super::widgets::{Icon, NO_NOTE, Tone, card, empty, heading, notice, table, text, text_with_code};
use super::{format, routes};
use crate::admin::escape::excerpt;
use crate::admin::events::Event;
use crate::admin::routes::Route;
use crate::admin::{AdminError, AdminService, ErrorCode, EventQuery, Filter};
use crate::http::api::{ApiError, OutboxCall};
use crate::http::outbox_reader::OutboxReader;

const MAX_FAILURES: u32 = 10;

const NOT_REPORTED: &str = "No running relay reports it";
const ADDRESSES_DIFFER: &str =
    "The relays of this route have different destinations, so its events are split between them.";

pub(super) async fn page(call: OutboxCall, Extension(user): Extension<User>, params: Params) -> Reply {
    let name: String = params.require("route")?;

    // All reads are of the outbox that the request names. The reader lets them share one connection.
    let mut reader = OutboxReader::for_console(call.directory());
    let load = async {
        let route = reader.read_routes(&call.outbox).await?.items.into_iter().find(|route| route.name == name);

        let admin = reader.switch_to(&call.outbox);
        let failures = match &route {
            Some(route) if is_active(route) => Box::pin(Failures::load(admin, &name)).await?,
            _ => Failures::default(),
        };
        // These counts are only for the sidebar, so the page is shown even without them.
        let counts = admin.read_counts().await.ok();
        Ok((route, failures, counts))
    };
    let (route, failures, counts) = call.run(load).await.map_err(|error| Page::from(error).auto_refresh())?;

    let Some(route) = route else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, format!("There is no route `{}`.", excerpt(&name))).into());
    };

    // Each relay reports one address, even for a route that fans out to several destinations.
    let relays_disagree = route.destinations.len() > 1;

    let body = html! {
        (heading(text(&route.name), routes::filter_cell(&route), actions(&route, &user)))
        @for warning in &route.warnings { (notice(Tone::Warn, text(warning))) }
        @if relays_disagree { (notice(Tone::Bad, ADDRESSES_DIFFER)) }
        (card("Delivery", "as the running relays report it", facts(&route)))
        @if !route.fan_out.is_empty() { (fan_out_card(&route)) }
        @if !route.paused_topics.is_empty() { (paused_topics_card(&route)) }
        (failures.card())
    };
    Ok(Page::new("Route", body).with_sidebar_counts_of(counts.as_ref()).auto_refresh())
}

/// The latest failures of a route.
#[derive(Default)]
struct Failures {
    events: Vec<Event>,
    /// Why the list may be incomplete.
    caveat: Option<&'static str>,
}

impl Failures {
    /// Searches each failed state, and keeps the newest events of them all.
    async fn load(admin: &mut AdminService, route: &str) -> Result<Self, AdminError> {
        let mut events = Vec::new();
        let mut caveat = None;
        for state in [State::Retrying, State::Blocked, State::Dead] {
            let query = EventQuery {
                filter: Filter { route: Some(route.to_owned()), ..Filter::default() },
                state: Some(state.as_str().to_owned()),
                cursor: None,
                limit: MAX_FAILURES,
            };

            match admin.search_events(query).await {
                Ok(found) => {
                    // A search is cut short when it reaches its time limit.
                    if found.cut_short && caveat.is_none() {
                        caveat = Some("older events were not searched");
                    }
                    events.extend(found.items);
                }
                // Of these states, a relay's login normally lacks access only to the dead letters.
                Err(error) if error.code == ErrorCode::Denied => caveat = Some("this login cannot read dead letters"),
                Err(error) => return Err(error),
            }
        }

        events.sort_by(|a, b| b.changed_at.cmp(&a.changed_at));
        events.truncate(MAX_FAILURES as usize);
        Ok(Self { events, caveat })
    }

    fn card(&self) -> Html {
        let body = if self.events.is_empty() {
            // An operator may expect failures here while the destination is down, but its events only wait.
            empty(Tone::Neutral, Icon::Check, "No failed events", "An outage fails no events. They wait.")
        } else {
            event_list::list(&self.events, Rows::Plain)
        };
        card("Recent failures", self.caveat.unwrap_or("newest first"), body)
    }
}

/// Whether the route is in the configuration of the active relays. A paused route is still listed after it has been
/// removed from there, but it then has no filter, so its events cannot be searched.
const fn is_active(route: &Route) -> bool {
    route.filter.is_some()
}

fn actions(route: &Route, user: &User) -> Html {
    html! {
        @if is_active(route) { a.button href=(Params::of("route", &route.name).url("events")) { "Events" } }
        @if user.can_write() { (routes::pause_button(route)) }
    }
}

fn facts(route: &Route) -> Html {
    let backlog_url = Params::of("route", &route.name).with("state", "pending").url("events");
    let ordering = match route.ordered {
        Some(true) => "Per aggregate",
        Some(false) => "None",
        None => NOT_REPORTED,
    };
    let history = match route.keeps_history {
        Some(true) => "On",
        Some(false) => "Off",
        None => NOT_REPORTED,
    };

    html! {
        dl.facts {
            dt { "State" }
            dd { (routes::state_cell(route)) }

            dt { "Destination" }
            dd {
                @for address in &route.destinations { div { (text_with_code(address)) } }
                @if route.destinations.is_empty() { (NOT_REPORTED) }
            }

            dt { "Rate" }
            dd {
                @if let Some(rate) = route.events_per_second { (format::rate(rate)) } @else { (NOT_REPORTED) }
            }

            dt { "Backlog" }
            dd { a href=(backlog_url) { (format::estimate(&route.pending)) " pending" } }

            dt { "Relays" }
            dd { (route.relays) }

            dt { "Ordering" }
            dd { (ordering) }

            dt { "History" }
            dd { (history) }
        }
    }
}

fn fan_out_card(route: &Route) -> Html {
    let rows = route.fan_out.iter().map(|destination| {
        [
            text(&destination.name),
            routes::destination_state(destination),
            text(&format::rate(destination.events_per_second)),
        ]
    });
    card("Destinations", NO_NOTE, table(["Destination", "State", "Rate"], rows))
}

/// Each relay limits the topics in its report to 10.
fn paused_topics_card(route: &Route) -> Html {
    let rows = route.paused_topics.iter().map(|topic| [text_with_code(topic)]);
    card("Paused topics", "up to 10 per relay", table(["Topic"], rows))
}
