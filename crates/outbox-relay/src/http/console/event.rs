//! The console's page for one event: why it is waiting, its content, and the timeline of its aggregate.
//!
//! The page belongs to one outbox. If the service has other outboxes, such as those of consumers or the queues of
//! destinations, the page searches them too, and shows where the event stands in each of them.
//!
//! An event's `waiting` field says why it has not been delivered, and is `None` once it is published.

use axum::Extension;
use maud::{Html, html};
use outbox_core::EventId;
use outbox_pg::events::State;

use super::event_cells::{link, outcome, route_link, state_badge, tone};
use super::layout::{Page, Reply};
use super::locate::{KnownResult, Standing};
use super::params::Params;
use super::places::Places;
use super::session::User;
use super::widgets::{Icon, NO_NOTE, Tone, card, empty_page, heading, notice, text, text_with_code, time};
use super::{format, operations, search};
use crate::admin::escape::multiline;
use crate::admin::events::{Event, EventDetail};
use crate::admin::response::undecodable_text;
use crate::admin::{AdminError, Cause, ErrorCode};
use crate::http::api::{ApiError, OutboxCall};
use crate::http::directory::Outbox;
use crate::http::outbox_reader::OutboxReader;

/// The relative path from an outbox's pages, which are in `outboxes/NAME/`, to the console's root.
const ROOT: &str = "../../";

const LIST_PAGE: &str = "events";
const DETAIL_PAGE: &str = "event";

pub(super) async fn page(call: OutboxCall, Extension(user): Extension<User>, params: Params) -> Reply {
    let id: EventId = params.require("event_id")?;

    // A link from a list of events says where the event is stored, which avoids a table scan.
    let location = params.get("at");

    let mut reader = OutboxReader::new(call.directory());
    let load = Box::pin(async {
        let lookup = Box::pin(look_up(&mut reader, &call.outbox, id, location)).await?;
        let outboxes = std::slice::from_ref(&*call.outbox);
        let aggregate =
            if lookup.places.is_found() { None } else { search::as_aggregate(&mut reader, outboxes, &params).await };
        Ok((lookup, aggregate))
    });
    let (Lookup { here, places }, aggregate) = call.run(load).await.map_err(Page::refresh_if_transient)?;
    if let Some(list) = aggregate {
        return Ok(list);
    }

    let found = match here {
        OwnSearch::Found(found) => found,
        // Only another outbox has the event, so there are no details to show.
        OwnSearch::Missing(_) | OwnSearch::Incomplete(_) if places.is_found() => return Ok(places.page(ROOT)),
        OwnSearch::Missing(error) => return Err(no_result_page("Event not found", id, error.into())),
        OwnSearch::Incomplete(error) => return Err(no_result_page("Search incomplete", id, error.into())),
    };

    let event = &found.event;
    let title = html! { (text(&event.summary.event_type)) " " (state_badge(event)) };
    let actions = operations::buttons(event.state, &selection(id, event), &user);

    // An event that has left this outbox may still be waiting in another, so "Delivered" could be wrong.
    let summary =
        if places.has_several() && event.waiting.is_none() { places.delivery_summary() } else { diagnosis(event) };

    let body = html! {
        (heading(title, html! { code { (id) } }, actions))
        (summary)
        @if places.has_several() { (places.card(ROOT)) }
        .columns {
            .stack {
                (card("Details", NO_NOTE, facts(event)))
                (content(&found, &show_command(&call, id)))
            }
            (timeline(&found))
        }
    };
    Ok(Page::new("Event", body).auto_refresh())
}

struct Lookup {
    here: OwnSearch,
    /// Where the event stands in the whole service.
    places: Places,
}

/// The result of searching the page's own outbox.
enum OwnSearch {
    Found(Box<EventDetail>),
    Missing(AdminError),
    /// The search reached its time limit, or lacked a privilege.
    Incomplete(AdminError),
}

