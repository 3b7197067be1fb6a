//! Tells the user of a command on one outbox about the other outboxes, on stderr. JSON output gets no such notes.
//!
//! Without `--outbox`, most commands act only on the default outbox. But consumers and destinations' queues have their
//! own events and routes. An empty list could then look as if all were well, so these notes say what was left out and
//! which command shows it.
//!
//! Notes about routes cover the outboxes of the configuration. Notes about events also cover the queues and consumers
//! that only the database knows.

use outbox_core::EventId;

use super::output::Output;
use super::program;
use crate::admin::escape::one_line;
use crate::cli::discover::describe_denial;
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, for_admin};
use crate::command_line::quoted;

/// Names the consumers that this login may not read. JSON output gets this note too, because it does not list them.
pub(crate) fn note_denied_consumers(denied: &[Outbox]) {
    for consumer in denied {
        let reason = program::add_flags_to_commands(&describe_denial(consumer));
        note(&format!("this leaves out {}: {reason}", outbox_label(consumer)));
    }
}

/// After a list, gives the same command for each other outbox.
pub(crate) async fn note_outboxes_after_list(selection: &Selection<'_>, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover_readable().await;
    for outbox in discovered.others().iter().filter(|outbox| !outbox.is_former_queue()) {
        let command = command_for(outbox, &program::current_arguments());
        note(&format!("this list leaves out {}; see {command}", outbox_label(outbox)));
    }
    note_denied_consumers(&discovered.denied);
}

/// After a deletion, says where copies may remain.
pub(crate) async fn note_copies_after_deletion(selection: &Selection<'_>, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover_readable().await;
    let (recorded, others): (Vec<&Outbox>, Vec<&Outbox>) =
        discovered.others().iter().partition(|outbox| outbox.is_recorded_consumer());
    for consumer in recorded.into_iter().chain(&discovered.denied) {
        note(&format!("{} may have its own copies; add --outbox {}", outbox_label(consumer), quoted(&consumer.name)));
    }
    if others.is_empty() {
        return;
    }

    let names = others.iter().map(|outbox| outbox.name.as_str()).collect::<Vec<_>>().join(", ");
    if others.iter().all(|outbox| outbox.is_queue()) {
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

    for outbox in selection.known_others().iter().filter(|outbox| outbox.has_route(route)) {
        note(&format!(
            "{} also has a route of this name, which is unchanged; add --outbox {}",
            outbox_label(outbox),
            quoted(&outbox.name)
        ));
    }
}

/// Says where else an event is.
pub(crate) async fn note_event_in_other_outboxes(selection: &Selection<'_>, id: EventId, output: Output) {
    if output != Output::Text {
        return;
    }

    let discovered = selection.discover_readable().await;
    for outbox in discovered.others() {
        let known_position = None;
        let Ok(found) = Box::pin(for_admin::admin_for_operator(outbox).read_event_detail(id, known_position)).await
        else {
            continue;
        };

        let command = command_for(outbox, &format!("events show {id}"));
        note(&format!("the event is {} in {}; see {command}", found.event.state.as_str(), outbox_label(outbox)));
    }
}

/// After a list of routes, names the problems of the other outboxes' routes.
pub(crate) async fn note_other_route_problems(selection: &Selection<'_>, output: Output) {
    if output != Output::Text {
        return;
    }

    for outbox in selection.known_others() {
        let Ok(routes) = Box::pin(for_admin::admin_for_operator(outbox).list_routes()).await else { continue };
        for route in routes.items {
            let Some(problem) = route.problem else { continue };
            let detail = one_line(problem.detail.as_deref().unwrap_or(&problem.remedy));
            eprintln!(
                "warning: {} has {} pending: {}: {detail}",
                outbox_label(outbox),
                route.pending.rows,
                problem.title
            );
        }
    }
}

/// Prints a line on stderr. Each command that it quotes gets this run's `--outbox` and `--config`.
pub(crate) fn print_hint(text: &str) {
    eprintln!("{}", one_line(&program::add_flags_to_commands(text)));
}

pub(super) fn note(text: &str) {
    eprintln!("note: {}", one_line(text));
}

/// Returns the command with these arguments for another outbox, in backticks and ready to paste.
pub(super) fn command_for(outbox: &Outbox, arguments: &str) -> String {
    program::add_flags_for_outbox(&format!("`outbox-relay {arguments}`"), &outbox.name)
}

/// Names an outbox that a command has left out, which is always a consumer's or a queue. The service's own outbox is
/// the default, and a service with tenants must select one, which leaves no others.
pub(super) fn outbox_label(outbox: &Outbox) -> String {
    match for_admin::subject(outbox).consumer {
        Some(consumer) => format!("consumer `{}`", consumer.name),
        None => format!("the queue of `{}`", outbox.name),
    }
}
