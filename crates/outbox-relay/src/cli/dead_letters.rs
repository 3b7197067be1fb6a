//! `dead-letters list|show|redrive|discard`: what an operator does about events that were given up.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Subcommand};
use outbox_core::{EventId, rfc3339_micros};
use outbox_pg::dead_letters::{self, Body, DeadLetter, MAX_CHANGED, Redriven};
use outbox_pg::operator::Changed;
use serde::Serialize;
use sqlx::PgConnection;
use sqlx::error::DatabaseError;
use uuid::Uuid;

use super::args::Output;
use super::output::{Items, Lines, harmless, print};
use super::selection::{Affected, Intent, Listed, Page, Which, counted, each_page, list, refused};
use crate::failure::Failure;
use crate::settings::Settings;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay dead-letters list --since 2h
  outbox-relay dead-letters show 0191d1a2-0000-7000-8000-000000000001
  outbox-relay dead-letters redrive --event-type order.placed --rate 50 --reason 'consumer fixed'
  outbox-relay dead-letters discard --kind rejected --before 2026-12-01T00:00:00Z --reason 'test data' --dry-run";

const LIST_EXAMPLES: &str = "\
Examples:
  outbox-relay dead-letters list --kind failed --since 2h
  outbox-relay dead-letters list --after 4711 --limit 1000 --output json";

const SHOW_EXAMPLE: &str = "\
Example:
  outbox-relay dead-letters show 0191d1a2-0000-7000-8000-000000000001";

const REDRIVE_EXAMPLES: &str = "\
Examples:
  outbox-relay dead-letters redrive --event-type order.placed --rate 50 --reason 'consumer fixed'
  outbox-relay dead-letters redrive --event-id 0191d1a2-0000-7000-8000-000000000001 --new-id";

const DISCARD_EXAMPLE: &str = "\
Example:
  outbox-relay dead-letters discard --kind rejected --before 2026-12-01T00:00:00Z --reason 'test data'";

/// Dead letters that one error names.
const MAX_NAMED: usize = 10;

/// What helps those that are no valid events.
pub(crate) const MEND: &str = "mend their rows in the table dead_letters, then redrive them";

