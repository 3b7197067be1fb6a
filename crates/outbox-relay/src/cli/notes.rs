//! Tells the user of a command on one outbox about the others, on stderr.
//!
//! The command has succeeded by then, so an outbox that cannot be read is left out.

use super::output::Output;
use super::selection::Selection;
use crate::cli::settings::{Outbox, for_admin};

/// After a list, says how to see those of the other outboxes.
pub(super) fn mention_others(selection: &Selection<'_>, output: Output) {
    for outbox in selection.configured().iter().skip(1).filter(|_| output == Output::Text) {
        eprintln!("note: {} has its own; add --outbox {}", describe(outbox), outbox.name);
    }
}

/// After a deletion, says where copies may remain.
pub(super) async fn mention_copies(selection: &Selection<'_>, output: Output) {
    let others = others(selection, output).await;
    let names: Vec<&str> = others.iter().map(|outbox| outbox.name.as_str()).collect();
    let owners = if others.iter().all(Outbox::is_queue) { "queued destinations" } else { "other outboxes may" };
    if !names.is_empty() {
        eprintln!("note: {owners} have their own copies ({}); --all-outboxes includes them", names.join(", "));
    }
}

/// After a redrive, says where other dead letters are.
pub(super) async fn mention_dead_letters(selection: &Selection<'_>, output: Output) {
    for outbox in others(selection, output).await {
        let Ok(counts) = Box::pin(for_admin::service(&outbox).counts()).await else { continue };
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
