//! The changes that the console can make to events, and the buttons that start them. Each button leads to the
//! confirmation page in `change.rs`.
//!
//! Query parameters select the events to change: one event's ID, a filter, or nothing for all events in a state.

use maud::{Html, html};
use outbox_pg::events::State;

use super::layout::Page;
use super::params::{FILTERS, Params, SELECTED};
use super::session::User;
use crate::admin::Action;
use crate::admin::failure::problem::InvalidInput;

/// A change to events, and the words that describe it.
pub(super) struct Operation {
    /// The value of the `action` parameter that selects this operation.
    pub(super) name: &'static str,
    /// The action that the admin service performs.
    pub(super) action: Action,
    /// The state of the events that it applies to.
    pub(super) state: State,
    pub(super) verb: &'static str,
    pub(super) past_tense: &'static str,
    /// The explanation in the confirmation form.
    pub(super) effect: &'static str,
}

static OPERATIONS: [Operation; 8] = [
    Operation {
        name: "redrive",
        action: Action::Redrive,
        state: State::Dead,
        verb: "Redrive",
        past_tense: "redriven",
        effect: "Redriven events return to the outbox, after any newer events of their aggregates.",
    },
    Operation {
        name: "discard",
        action: Action::Discard,
        state: State::Dead,
        verb: "Discard",
        past_tense: "discarded",
        effect: "Discarded events are deleted permanently. This cannot be undone.",
    },
    Operation {
        name: "retry",
        action: Action::RetryBlocked,
        state: State::Blocked,
        verb: "Retry",
        past_tense: "queued for retry",
        effect: "Retried events keep their position and start again with no attempts counted.",
    },
    Operation {
        name: "skip",
        action: Action::SkipBlocked,
        state: State::Blocked,
        verb: "Skip",
        past_tense: "skipped",
        effect: "Skipped events become dead letters, and their aggregates continue without them. A later redrive \
                 arrives out of order.",
    },
    Operation {
        name: "retry-now",
        action: Action::RetryNow,
        state: State::Retrying,
        verb: "Retry",
        past_tense: "queued for retry",
        effect: "The backoff ends now. Another failure counts as an attempt.",
    },
    Operation {
        name: "cancel",
        action: Action::CancelScheduled,
        state: State::Scheduled,
        verb: "Cancel",
        past_tense: "cancelled",
        effect: "Cancelled events are deleted permanently. This cannot be undone.",
    },
    Operation {
        name: "discard-unrouted",
        action: Action::DiscardEvents,
        state: State::Pending,
        verb: "Discard",
        past_tense: "discarded",
        effect: "No active route matches these events. Discarded events are deleted permanently. This cannot be \
                 undone.",
    },
    Operation {
        name: "replay",
        action: Action::Replay,
        state: State::Published,
        verb: "Replay",
        past_tense: "queued for replay",
        effect: "Replayed events are published again, after any newer events of their aggregates.",
    },
];

impl Operation {
    /// Returns the operation that the `action` parameter names, if it may be applied to the selected events.
    pub(super) fn requested(params: &Params) -> Result<&'static Self, Page> {
        OPERATIONS
            .iter()
            .find(|operation| params.get("action") == Some(operation.name) && operation.accepts(params))
            .ok_or_else(|| InvalidInput::new("action", "is missing or unknown").into())
    }

    /// Returns the page from which the operation was started: the event's page, or else the list with the same filters.
    pub(super) fn return_url(&self, params: &Params) -> String {
        match params.get("event_id") {
            Some(id) => event_url(id),
            None => self.list_url(params),
        }
    }

    /// Returns the list of the events that the operation applies to, with the filters in `params`.
    pub(super) fn list_url(&self, params: &Params) -> String {
        match self.state {
            State::Dead => params.only_filters().url("dead-letters"),
            state => params.only_filters().with("state", state.as_str()).url("events"),
        }
    }

    pub(super) const fn deletes(&self) -> bool {
        matches!(self.action, Action::Discard | Action::DiscardEvents | Action::CancelScheduled)
    }

    /// Whether it gives failed events another chance.
    const fn recovers(&self) -> bool {
        matches!(self.action, Action::Redrive | Action::RetryBlocked | Action::RetryNow)
    }

    /// Whether the operation may be applied to the selection. Pending events can be discarded only if they are
    /// unrouted, because a route could be publishing any others.
    fn accepts(&self, selection: &Params) -> bool {
        self.action != Action::DiscardEvents || selection.get("unrouted") == Some("true")
    }
}

pub(super) fn event_url(event_id: &str) -> String {
    Params::of("event_id", event_id).url("event")
}

/// Links to the operations that the user may apply to the selected events.
pub(super) fn buttons(state: State, selection: &Params, user: &User) -> Html {
    // The end of each label, as in "Redrive", "Redrive matching" or "Redrive all".
    let scope = if selection.get("event_id").is_some() {
        ""
    } else if selection.is_filtered() {
        " matching"
    } else {
        " all"
    };

    html! {
        @for operation in available(state, selection, user) {
            // The brackets add the class `primary` only if their condition holds.
            a.button.primary[operation.recovers()] href=(selection.with("action", operation.name).url("change")) {
                (operation.verb) (scope)
                @if operation.action == Action::RetryNow { " now" }
            }
        }
    }
}

/// The form that the rows' checkboxes belong to, or `None` if the user can apply no operation to them.
pub(super) fn selection_form(state: State, filters: &Params, user: &User) -> Option<Html> {
    let operations = available(state, filters, user);
    if operations.is_empty() {
        return None;
    }

    Some(html! {
        form #selection .actions action="change" {
            // Sent even if no row is checked, so that an empty selection is rejected.
            input type="hidden" name=(SELECTED) value="";
            @for (key, _label) in FILTERS {
                @if let Some(value) = filters.get(key) { input type="hidden" name=(key) value=(value); }
            }
            @for operation in operations {
                button name="action" value=(operation.name) { (operation.verb) " selected" }
            }
        }
    })
}

/// Returns the operations that the user may apply to the selected events in this state.
fn available(state: State, selection: &Params, user: &User) -> Vec<&'static Operation> {
    if !user.can_write() {
        return Vec::new();
    }
    OPERATIONS.iter().filter(|operation| operation.state == state && operation.accepts(selection)).collect()
}