#[derive(Debug, Subcommand)]
pub(crate) enum DeadLettersCommand {
    /// List dead letters in their original order, without payloads
    #[command(after_help = LIST_EXAMPLES)]
    List {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        page: Page,
    },
    /// Show a dead letter's failure reason, headers and payload
    #[command(after_help = SHOW_EXAMPLE)]
    Show {
        /// Event id
        #[arg(value_name = "EVENT_ID")]
        event_id: Uuid,
    },
    /// Move dead letters back into the outbox in their original order
    ///
    /// They are published after any newer events of the same aggregate. Concurrent redrives move each event only once.
    #[command(after_help = REDRIVE_EXAMPLES)]
    Redrive(RedriveArgs),
    /// Permanently delete dead letters
    #[command(after_help = DISCARD_EXAMPLE)]
    Discard(DiscardArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RedriveArgs {
    #[command(flatten)]
    pub(crate) which: Which,
    /// Maximum events per second
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub(crate) rate: Option<u32>,
    /// Assign new event ids to bypass deduplication by NATS (2 minutes), SQS FIFO (5 minutes) and consumers
    #[arg(long)]
    pub(crate) new_id: bool,
    /// Count matching events without changing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Reason to record in the `audit` table
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DiscardArgs {
    #[command(flatten)]
    pub(crate) which: Which,
    /// Count matching events without changing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Reason to record in the `audit` table
    #[arg(long, required_unless_present = "dry_run", value_name = "TEXT")]
    pub(crate) reason: Option<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Item {
    id: i64,
    event_id: EventId,
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    attempts: u32,
    kind: String,
    reason: String,
    dead_seconds: f64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Whole {
    #[serde(flatten)]
    item: Item,
    created_at: String,
    content_type: Option<String>,
    /// As stored, like the payload: what could not be decoded is shown too.
    headers: Option<String>,
    payload: Option<String>,
    payload_base64: Option<String>,
}

pub(crate) async fn dead_letters(
    settings: &Settings,
    command: &DeadLettersCommand,
    output: Output,
) -> Result<(), Failure> {
    match command {
        DeadLettersCommand::List { which, page } => list(settings, which, *page, output, dead_letters::list).await,
        DeadLettersCommand::Show { event_id } => show(settings, EventId::from_uuid(*event_id), output).await,
        DeadLettersCommand::Redrive(args) => redrive(settings, args, output).await,
        DeadLettersCommand::Discard(args) => discard(settings, args, output).await,
    }
}

async fn show(settings: &Settings, event_id: EventId, output: Output) -> Result<(), Failure> {
    let mut connection = super::database::connect(settings).await?;
    let schema = &settings.database.schema;
    let asked =
        async { dead_letters::show(&mut connection, schema, event_id).await.map_err(|error| refused(&error, schema)) };
    let found = super::database::answer(asked).await?;
    if found.is_empty() {
        return Err(Failure::Failed(format!("no dead letter has the event id {event_id}")));
    }
    let items: Vec<Whole> = found.into_iter().map(Whole::from).collect();
    let text: Vec<String> = items.iter().map(Whole::text).collect();
    print(output, &text.join("\n"), &Items { items })
}

async fn redrive(settings: &Settings, args: &RedriveArgs, output: Output) -> Result<(), Failure> {
    let (mut connection, intent) = Intent::begin(settings, &args.which, args.reason.clone(), args.dry_run).await?;
    let mut redriving = Redriving::new(args.new_id, args.rate.unwrap_or(MAX_CHANGED));
    let rate = args.rate.filter(|_| !args.dry_run);
    let affected =
        each_page(&intent.schema, rate, async |after| redriving.step(&mut connection, &intent, after).await).await?;
    tell(&Affected { affected, dry_run: args.dry_run }, &redriving.unfit, MEND, output)
}

/// Tells how many events are sent again, and fails where some were refused, with what helps those.
pub(crate) fn tell(sent: &Affected, unfit: &[String], mend: &str, output: Output) -> Result<(), Failure> {
    let affected = sent.affected;
    if !unfit.is_empty() {
        let (count, first) = (unfit.len(), unfit.iter().take(MAX_NAMED).cloned().collect::<Vec<_>>().join("; "));
        return Err(Failure::Failed(format!(
            "{affected} are sent again; {count} are no valid events: {first}; {mend}"
        )));
    }
    let text = if sent.dry_run { "would be sent again" } else { "will be sent again" };
    sent.print(output, &format!("{affected} {text}"))
}

pub(crate) async fn discard(settings: &Settings, args: &DiscardArgs, output: Output) -> Result<(), Failure> {
    let (mut connection, intent) = Intent::begin(settings, &args.which, args.reason.clone(), args.dry_run).await?;
    let affected =
        each_page(&intent.schema, None, async |after| discard_step(&mut connection, &intent, after).await).await?;
    let text = if args.dry_run { "would be deleted" } else { "are deleted" };
    Affected { affected, dry_run: args.dry_run }.print(output, &format!("{affected} {text}"))
}

/// Sends dead letters again page after page, fewer at once around one that the database refuses as an event.
#[derive(Debug)]
pub(crate) struct Redriving {
    redriven: Redriven,
    all: u32,
    most: u32,
    /// Those that are no valid events, each with the reason.
    pub(crate) unfit: Vec<String>,
}

impl Redriving {
    /// At most so many at once.
    pub(crate) fn new(new_id: bool, most: u32) -> Self {
        let redriven = if new_id { Redriven::NewId } else { Redriven::SameId };
        let all = most.min(MAX_CHANGED);
        Self { redriven, all, most: all, unfit: Vec::new() }
    }

    /// One transaction's worth, or nothing and where to try again.
    pub(crate) async fn step(
        &mut self,
        connection: &mut PgConnection,
        intent: &Intent,
        after: i64,
    ) -> Result<Changed, sqlx::Error> {
        let Intent { schema, selector, operator, dry_run } = intent;
        if *dry_run {
            return count(connection, intent, after).await;
        }
        match dead_letters::redrive(connection, schema, selector, operator, self.redriven, after, self.most).await {
            Err(sqlx::Error::Database(error)) if is_about_the_row(&*error) => {
                if self.most > 1 {
                    self.most /= 2;
                    return Ok(Changed::new(0, Some(after)));
                }
                let found = dead_letters::list(connection, schema, selector, after, 1).await?;
                let Some(letter) = found.first() else { return Ok(Changed::new(0, None)) };
                self.unfit.push(format!("{}: {}", letter.event_id, error.message()));
                Ok(Changed::new(0, Some(letter.id)))
            }
            done => {
                self.most = self.most.saturating_mul(2).min(self.all);
                done
            }
        }
    }
}

/// One transaction's worth.
pub(crate) async fn discard_step(
    connection: &mut PgConnection,
    intent: &Intent,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let Intent { schema, selector, operator, dry_run } = intent;
    if *dry_run {
        return count(connection, intent, after).await;
    }
    dead_letters::discard(connection, schema, selector, operator, after).await
}

async fn count(connection: &mut PgConnection, intent: &Intent, after: i64) -> Result<Changed, sqlx::Error> {
    let found = dead_letters::list(connection, &intent.schema, &intent.selector, after, MAX_CHANGED).await?;
    Ok(counted(found.iter().map(|letter| letter.id), MAX_CHANGED))
}

/// A value, a constraint, or an exception of somebody's own: the row is at fault, and not the right to write or the
/// connection.
pub(crate) fn is_about_the_row(error: &dyn DatabaseError) -> bool {
    error.code().is_some_and(|code| ["22", "23", "P0"].iter().any(|class| code.starts_with(class)))
}

impl Listed for DeadLetter {
    type Item = Item;

    fn id(&self) -> i64 {
        self.id
    }

    fn line(&self) -> String {
        let Self { id, event_id, aggregate_type, aggregate_id, event_type, attempts, kind, reason, .. } = self;
        format!(
            "{id}  {event_id}  {} {}  {}  {kind} after {attempts} attempts, {} s ago: {}\n",
            harmless(aggregate_type, Lines::One),
            harmless(aggregate_id, Lines::One),
            harmless(event_type, Lines::One),
            self.since.as_secs(),
            harmless(reason, Lines::One),
        )
    }
}

impl From<DeadLetter> for Item {
    fn from(letter: DeadLetter) -> Self {
        Self {
            id: letter.id,
            event_id: letter.event_id,
            aggregate_type: letter.aggregate_type,
            aggregate_id: letter.aggregate_id,
            event_type: letter.event_type,
            attempts: letter.attempts,
            kind: letter.kind,
            reason: letter.reason,
            dead_seconds: letter.since.as_secs_f64(),
        }
    }
}

impl From<(DeadLetter, Body)> for Whole {
    fn from((letter, body): (DeadLetter, Body)) -> Self {
        Self {
            item: letter.into(),
            created_at: rfc3339_micros(body.created_at),
            content_type: body.content_type,
            headers: body.headers,
            payload: body.payload,
            payload_base64: body.payload_bytes.map(|bytes| BASE64_STANDARD.encode(bytes)),
        }
    }
}

impl Whole {
    fn text(&self) -> String {
        let Item { id, event_id, aggregate_type, aggregate_id, event_type, attempts, kind, reason, dead_seconds } =
            &self.item;
        let mut text = String::new();
        let mut line = |name: &str, value: &str| {
            let _ = writeln!(text, "{name:<16}{}", harmless(value, Lines::One)); // writing to a String can't fail
        };
        line("event id", &event_id.to_string());
        line("id", &id.to_string());
        line("aggregate", &format!("{aggregate_type} {aggregate_id}"));
        line("event type", event_type);
        line("created at", &self.created_at);
        line("given up", &format!("{dead_seconds:.0} s ago, {kind} after {attempts} attempts"));
        line("reason", reason);
        line("headers", self.headers.as_deref().unwrap_or("none"));
        let parts = [("content type", &self.content_type), ("payload base64", &self.payload_base64)];
        for (name, value) in parts {
            if let Some(value) = value {
                line(name, value);
            }
        }
        if let Some(payload) = &self.payload {
            let _ = writeln!(text, "{:<16}{}", "payload", harmless(payload, Lines::Kept));
        }
        text
    }
}
