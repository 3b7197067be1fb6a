//! Tells the user of a command on dead letters, or on events in another state, that other outboxes have such events
//! too. The notes go to stderr, and JSON output gets none.
//!
//! Without `--outbox`, these commands act only on the default outbox.

use outbox_core::EventId;
use outbox_pg::status::{Count, Status};

use super::notes::{command_for, note, outbox_label};
use super::output::Output;
use super::program;
use crate::admin::failure::CommandError;
use crate::admin::{AdminError, Filter, Page};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, for_admin};

/// After a list of the events in one state, gives the same command for each other outbox that has such events.
pub(crate) async fn note_events_after_list(selection: &Selection<'_>, state: EventState, output: Output) {
    note_events_elsewhere(selection, state, &program::current_arguments(), output).await;
}

/// After a change to the events in one state, names the other outboxes that have such events.
pub(crate) async fn note_events_after_change(selection: &Selection<'_>, state: EventState, output: Output) {
    note_events_elsewhere(selection, state, state.list_command(), output).await;
}

/// Fails if one of the `ids` is that of a blocked event in another outbox, with the command that shows it.
pub(crate) async fn ensure_not_blocked_elsewhere(
    selection: &Selection<'_>,
    ids: &[EventId],
) -> Result<(), CommandError> {
    let discovered = selection.discover_readable().await;
    for outbox in discovered.others() {
        let filter = Filter { event_ids: ids.to_vec(), ..Filter::default() };
        let mut admin = for_admin::admin_for_operator(outbox);
        let Ok(found) = Box::pin(admin.list_blocked(filter, Page { after: 0, limit: 1 })).await else { continue };

        if let Some(blocked) = found.items.first() {
            let id = blocked.event.event_id;
            let command = command_for(outbox, &format!("events show {id}"));
            let text = format!("nothing was changed: event {id} is blocked in {}; see {command}", outbox_label(outbox));
            return Err(CommandError::Failed(text));
        }
    }
    Ok(())
}

/// Names the other outboxes that have events in this state. `arguments` are those of the command that shows them.
async fn note_events_elsewhere(selection: &Selection<'_>, state: EventState, arguments: &str, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover_readable().await;
    for outbox in discovered.others() {
        match count_events(outbox).await {
            Ok(counts) => note_counts(outbox, state, &counts, arguments),
            Err(_) => note_unreadable(outbox, arguments),
        }
    }
    for consumer in &discovered.denied {
        note_unreadable(consumer, arguments);
    }
}

async fn count_events(outbox: &Outbox) -> Result<Status, AdminError> {
    Box::pin(for_admin::admin_for_operator(outbox).read_counts()).await
}

fn note_counts(outbox: &Outbox, state: EventState, counts: &Status, arguments: &str) {
    note_count(outbox, state, state.count(counts), arguments);

    // The failed event that a user seeks among the dead letters is usually blocked.
    if matches!(state, EventState::Dead) {
        note_count(outbox, EventState::Blocked, counts.blocked, EventState::Blocked.list_command());
    }
}

/// For example: "this leaves out consumer `billing`, which has dead letters (3); see …".
fn note_count(outbox: &Outbox, state: EventState, count: Count, arguments: &str) {
    if count.rows == 0 {
        return;
    }

    let qualifier = if count.exact { "" } else { " or more" };
    let events = format!("{} ({}{qualifier})", state.noun(), count.rows);

    let command = command_for(outbox, arguments);
    note(&format!("this leaves out {}, which has {events}; see {command}", outbox_label(outbox)));
}

fn note_unreadable(outbox: &Outbox, arguments: &str) {
    let command = command_for(outbox, arguments);
    note(&format!("this leaves out {}, which cannot be read; see {command}", outbox_label(outbox)));
}

/// A state whose events have a list command of their own.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EventState {
    Dead,
    Blocked,
    Retrying,
    Scheduled,
}

impl EventState {
    const fn count(self, status: &Status) -> Count {
        match self {
            Self::Dead => status.dead_letters,
            Self::Blocked => status.blocked,
            Self::Retrying => status.retries,
            Self::Scheduled => status.scheduled,
        }
    }

    const fn noun(self) -> &'static str {
        match self {
            Self::Dead => "dead letters",
            Self::Blocked => "blocked events",
            Self::Retrying => "retrying events",
            Self::Scheduled => "scheduled events",
        }
    }

    const fn list_command(self) -> &'static str {
        match self {
            Self::Dead => "dead-letters list",
            Self::Blocked => "blocked list",
            Self::Retrying => "retries list",
            Self::Scheduled => "scheduled list",
        }
    }
}
