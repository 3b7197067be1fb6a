//! Shows where one event stands in a whole service, as a one-line summary and a table. `locate.rs` does the search.
//!
//! A [`Place`] is somewhere that the event can be: an outbox, one of its destinations, a destination's queue, or a
//! consumer. Its [`Standing`] is what is known about the event there.

use axum::http::StatusCode;
use maud::{Html, html};
use outbox_core::{EventId, rfc3339_micros};

use super::event_cells;
use super::layout::Page;
use super::locate::{self, KnownResult, Place, PlaceKind, Standing};
use super::params::Params;
use super::widgets::{Tone, badge, card, heading, indent, linked, notice, table, text, text_with_code, time};
use crate::http::outbox_reader::OutboxReader;

/// The result of searching a whole service for one event.
pub(super) struct Places {
    id: EventId,
    /// Each outbox or consumer, followed by its destinations.
    all: Vec<Place>,
}

impl Places {
    /// Searches every place. If the caller has already searched one outbox, `known` has that result.
    pub(super) async fn find(reader: &mut OutboxReader<'_>, id: EventId, known: Option<KnownResult<'_>>) -> Self {
        Self { id, all: locate::places(reader, id, known).await }
    }

    /// Whether any place holds the event, or has a record of receiving it.
    pub(super) fn is_found(&self) -> bool {
        self.all.iter().any(Place::has_record)
    }

    pub(super) const fn has_several(&self) -> bool {
        self.all.len() > 1
    }

    /// A page that shows only the places. `root` is the relative path from it to the console's root.
    pub(super) fn page(&self, root: &str) -> Page {
        let title = match self.all.iter().find_map(Place::event) {
            Some(event) => event.summary.event_type.as_str(),
            None => "Event",
        };
        let actions = html! {
            @if !self.is_found() {
                a.button href=(Params::of("aggregate_id", self.id).url("events")) { "Search as an aggregate id" }
            }
        };

        let body = html! {
            (heading(text(title), html! { code { (self.id) } }, actions))
            (self.delivery_summary())
            (self.card(root))
        };

        let status = if self.is_found() || self.is_incomplete() { StatusCode::OK } else { StatusCode::NOT_FOUND };
        Page::new("Event", body).with_status(status).auto_refresh()
    }

    /// A notice that sums up all places.
    pub(super) fn delivery_summary(&self) -> Html {
        let mut worst = Tone::Info;
        let mut waiting = Vec::new();
        for place in &self.all {
            if let Some(event) = place.event()
                && event.waiting.is_some()
            {
                worst = worst.max(event_cells::tone(event.state));
                waiting.push(format!("{} in {}", event.state.as_str(), place.name));
            }
        }

        let stopped = self.names(|place| matches!(place.standing, Standing::ConsumerStopped));
        let unproven = self.names(|place| matches!(place.standing, Standing::Received { has_history: true, .. }));
        let without_record =
            self.names(|place| place.kind == PlaceKind::Consumer && matches!(place.standing, Standing::Absent));

        let (tone, summary) = if !waiting.is_empty() {
            (worst, format!("Not delivered everywhere: {}", waiting.join(", ")))
        } else if self.is_incomplete() {
            (Tone::Warn, "Search incomplete".to_owned())
        } else if !stopped.is_empty() {
            (Tone::Warn, format!("Not received by stopped consumers: {stopped}"))
        } else if !self.is_found() {
            (Tone::Neutral, "Event not found".to_owned())
        } else if !unproven.is_empty() {
            (Tone::Warn, format!("Received, but not recorded as handled: {unproven}"))
        } else if !without_record.is_empty() {
            (Tone::Info, format!("No record in: {without_record}"))
        } else {
            // An event that has left no record of its delivery may have been discarded.
            let is_proven =
                self.all.iter().all(|place| !matches!(place.standing, Standing::Received { .. } | Standing::Passed));
            (if is_proven { Tone::Good } else { Tone::Neutral }, "Not waiting anywhere in this service".to_owned())
        };
        notice(tone, html! { strong { (text(&summary)) } })
    }

    /// A table with a row for each place. `root` is as for [`page`](Self::page).
    pub(super) fn card(&self, root: &str) -> Html {
        let rows =
            self.all.iter().map(|place| [place_cell(place, self.id, root), state_cell(place), delivery_cell(place)]);
        card("Where it stands", "by the current routes", table(["Place", "State", "Delivery"], rows))
    }

    /// Lists the names of the places that meet a condition.
    fn names(&self, condition: impl Fn(&Place) -> bool) -> String {
        let places = self.all.iter().filter(|place| condition(place));
        places.map(|place| place.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Whether the search of any place failed.
    fn is_incomplete(&self) -> bool {
        self.all.iter().any(Place::is_unknown)
    }
}

fn place_cell(place: &Place, id: EventId, root: &str) -> Html {
    // Link to the event if the place holds it, to a new search if the search failed, and otherwise to the overview.
    let page = match &place.standing {
        Standing::Stored(event) => event_cells::url(event),
        Standing::Unknown(_) => Params::of("event_id", id).url("events"),
        _ => String::new(),
    };
    let url = place.path.as_ref().map(|path| format!("{root}{path}{page}"));
    let name = linked(url, text(&place.name));

    match place.kind {
        PlaceKind::Outbox => html! { (name) small { "Outbox" } },
        PlaceKind::Consumer => html! { (name) small { "Consumer" } },
        PlaceKind::Destination => indent(html! { (name) small { "Destination" } }),
        PlaceKind::Queue => indent(html! { (name) small { "Queued destination" } }),
    }
}

fn state_cell(place: &Place) -> Html {
    match &place.standing {
        Standing::Stored(event) => event_cells::state_badge(event),
        Standing::Received { has_history: true, .. } => badge(Tone::Warn, "Received"),
        Standing::Received { has_history: false, .. } => badge(Tone::Neutral, "Received"),
        Standing::ConsumerStopped => badge(Tone::Warn, "Not received"),
        Standing::Acknowledged => badge(Tone::Good, "Delivered"),
        Standing::Passed => badge(Tone::Neutral, "Not waiting"),
        Standing::Unconfirmed { is_failing: true } => badge(Tone::Bad, "Failing"),
        Standing::Unconfirmed { is_failing: false } => badge(Tone::Neutral, "Unconfirmed"),
        Standing::Absent => badge(Tone::Neutral, "No record"),
        Standing::Unknown(_) => badge(Tone::Warn, "Unknown"),
    }
}

fn delivery_cell(place: &Place) -> Html {
    match &place.standing {
        Standing::Stored(event) => event_cells::delivery(event, None),
        Standing::Received { at, has_history } => html! {
            "Arrived " (time(&rfc3339_micros(*at)))
            @if *has_history {
                small { "It was discarded, or handled before the history begins." }
            } @else {
                small { "It was handled or discarded. Only a history shows which." }
            }
        },
        Standing::ConsumerStopped => text("The consumer is not running"),
        Standing::Acknowledged => text("Acknowledged"),
        Standing::Passed => text("Sent, unless an operator discarded it"),
        Standing::Unconfirmed { is_failing: true } => text("The event stays in the outbox"),
        Standing::Unconfirmed { is_failing: false } => text("Still in the outbox, but it may have arrived here"),
        Standing::Absent => text("It has not arrived here, or has left no record"),
        Standing::Unknown(error) => text_with_code(error),
    }
}
