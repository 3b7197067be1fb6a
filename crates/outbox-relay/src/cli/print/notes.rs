//! Tells the user of a command on one outbox about the others, on stderr.
//!
//! A note is not part of the result, so an outbox that cannot be read is left out.

use outbox_core::EventId;

use super::output::Output;
use crate::admin::escape::one_line;
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, for_admin};

/// After a list, says how to see those of the other outboxes.
pub(crate) fn mention_others(selection: &Selection<'_>, output: Output) {
    for outbox in selection.configured().iter().skip(1).filter(|_| output == Output::Text) {
        eprintln!("note: this list leaves out {}; add --outbox {}", describe(outbox), outbox.name);
    }
}

/// After a deletion, says where copies may remain.
pub(crate) async fn mention_copies(selection: &Selection<'_>, output: Output) {
    let others = others(selection, output).await;
    let names: Vec<&str> = others.iter().map(|outbox| outbox.name.as_str()).collect();
    let owners = if others.iter().all(Outbox::is_queue) { "queued destinations" } else { "other outboxes may" };
    if !names.is_empty() {
        eprintln!("note: {owners} have their own copies ({}); --all-outboxes includes them", names.join(", "));
    }
}

/// After a redrive, says where other dead letters are.
pub(crate) async fn mention_dead_letters(selection: &Selection<'_>, output: Output) {
    for outbox in others(selection, output).await {
        let Ok(counts) = Box::pin(for_admin::operator(&outbox).counts()).await else { continue };
        if counts.dead_letters.rows > 0 {
            eprintln!(
                "note: {} has dead letters ({}); add --outbox {} or --all-outboxes",
                describe(&outbox),
                counts.dead_letters.rows,
                outbox.name
            );
        }
    }
}

/// Says which routes of the same name a pause or resume leaves as they are.
pub(crate) fn mention_namesakes(selection: &Selection<'_>, route: &str, output: Output) {
    let others = selection.configured().iter().skip(1);
    for outbox in others.filter(|outbox| output == Output::Text && outbox.has_route(route)) {
        eprintln!(
            "note: {} also has a route of this name, which is unchanged; add --outbox {}",
            describe(outbox),
            outbox.name
        );
    }
}

/// Says where else an event is.
pub(crate) async fn mention_event(selection: &Selection<'_>, id: EventId, output: Output) {
    for outbox in others(selection, output).await {
        let Ok(found) = Box::pin(for_admin::operator(&outbox).event(id, None)).await else { continue };
        let state = found.event.state.as_str();
        eprintln!("note: the event is {state} in {}; add --outbox {}", describe(&outbox), outbox.name);
    }
}

/// After a list of routes, names the problems of the other outboxes' routes.
pub(crate) async fn mention_route_problems(selection: &Selection<'_>, output: Output) {
    for outbox in selection.configured().iter().skip(1).filter(|_| output == Output::Text) {
        let Ok(routes) = Box::pin(for_admin::operator(outbox).routes()).await else { continue };
        for route in routes.items {
            let Some(problem) = route.problem else { continue };
            let detail = one_line(problem.detail.as_deref().unwrap_or(problem.remedy));
            eprintln!(
                "warning: {} has {} pending: {}: {detail}",
                describe(outbox),
                route.pending.rows,
                problem.summary
            );
        }
    }
}

async fn others(selection: &Selection<'_>, output: Output) -> Vec<Outbox> {
    match output {
        Output::Text => selection.discover().await.outboxes.into_iter().skip(1).collect(),
        Output::Json => Vec::new(),
    }
}

fn describe(outbox: &Outbox) -> String {
    match outbox.consumer() {
        Some(consumer) => format!("consumer `{}`", consumer.name),
        None => format!("the queue of `{}`", outbox.name),
    }
}
