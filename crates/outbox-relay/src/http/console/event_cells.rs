//! The links and table cells that describe one event, wherever it is listed.

use maud::{Html, html};
use outbox_pg::events::State;

use super::format;
use super::params::Params;
use super::widgets::{Tone, badge, text, text_with_code, time};
use crate::admin::events::Event;

/// Lists show this many characters of an event ID. They are its end, because time-ordered IDs share their beginning.
pub(super) const SHORT_ID_CHARS: usize = 12;

/// Describes a published event in a list. It may still wait in the queue of a destination, which its page shows.
pub(super) const fn outcome(event: &Event) -> &'static str {
    if event.is_handled { "The handler succeeded" } else { "Left the outbox" }
}

/// The event's page, relative to its outbox's directory.
pub(super) fn url(event: &Event) -> String {
    Params::of("event_id", event.summary.event_id).with("at", &event.location).url("event")
}

/// The event's type, as a link to its page.
pub(super) fn link(event: &Event) -> Html {
    html! { a href=(url(event)) { (text(&event.summary.event_type)) } }
}

/// The event's short ID, with the whole ID as its tooltip.
pub(super) fn id(event: &Event) -> Html {
    let id = event.summary.event_id.to_string();
    html! { small { code title=(id) { "…" (short_id(&id)) } } }
}

pub(super) fn short_id(id: &str) -> &str {
    &id[id.len() - SHORT_ID_CHARS..]
}

pub(super) fn aggregate(event: &Event) -> Html {
    html! {
        (text(&event.summary.aggregate_id))
        small { (text(&event.summary.aggregate_type)) }
    }
}

/// Says why an event waits. An outage gives every row the same error, so that of the previous row is not repeated.
pub(super) fn delivery(event: &Event, previous_error: Option<&str>) -> Html {
    let Some(waiting) = &event.waiting else { return html! { (outcome(event)) } };
    let due_at = match event.state {
        State::Scheduled | State::Retrying | State::Blocked => event.due_at.as_deref(),
        _ => None,
    };

    html! {
        (waiting.title)
        @if event.attempts > 0 { " · attempt " (event.attempts) }
        @if let Some(count) = &event.events_behind { small { (format::counted(count, "event")) " behind it" } }
        @if let Some(due_at) = due_at { small { "Due " (time(due_at)) } }
        @if let Some(error) = waiting.detail.as_deref() {
            small {
                @if Some(error) == previous_error { "The same error" } @else { (text_with_code(error)) }
            }
        }
    }
}

/// A link to the event's route, or `placeholder` if it has none.
pub(super) fn route_link(event: &Event, placeholder: &str) -> Html {
    match &event.route {
        Some(route) => html! { a href=(Params::of("route", route).url("route")) { (text(route)) } },
        None => html! { (placeholder) },
    }
}

pub(super) fn state_badge(event: &Event) -> Html {
    let label = if event.is_handled { "Handled" } else { event.state.as_str() };
    badge(tone(event.state), label)
}

pub(super) const fn tone(state: State) -> Tone {
    match state {
        State::Published => Tone::Good,
        State::Pending => Tone::Info,
        State::Retrying => Tone::Warn,
        State::Blocked | State::Dead => Tone::Bad,
        _ => Tone::Neutral,
    }
}
