//! `retries list`: which events have failed and wait for their next attempt.

use std::time::Duration;

use clap::Subcommand;
use outbox_core::EventId;
use outbox_pg::retries::{self, Waiting};
use serde::Serialize;

use super::args::Output;
use super::output::{Lines, harmless};
use super::selection::{Listed, Page, Which, list};
use crate::failure::Failure;
use crate::settings::Settings;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay retries list --aggregate-type order
  outbox-relay retries list --since 10m --limit 1000 --output json";

#[derive(Debug, Subcommand)]
pub(crate) enum RetriesCommand {
    /// List events awaiting a retry, ordered by id
    #[command(after_help = EXAMPLES)]
    List {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        page: Page,
    },
}

#[derive(Debug, Serialize)]
pub(crate) struct Item {
    id: i64,
    event_id: EventId,
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    attempts: u32,
    crashes: u32,
    kind: String,
    error: String,
    due_in_seconds: Option<f64>,
}

pub(crate) async fn retries(settings: &Settings, command: &RetriesCommand, output: Output) -> Result<(), Failure> {
    let RetriesCommand::List { which, page } = command;
    list(settings, which, *page, output, retries::list).await
}

impl Listed for Waiting {
    type Item = Item;

    fn id(&self) -> i64 {
        self.id
    }

    fn line(&self) -> String {
        let Self { id, event_id, aggregate_type, aggregate_id, event_type, attempts, crashes, kind, error, .. } = self;
        let due = match self.due_in {
            Some(Duration::ZERO) => "due now".to_owned(),
            Some(due_in) => format!("due in {} s", due_in.as_secs()),
            None => "put off for ever".to_owned(),
        };
        format!(
            "{id}  {event_id}  {} {}  {}  {kind} after {attempts} attempts and {crashes} crashes, {due}: {}\n",
            harmless(aggregate_type, Lines::One),
            harmless(aggregate_id, Lines::One),
            harmless(event_type, Lines::One),
            harmless(error, Lines::One),
        )
    }
}

impl From<Waiting> for Item {
    fn from(event: Waiting) -> Self {
        Self {
            id: event.id,
            event_id: event.event_id,
            aggregate_type: event.aggregate_type,
            aggregate_id: event.aggregate_id,
            event_type: event.event_type,
            attempts: event.attempts,
            crashes: event.crashes,
            kind: event.kind,
            error: event.error,
            due_in_seconds: event.due_in.as_ref().map(Duration::as_secs_f64),
        }
    }
}
