//! A list of events with its filter form and its pager, for the console's pages that search events.
//!
//! `params` are the current request's parameters, and `page` is the relative URL of the page that shows the list, such
//! as `events`. A search that reaches its time limit can be continued from its cursor, like a search that has filled a
//! page.

use maud::{Html, html};

use super::event_cells::{self, SHORT_ID_CHARS};
use super::params::{FILTERS, Params, SELECTED, TYPED};
use super::widgets::{Icon, Tone, empty, notice, pager, table, text_with_code, time};
use crate::admin::events::INDEX_ADVICE;
use crate::admin::events::{Event, EventList};

/// The filters that usually come from links. The form has a field for one only while it is set.
const LINK_FILTERS: [&str; 6] = ["event_id", "short_id", "unrouted", "kind", "error", "error_pattern"];

/// The filters whose fields show their value, but cannot be edited.
const READ_ONLY_FILTERS: [&str; 3] = ["unrouted", "error", "error_pattern"];

/// One page of a search's results. With a `selection_form`, each row has a checkbox.
pub(super) fn results(found: &EventList, params: &Params, page: &str, selection_form: Option<Html>) -> Html {
    let first = params.get("cursor").is_some().then(|| params.without("cursor").url(page));
    let next = found.next.as_ref().map(|cursor| params.with("cursor", cursor).url(page));

    html! {
        @if let Some(warning) = &found.warning {
            (notice(Tone::Warn, html! { "Incomplete results: " (text_with_code(warning)) }))
        }
        @if found.cut_short { (cut_short_notice(next.as_deref())) }
        .card {
            @if found.items.is_empty() {
                (no_results(found, params))
            } @else if let Some(form) = selection_form {
                (list(&found.items, Rows::Selectable))
                footer { (form) }
            } @else {
                (list(&found.items, Rows::Plain))
            }
            (pager(first, next))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rows {
    Plain,
    /// Each row has a checkbox, which belongs to the form `selection`.
    Selectable,
}

/// The table of events.
pub(super) fn list(events: &[Event], kind: Rows) -> Html {
    let mut rows = Vec::new();
    // A row does not repeat the error of the row above it.
    let mut previous_error = None;
    for event in events {
        rows.push([
            event_cell(event, kind),
            event_cells::aggregate(event),
            event_cells::state_badge(event),
            event_cells::delivery(event, previous_error),
            event_cells::route_link(event, "–"),
            time(&event.changed_at),
        ]);
        previous_error = event.waiting.as_ref().and_then(|waiting| waiting.detail.as_deref());
    }

    table(["Event", "Aggregate", "State", "Delivery", "Route", "Updated"], rows)
}

pub(super) fn filter_form(params: &Params, page: &str) -> Html {
    let state = params.get("state");
    // The "Clear" link removes the filters, but stays on the tab of the current state.
    let unfiltered = state.map(|state| Params::of("state", state)).unwrap_or_default();

    html! {
        a.jump href="#filters" {
            @if params.is_filtered() { "Filtered. Change filters" } @else { "Filter" }
        }
        form #filters .filters action=(page) {
            input type="hidden" name=(TYPED) value="true";
            @if let Some(state) = state { input type="hidden" name="state" value=(state); }
            @for (key, label) in FILTERS { (filter_field(key, label, params.get(key))) }
            .actions {
                button { "Filter" }
                @if params.is_filtered() { a.button href=(unfiltered.url(page)) { "Clear" } }
            }
        }
    }
}

fn filter_field(key: &str, label: &str, value: Option<&str>) -> Html {
    if value.is_none() && LINK_FILTERS.contains(&key) {
        return Html::default();
    }

    let example = matches!(key, "since" | "before").then_some("1h30m or a date");
    html! {
        label {
            (label)
            input name=(key) value=[value] placeholder=[example] readonly[READ_ONLY_FILTERS.contains(&key)];
        }
    }
}

fn event_cell(event: &Event, kind: Rows) -> Html {
    let id = event.summary.event_id.to_string();
    html! {
        .selectable {
            @if kind == Rows::Selectable {
                // Without `autocomplete`, a browser restores the checkboxes by position, when the rows may have
                // changed.
                input type="checkbox" form="selection" name=(SELECTED) value=(id) autocomplete="off"
                    aria-label={ "Select event " (event_cells::short_id(&id)) };
            }
            div {
                (event_cells::link(event))
                (event_cells::id(event))
            }
        }
    }
}

fn cut_short_notice(next: Option<&str>) -> Html {
    let body = html! {
        p {
            "The search was cut short to limit database load. "
            a href=[next] { "Continue searching" }
        }
        p { "To search by ID, " (INDEX_ADVICE) "." }
    };
    notice(Tone::Info, body)
}

fn no_results(found: &EventList, params: &Params) -> Html {
    let (title, hint) = if found.cut_short {
        ("No match so far", "Older events have not been searched yet.")
    } else if params.get("cursor").is_some() {
        ("No more events", "The search is complete.")
    } else if params.is_filtered() {
        ("No matching events", "Filters match exactly and are case-sensitive.")
    } else {
        ("No events", "This list updates automatically.")
    };

    // The search box guesses whether its text is the end of an event ID or an aggregate ID. The guess may have been
    // wrong, so offer the other search.
    let body = html! {
        p { (hint) }
        @if let Some(id) = params.get("short_id") {
            a.button href=(Params::of("aggregate_id", id).url("events")) { "Search as an aggregate id" }
        } @else if let Some(id) = params.get("aggregate_id").filter(|id| id.len() == SHORT_ID_CHARS) {
            a.button href=(Params::of("short_id", id).url("events")) { "Search as the end of an event id" }
        }
    };
    empty(Tone::Neutral, Icon::Search, title, body)
}
