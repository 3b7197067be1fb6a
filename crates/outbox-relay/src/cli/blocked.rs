//! `blocked list|retry|skip`: what an operator does about events that were given up and hold up their aggregates.

use clap::{Args, Subcommand};
use outbox_core::EventId;
use outbox_pg::blocked::{self, Blocked, MAX_CHANGED};
use outbox_pg::operator::Changed;
use serde::Serialize;
use sqlx::PgConnection;

use super::args::Output;
use super::output::{Lines, harmless};
use super::selection::{Affected, Intent, Listed, Page, Which, counted, each_page, list};
use crate::failure::Failure;
use crate::settings::Settings;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay blocked list --aggregate-type order
  outbox-relay blocked retry --aggregate-type order --aggregate-id 17 --reason 'consumer fixed'
  outbox-relay blocked skip --event-id 0191d1a2-0000-7000-8000-000000000001 --reason 'sent manually'
  outbox-relay blocked retry --all --dry-run --output json";

const RETRY_EXAMPLE: &str = "\
Example:
  outbox-relay blocked retry --aggregate-type order --aggregate-id 17 --reason 'consumer fixed'";

const SKIP_EXAMPLE: &str = "\
Example:
  outbox-relay blocked skip --event-id 0191d1a2-0000-7000-8000-000000000001 --reason 'sent manually'";

const LIST_EXAMPLE: &str = "\
Examples:
  outbox-relay blocked list --aggregate-type order
  outbox-relay blocked list --after 4711 --limit 1000 --output json";

#[derive(Debug, Subcommand)]
pub(crate) enum BlockedCommand {
    /// List the event that blocks each aggregate, ordered by id
    #[command(after_help = LIST_EXAMPLE)]
    List {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        page: Page,
    },
    /// Retry blocked events, resetting their attempt and crash counts
    #[command(after_help = RETRY_EXAMPLE)]
    Retry(ChangeArgs),
    /// Dead-letter blocked events so that their aggregates can continue
    #[command(after_help = SKIP_EXAMPLE)]
    Skip(ChangeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    which: Which,
    /// Count matching events without changing them
    #[arg(long)]
    dry_run: bool,
    /// Reason to record in the `audit` table
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Retry,
    Skip,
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
    blocked_seconds: f64,
}

pub(crate) async fn blocked(settings: &Settings, command: &BlockedCommand, output: Output) -> Result<(), Failure> {
    match command {
        BlockedCommand::List { which, page } => list(settings, which, *page, output, blocked::list).await,
        BlockedCommand::Retry(args) => change(settings, args, Action::Retry, output).await,
        BlockedCommand::Skip(args) => change(settings, args, Action::Skip, output).await,
    }
}

impl Listed for Blocked {
    type Item = Item;

    fn id(&self) -> i64 {
        self.id
    }

    fn line(&self) -> String {
        let Self { id, event_id, aggregate_type, aggregate_id, event_type, attempts, crashes, kind, error, .. } = self;
        let since = self.since.as_secs();
        format!(
            "{id}  {event_id}  {} {}  {}  {kind} after {attempts} attempts and {crashes} crashes, {since} s ago: {}\n",
            harmless(aggregate_type, Lines::One),
            harmless(aggregate_id, Lines::One),
            harmless(event_type, Lines::One),
            harmless(error, Lines::One),
        )
    }
}

async fn change(settings: &Settings, args: &ChangeArgs, action: Action, output: Output) -> Result<(), Failure> {
    let (mut connection, intent) = Intent::begin(settings, &args.which, args.reason.clone(), args.dry_run).await?;
    let affected =
        each_page(&intent.schema, None, async |after| step(&mut connection, &intent, action, after).await).await?;
    let text = match (args.dry_run, action) {
        (true, Action::Retry) => format!("{affected} would be sent again"),
        (true, Action::Skip) => format!("{affected} would become dead letters"),
        (false, Action::Retry) => format!("{affected} will be sent again"),
        (false, Action::Skip) => format!("{affected} became dead letters"),
    };
    Affected { affected, dry_run: args.dry_run }.print(output, &text)
}

/// One transaction's worth.
pub(crate) async fn step(
    connection: &mut PgConnection,
    intent: &Intent,
    action: Action,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let Intent { schema, selector, operator, dry_run } = intent;
    match action {
        _ if *dry_run => {
            let found = blocked::list(connection, schema, selector, after, MAX_CHANGED).await?;
            Ok(counted(found.iter().map(|event| event.id), MAX_CHANGED))
        }
        Action::Retry => blocked::retry(connection, schema, selector, operator, after).await,
        Action::Skip => blocked::skip(connection, schema, selector, operator, after).await,
    }
}

impl From<Blocked> for Item {
    fn from(event: Blocked) -> Self {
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
            blocked_seconds: event.since.as_secs_f64(),
        }
    }
}
