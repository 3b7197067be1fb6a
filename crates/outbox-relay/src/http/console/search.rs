//! The console's search across a whole service. A service has several outboxes.

use maud::{Html, html};
use outbox_core::EventId;

use super::layout::{Page, Reply};
use super::params::Params;
use super::places::Places;
use super::widgets::{NO_ACTIONS, Tone, card, heading, notice, table, text, text_with_code, time};
use super::{event_cells, names, outboxes};
use crate::admin::events::{Event, EventList};
use crate::admin::{AdminError, EventQuery};
use crate::http::api::AllOutboxesCall;
use crate::http::directory::Outbox;
use crate::http::outbox_reader::OutboxReader;

/// How many events are shown for each outbox. The outbox's own list has the rest.
const EVENTS_PER_OUTBOX: u32 = 10;

const HISTORY_HINT: &str =
    "Delivered events are listed only from a history. To find a handled event, search for its full id.";

/// Shows where the event with one ID stands.
pub(super) async fn event(call: AllOutboxesCall, params: Params) -> Reply {
    let id: EventId = params.require("event_id")?;

    let mut reader = OutboxReader::new(call.directory());
    let load = Box::pin(async {
        let places = Box::pin(Places::find(&mut reader, id, None)).await;
        if !places.is_found()
            && let Some(list) = as_aggregate(&mut reader, call.directory().configured_outboxes(), &params).await
        {
            return Ok(list);
        }
        // This page is in the console's root, so its links need no prefix.
        Ok(places.page(""))
    });
    call.run(load).await.map_err(Page::refresh_if_transient)
}

/// Leads from a search for an event ID to the aggregate with that ID, if one of the outboxes has events of it.
pub(super) async fn as_aggregate(reader: &mut OutboxReader<'_>, outboxes: &[Outbox], params: &Params) -> Option<Page> {
    let aggregate = Params::of("aggregate_id", params.get("event_id")?);
    for outbox in outboxes {
        let query = EventQuery { limit: 1, ..aggregate.to_query().ok()? };
        let found = reader.read_with_timeout(outbox, move |admin| Box::pin(admin.search_events(query))).await;
        if found.is_ok_and(|found| !found.items.is_empty()) {
            return Some(Page::redirect(aggregate.url("events")));
        }
    }
    None
}

/// Leads from a search for a short ID to the page of the one event that it has found. A list would not show the places
/// that no longer hold the event.
pub(super) fn as_event<'a>(params: &Params, mut found: impl Iterator<Item = &'a Event>) -> Option<Page> {
    let first = found.next()?;
    let is_by_id = params.get("short_id").is_some() && params.get("state").is_none();
    let is_one_event = found.all(|other| other.summary.event_id == first.summary.event_id);
    (is_by_id && is_one_event).then(|| Page::redirect(event_cells::url(first)))
}

/// Lists the first matching events of each outbox.
pub(super) async fn events(call: AllOutboxesCall, params: Params) -> Reply {
    // A cursor is a position in one outbox, so it cannot apply to all outboxes.
    let params = params.without("cursor");
    let query = EventQuery { limit: EVENTS_PER_OUTBOX, ..params.to_query()? };

    let outboxes = call.directory().configured_outboxes();
    let mut reader = OutboxReader::new(call.directory());
    let load = Box::pin(async {
        let mut results = Vec::new();
        for outbox in outboxes {
            let query = query.clone();
            results.push(reader.read_with_timeout(outbox, move |admin| Box::pin(admin.search_events(query))).await);
        }
        Ok(results)
    });
    let results = call.run(load).await.map_err(Page::refresh_if_transient)?;
    if let Some(page) = as_event(&params, results.iter().flatten().flat_map(|found| &found.items)) {
        return Ok(page);
    }

    // The text that the user searched for, for the heading.
    let wanted = params.get("aggregate_id").or_else(|| params.get("short_id")).unwrap_or_default();
    let body = html! {
        (heading("Search", text(wanted), NO_ACTIONS))
        @for (outbox, result) in outboxes.iter().zip(&results) {
            @let name = names::outbox(call.directory(), outbox);
            @match result {
                Ok(found) => { (outbox_card(&name, &outboxes::base_path(&outbox.name), found, &params)) }
                Err(error) => { (failure_notice(&name, error)) }
            }
        }
        (notice(Tone::Neutral, HISTORY_HINT))
    };
    Ok(Page::new("Search", body).auto_refresh())
}

fn outbox_card(name: &str, base_path: &str, found: &EventList, params: &Params) -> Html {
    let note = html! {
        @if found.next.is_some() {
            "There may be more · "
        } @else if found.items.is_empty() {
            "No matching events · "
        }
        a href={ (base_path) (params.url("events")) } { "Open the list" }
    };

    let rows = found.items.iter().map(|event| row(base_path, event));
    let body = html! {
        @if !found.items.is_empty() {
            (table(["Event", "Aggregate", "State", "Delivery", "Updated"], rows))
        }
        @if let Some(warning) = &found.warning {
            footer { small { "Incomplete: " (text_with_code(warning)) } }
        }
    };

    card(name, note, body)
}

fn row(base_path: &str, event: &Event) -> [Html; 5] {
    [
        html! {
            a href={ (base_path) (event_cells::url(event)) } { (text(&event.summary.event_type)) }
            (event_cells::id(event))
        },
        event_cells::aggregate(event),
        event_cells::state_badge(event),
        event_cells::delivery(event, None),
        time(&event.changed_at),
    ]
}

fn failure_notice(name: &str, error: &AdminError) -> Html {
    notice(Tone::Warn, html! { p { (text(name)) ": " (text_with_code(&error.to_string())) } })
}
