//! Tells the user of a command on one outbox about the other outboxes, on stderr. JSON output gets no such notes.
//!
//! Without `--outbox`, most commands act only on the first outbox. But each consumer, and the *queue* of each
//! destination with `queue = true`, is an outbox too, with its own dead letters, retries and routes. An empty list
//! could then look as if all were well, so these notes say what was left out and which command shows it.
//!
//! A selection *knows* the outboxes of the configuration, and `discover` adds those that only the database has. A
//! *recorded* consumer is one that the database has but the configuration lacks, such as a Rust consumer.

use outbox_core::EventId;
use outbox_pg::status::{Count, Status};

use super::output::Output;
use super::program;
use crate::admin::AdminError;
use crate::admin::escape::one_line;
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, for_admin};
use crate::command_line::quoted;

/// After a list, gives the same command for each other outbox.
pub(crate) fn note_outboxes_after_list(selection: &Selection<'_>, output: Output) {
    if output != Output::Text {
        return;
    }

    for outbox in selection.known_after_first() {
        let command = command_for(outbox, &program::current_arguments());
        note(&format!("this list leaves out {}; see {command}", describe(outbox)));
    }
}

/// After a list of the events in one state, gives the same command for each other outbox that has such events.
pub(crate) async fn note_events_after_list(selection: &Selection<'_>, state: EventState, output: Output) {
    note_events_elsewhere(selection, state, &program::current_arguments(), output).await;
}

/// After a change to the events in one state, names the other outboxes that have such events.
pub(crate) async fn note_events_after_change(selection: &Selection<'_>, state: EventState, output: Output) {
    note_events_elsewhere(selection, state, state.list_command(), output).await;
}

/// Names the other outboxes that have events in this state. `arguments` are those of the command that shows them.
async fn note_events_elsewhere(selection: &Selection<'_>, state: EventState, arguments: &str, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover().await;
    let recorded = recorded_consumers(selection).await;

    for outbox in discovered.after_first() {
        match count_events(outbox, state).await {
            Ok(count) if count.rows == 0 => {}
            Ok(count) => note(&left_out(outbox, &state.describe(count), arguments)),
            Err(_) => note(&left_out(outbox, "cannot be read", arguments)),
        }
    }

    // A recorded consumer that cannot be read is another service's, so it gets no note.
    for outbox in &recorded {
        if let Ok(count) = count_events(outbox, state).await
            && count.rows > 0
        {
            note(&left_out(outbox, &state.describe(count), arguments));
        }
    }
}

/// Returns the recorded consumers that may deserve a note.
async fn recorded_consumers(selection: &Selection<'_>) -> Vec<Outbox> {
    // A user who has chosen one outbox needs no note on consumers.
    if selection.is_single() {
        return Vec::new();
    }
    // A configuration with tenants, which are the many outboxes of `[outboxes]`, cannot have consumers.
    if selection.is_all_tenants() {
        return Vec::new();
    }

    selection.recorded_consumers().await.unwrap_or_default()
}

async fn count_events(outbox: &Outbox, state: EventState) -> Result<Count, AdminError> {
    let status = Box::pin(for_admin::service_as_operator(outbox).counts()).await?;
    Ok(state.count(&status))
}

/// For example: "this leaves out consumer `billing`, which has dead letters (3); see …".
fn left_out(outbox: &Outbox, finding: &str, arguments: &str) -> String {
    let command = command_for(outbox, arguments);
    format!("this leaves out {}, which {finding}; see {command}", describe(outbox))
}

/// After a deletion, says where copies may remain.
pub(crate) async fn note_copies_after_deletion(selection: &Selection<'_>, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover().await;
    let others = discovered.after_first();
    if others.is_empty() {
        return;
    }

    let names = others.iter().map(|outbox| outbox.name.as_str()).collect::<Vec<_>>().join(", ");
    if others.iter().all(Outbox::is_queue) {
        note(&format!("queued destinations have their own copies ({names}); --all-outboxes includes them"));
    } else {
        note(&format!("other outboxes may have their own copies ({names}); --all-outboxes includes them"));
    }
}

/// Says which routes of the same name a pause or resume leaves as they are.
pub(crate) fn note_routes_of_same_name(selection: &Selection<'_>, route: &str, output: Output) {
    if output != Output::Text {
        return;
    }

    for outbox in selection.known_after_first().iter().filter(|outbox| outbox.has_route(route)) {
        note(&format!(
            "{} also has a route of this name, which is unchanged; add --outbox {}",
            describe(outbox),
            quoted(&outbox.name)
        ));
    }
}

/// Says where else an event is.
pub(crate) async fn note_event_in_other_outboxes(selection: &Selection<'_>, id: EventId, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover().await;
    for outbox in discovered.after_first() {
        let known_position = None;
        let Ok(found) = Box::pin(for_admin::service_as_operator(outbox).event(id, known_position)).await else {
            continue;
        };

        let command = command_for(outbox, &format!("events show {id}"));
        note(&format!("the event is {} in {}; see {command}", found.event.state.as_str(), describe(outbox)));
    }
}

/// After a list of routes, names the problems of the other outboxes' routes.
pub(crate) async fn note_other_route_problems(selection: &Selection<'_>, output: Output) {
    if output != Output::Text {
        return;
    }

    for outbox in selection.known_after_first() {
        let Ok(routes) = Box::pin(for_admin::service_as_operator(outbox).routes()).await else { continue };
        for route in routes.items {
            let Some(problem) = route.problem else { continue };
            let detail = one_line(problem.detail.as_deref().unwrap_or(&problem.remedy));
            eprintln!("warning: {} has {} pending: {}: {detail}", describe(outbox), route.pending.rows, problem.title);
        }
    }
}

/// Prints a line on stderr. Each command that it quotes gets this run's `--outbox` and `--config`.
pub(crate) fn print_hint(text: &str) {
    eprintln!("{}", one_line(&program::add_flags_to_commands(text)));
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

    /// For example: "has dead letters (3)".
    fn describe(self, count: Count) -> String {
        let qualifier = if count.exact { "" } else { " or more" };
        format!("has {} ({}{qualifier})", self.noun(), count.rows)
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

fn note(text: &str) {
    eprintln!("note: {}", one_line(text));
}

/// Returns the command with these arguments for another outbox, in backticks and ready to paste.
fn command_for(outbox: &Outbox, arguments: &str) -> String {
    program::add_flags_for_outbox(&format!("`outbox-relay {arguments}`"), &outbox.name)
}

/// Names a consumer's outbox or a queue. No note is about the service's own outbox, because that is always the first.
fn describe(outbox: &Outbox) -> String {
    match for_admin::subject(outbox).consumer {
        Some(consumer) => format!("consumer `{}`", consumer.name),
        None => format!("the queue of `{}`", outbox.name),
    }
}