/// Searches the page's own outbox, and then the others. Fails if the database of its own outbox does.
async fn look_up(
    reader: &mut OutboxReader<'_>,
    outbox: &Outbox,
    id: EventId,
    location: Option<&str>,
) -> Result<Lookup, AdminError> {
    let here = match reader.switch_to(outbox).read_event_detail(id, location).await {
        Ok(found) => OwnSearch::Found(Box::new(found)),
        Err(error) => match error.code {
            ErrorCode::NotFound => OwnSearch::Missing(error),
            ErrorCode::Busy | ErrorCode::Denied => OwnSearch::Incomplete(error),
            _ => return Err(error),
        },
    };

    let standing = match &here {
        OwnSearch::Found(found) => Standing::Stored(Box::new(found.event.clone())),
        OwnSearch::Missing(_) => Standing::Absent,
        OwnSearch::Incomplete(error) => Standing::Unknown(error.message.clone()),
    };
    let places = Box::pin(Places::find(reader, id, Some(KnownResult { outbox, standing: &standing }))).await;
    Ok(Lookup { here, places })
}

/// Returns the parameters that select this event for a change.
fn selection(id: EventId, event: &Event) -> Params {
    let mut selection = Params::of("event_id", id);
    if event.state == State::Published {
        // The history is partitioned by time. With this bound, a replay need not scan the older partitions.
        selection = selection.with("since", &event.changed_at);
    }
    if event.waiting.as_ref().is_some_and(|waiting| waiting.cause == Cause::NoRoute) {
        // The console offers to discard a pending event only if the selection is limited to unrouted events.
        selection = selection.with("unrouted", true);
    }
    selection
}

/// Returns the command that prints the whole event.
fn show_command(call: &OutboxCall, id: EventId) -> String {
    let config = call.directory().local_config(&call.outbox);
    config.add_command_flags(&format!("`outbox-relay events show {id}`"))
}

/// Builds the page for an event that no outbox was found to have. `error` is that of the page's own outbox.
fn no_result_page(title: &'static str, id: EventId, error: ApiError) -> Page {
    let options = html! {
        p { (text_with_code(&error.error)) }
        .actions {
            @if error.code == ErrorCode::Busy {
                a.button href=(Params::of("event_id", id).url(LIST_PAGE)) { "Search in steps" }
            }
            a.button href=(Params::of("aggregate_id", id).url(LIST_PAGE)) { "Search as an aggregate id" }
        }
    };
    let body = html! { .card { (empty_page(Tone::Neutral, Icon::Search, title, options)) } };
    Page::new(title, body).with_status(error.status)
}

/// Says that the event was delivered, or why it waits and what to do.
fn diagnosis(event: &Event) -> Html {
    let Some(waiting) = &event.waiting else {
        let title = if event.is_handled { "Handled" } else { "Delivered" };
        let recipient = if event.is_handled { "handler" } else { "broker" };
        let body = html! {
            strong { (title) }
            p { "The " (recipient) " acknowledged it " (time(&event.changed_at)) "." }
        };
        return notice(Tone::Good, body);
    };

    // These causes are part of normal operation. Any other deserves at least a warning.
    let severity = match waiting.cause {
        Cause::Queued | Cause::Scheduled | Cause::Rebalancing | Cause::Asleep => Tone::Info,
        _ => tone(event.state).max(Tone::Warn),
    };

    let body = html! {
        strong { (waiting.title) }
        @if let Some(detail) = &waiting.detail { p { (text_with_code(detail)) } }
        p {
            (text_with_code(&waiting.remedy)) " "
            @if let Some(id) = waiting.behind {
                a href=(Params::of("event_id", id).url(DETAIL_PAGE)) { "Open the failing event" }
            }
            @if matches!(waiting.cause, Cause::RoutePaused | Cause::NoRoute) {
                a href="routes" { "Open routes" }
            }
        }
    };
    notice(severity, body)
}

