//! `scheduled list|cancel`: what an operator does about events for later.

use clap::{Args, Subcommand};
use outbox_core::{EventId, rfc3339_micros};
use outbox_pg::operator::Changed;
use outbox_pg::scheduled::{self, MAX_CHANGED, Scheduled};
use serde::Serialize;
use sqlx::PgConnection;
use uuid::Uuid;

use super::args::Output;
use super::output::{Lines, harmless};
use super::selection::{Affected, Intent, Listed, Page, Which, counted, each_page, list};
use crate::failure::Failure;
use crate::settings::Settings;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay scheduled list --aggregate-type order --aggregate-id 17
  outbox-relay scheduled cancel --event-type reminder.due --since 2h --reason 'scheduled by mistake'";

const LIST_EXAMPLES: &str = "\
Examples:
  outbox-relay scheduled list --event-type reminder.due
  outbox-relay scheduled list --after 4711 --limit 1000 --output json";

const CANCEL_EXAMPLES: &str = "\
Examples:
  outbox-relay scheduled cancel --event-id 0191d1a2-0000-7000-8000-000000000001
  outbox-relay scheduled cancel --event-type reminder.due --since 2h --reason 'scheduled by mistake' --dry-run";

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduledCommand {
    /// List scheduled events in insertion order, without payloads
    #[command(after_help = LIST_EXAMPLES)]
    List {
        #[command(flatten)]
        which: WhichScheduled,
        #[command(flatten)]
        page: Page,
    },
    /// Delete scheduled events; events already moved to the outbox are not affected
    #[command(after_help = CANCEL_EXAMPLES)]
    Cancel(CancelArgs),
}

/// Filters for scheduled events, which have no error kind and are selected by insertion time.
#[derive(Debug, Args)]
pub(crate) struct WhichScheduled {
    /// Filter by event id (repeatable)
    #[arg(long = "event-id", value_name = "UUID")]
    event_ids: Vec<Uuid>,
    /// Filter by aggregate type
    #[arg(long, value_name = "NAME")]
    aggregate_type: Option<String>,
    /// Filter by aggregate id
    #[arg(long, value_name = "ID")]
    aggregate_id: Option<String>,
    /// Filter by event type
    #[arg(long, value_name = "NAME")]
    event_type: Option<String>,
    /// Select events written since TIME: an age by the database clock (2h) or a timestamp (2026-12-24T18:00:00Z)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Select events written before TIME (same format as --since)
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
    /// Select all events
    #[arg(long, conflicts_with_all = ["event_ids", "aggregate_type", "aggregate_id", "event_type", "since", "before"])]
    all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CancelArgs {
    #[command(flatten)]
    which: WhichScheduled,
    /// Count matching events without changing them
    #[arg(long)]
    dry_run: bool,
    /// Reason to record in the `audit` table
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Item {
    id: i64,
    event_id: EventId,
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    due_at: String,
}

impl From<&WhichScheduled> for Which {
    fn from(which: &WhichScheduled) -> Self {
        Self {
            event_ids: which.event_ids.clone(),
            aggregate_type: which.aggregate_type.clone(),
            aggregate_id: which.aggregate_id.clone(),
            event_type: which.event_type.clone(),
            kind: None,
            since: which.since.clone(),
            before: which.before.clone(),
            all: which.all,
        }
    }
}

pub(crate) async fn scheduled(settings: &Settings, command: &ScheduledCommand, output: Output) -> Result<(), Failure> {
    match command {
        ScheduledCommand::List { which, page } => list(settings, &which.into(), *page, output, scheduled::list).await,
        ScheduledCommand::Cancel(args) => cancel(settings, args, output).await,
    }
}

impl Listed for Scheduled {
    type Item = Item;

    fn id(&self) -> i64 {
        self.id
    }

    fn line(&self) -> String {
        let Self { id, event_id, aggregate_type, aggregate_id, event_type, due_at, .. } = self;
        format!(
            "{id}  {event_id}  {} {}  {}  due {}\n",
            harmless(aggregate_type, Lines::One),
            harmless(aggregate_id, Lines::One),
            harmless(event_type, Lines::One),
            rfc3339_micros(*due_at),
        )
    }
}

async fn cancel(settings: &Settings, args: &CancelArgs, output: Output) -> Result<(), Failure> {
    let which = Which::from(&args.which);
    let (mut connection, intent) = Intent::begin(settings, &which, args.reason.clone(), args.dry_run).await?;
    let affected =
        each_page(&intent.schema, None, async |after| cancel_step(&mut connection, &intent, after).await).await?;
    let text = if args.dry_run { "would be cancelled" } else { "are cancelled" };
    Affected { affected, dry_run: args.dry_run }.print(output, &format!("{affected} {text}"))
}

/// One transaction's worth.
pub(crate) async fn cancel_step(
    connection: &mut PgConnection,
    intent: &Intent,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let Intent { schema, selector, operator, dry_run } = intent;
    if *dry_run {
        let found = scheduled::list(connection, schema, selector, after, MAX_CHANGED).await?;
        return Ok(counted(found.iter().map(|event| event.id), MAX_CHANGED));
    }
    scheduled::cancel(connection, schema, selector, operator, after).await
}

impl From<Scheduled> for Item {
    fn from(event: Scheduled) -> Self {
        Self {
            id: event.id,
            event_id: event.event_id,
            aggregate_type: event.aggregate_type,
            aggregate_id: event.aggregate_id,
            event_type: event.event_type,
            due_at: rfc3339_micros(event.due_at),
        }
    }
}