fn facts(event: &Event) -> Html {
    let if_unrouted = "None";
    html! {
        dl.facts {
            dt { "Aggregate" }
            dd {
                a href=(aggregate_url(event)) {
                    (text(&event.summary.aggregate_type)) " " (text(&event.summary.aggregate_id))
                }
            }

            dt { "Route" }
            dd { (route_link(event, if_unrouted)) }

            @if let Some(count) = &event.events_behind {
                dt { "Behind it" }
                dd { (format::counted(count, "event")) }
            }

            dt { "Created" }
            dd { (time(&event.created_at)) small { (event.created_at) } }

            @if let Some(due_at) = &event.due_at {
                dt { "Due" }
                dd { (time(due_at)) small { (due_at) } }
            }

            @if event.attempts > 0 {
                dt { "Attempts" }
                dd { (event.attempts) }
            }

            @if let Some(error) = &event.error {
                dt { "Last error" }
                dd {
                    (text(error))
                    small { (text(event.error_kind.as_deref().unwrap_or_default())) ", " (time(&event.changed_at)) }
                }
            }
        }
    }
}

/// The payload and the headers.
fn content(found: &EventDetail, show_command: &str) -> Html {
    html! {
        @if found.truncated {
            (notice(Tone::Info, html! { p { "Truncated. For the full content, run " (text_with_code(show_command)) } }))
        }
        (payload_card(found))
        @if let Some(headers) = &found.headers {
            (card("Headers", NO_NOTE, preformatted(&multiline(&format::json(headers)))))
        }
    }
}

fn payload_card(found: &EventDetail) -> Html {
    let base64 = found.payload_base64.as_deref();
    // A message that a consumer could not decode is stored as bytes, but is shown as text if it is text.
    let (encoding, payload) = if let Some(body) = undecodable_text(&found.event.summary.event_type, base64) {
        ("text", multiline(&body))
    } else if let Some(base64) = base64 {
        ("shown as base64", base64.to_owned())
    } else {
        ("JSON", multiline(&format::json(found.payload.as_deref().unwrap_or_default())))
    };

    let note = html! {
        @if let Some(content_type) = &found.content_type { (text(content_type)) " · " }
        (encoding) " · " (format::bytes(found.payload_size.into()))
    };
    card("Payload", note, preformatted(&payload))
}

fn preformatted(content: &str) -> Html {
    html! { pre tabindex="0" { (content) } }
}

fn timeline(found: &EventDetail) -> Html {
    let timeline = &found.timeline;

    // An incomplete timeline has the events after a pending event, but may lack pending ones before it.
    let jump_before = if timeline.next.is_some() && found.event.state == State::Pending {
        timeline.items.iter().position(|event| event.state == State::Pending)
    } else {
        None
    };

    let body = html! {
        ol.timeline {
            @for (index, event) in timeline.items.iter().enumerate() {
                @if jump_before == Some(index) { li { small { "Events may be missing here." } } }
                (timeline_item(event, &found.event))
            }
        }
        @if timeline.next.is_some() {
            footer {
                small { "There may be more events." }
                a href=(aggregate_url(&found.event)) { "Search all" }
            }
        }
        @if let Some(warning) = &timeline.warning {
            footer { small { "Incomplete: " (warning) } }
        }
        @if !timeline.has_history {
            footer { small { "History is off, so delivered events are not shown." } }
        }
    };
    card("Aggregate timeline", "in delivery order", body)
}

/// `shown` is the event that the page is about.
fn timeline_item(event: &Event, shown: &Event) -> Html {
    let is_shown = event.location == shown.location;
    let status = event.waiting.as_ref().map_or(outcome(event), |waiting| waiting.title);
    let timestamp = event.due_at.as_ref().unwrap_or(&event.changed_at);

    html! {
        li class=(tone(event.state)) aria-current=[is_shown.then_some("true")] {
            div {
                (link(event))
                small { (status) " · " (time(timestamp)) }
            }
            (state_badge(event))
        }
    }
}

fn aggregate_url(event: &Event) -> String {
    Params::of("aggregate_type", &event.summary.aggregate_type)
        .with("aggregate_id", &event.summary.aggregate_id)
        .url(LIST_PAGE)
}
