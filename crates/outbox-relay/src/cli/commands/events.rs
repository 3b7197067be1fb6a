//! `events list|show|discard|erase`.

use clap::{Args, Subcommand};
use outbox_core::EventId;
use uuid::Uuid;

use super::erase::{self, EraseArgs};
use crate::admin::escape::{multiline, one_line};
use crate::admin::events::{Event, EventDetail, EventList};
use crate::admin::failure::CommandError;
use crate::admin::response::EventSummary;
use crate::admin::{Action, EventQuery};
use crate::cli::bulk::change::{ChangeArgs, run_and_print};
use crate::cli::bulk::filter::{FilterArgs, FilterWithErrorArgs};
use crate::cli::print::columns::Columns;
use crate::cli::print::fields::Fields;
use crate::cli::print::list::{counted, event_count};
use crate::cli::print::notes::{note_copies_after_deletion, note_event_in_other_outboxes, note_outboxes_after_list};
use crate::cli::print::output::{Output, fit_terminal, print};
use crate::cli::print::program;
use crate::cli::selection::Selection;
use crate::command_line::Flag;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay events show 0191d1a2-0000-7000-8000-000000000001
  outbox-relay events list --aggregate-type order --aggregate-id 17
  outbox-relay events list --state published --since 10m";

const DISCARD_EXAMPLES: &str = "\
Examples:
  outbox-relay events discard --unrouted --dry-run
  outbox-relay events discard --aggregate-type test --reason 'test data'";

/// The width of the labels in `events show`.
const LABEL_WIDTH: usize = 14;

/// The length of the longest state, such as `published`. It keeps the column's width the same on every page.
const STATE_WIDTH: usize = 9;

#[derive(Debug, Subcommand)]
pub(crate) enum EventsCommand {
    /// List failing, dead, scheduled, pending and published events, each newest first
    ///
    /// The backlog and the history have no index, so a search stops after 20 seconds and prints a cursor.
    #[command(after_help = EXAMPLES)]
    List(Box<SearchArgs>),
    /// Show an event, why it is waiting, and the timeline of its aggregate
    #[command(after_help = EXAMPLES)]
    Show {
        /// Event id
        event_id: Uuid,
    },
    /// Permanently delete undelivered events: pending, unrouted, retrying or blocked
    ///
    /// Running relays pause their routes for a few seconds and drop them. If the command is interrupted, repeat it.
    /// Changes are recorded in the `audit` table. Requires the outbox_operator role.
    #[command(after_help = DISCARD_EXAMPLES)]
    Discard(Box<ChangeArgs<FilterArgs>>),
    /// Permanently delete an aggregate's events from every outbox, queue and consumer of the file
    ///
    /// Safe to repeat. It refuses if any is undelivered, unless --include-undelivered is given; their routes then pause
    /// for a few seconds and drop them. Changes are recorded in the `audit` table. Requires the outbox_operator role.
    #[command(after_help = erase::EXAMPLE)]
    Erase(EraseArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SearchArgs {
    #[command(flatten)]
    filter: FilterWithErrorArgs,
    /// Filter by state: pending, retrying, blocked, scheduled, dead or published (the history)
    #[arg(long)]
    state: Option<String>,
    /// Page size, 1 to 10,000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000), value_name = "N")]
    limit: u32,
    /// Continue from the cursor that the previous page printed
    #[arg(long)]
    cursor: Option<String>,
}

impl From<SearchArgs> for EventQuery {
    fn from(SearchArgs { filter, state, limit, cursor }: SearchArgs) -> Self {
        Self { filter: filter.into(), state, cursor, limit }
    }
}

pub(crate) async fn run(selection: &Selection<'_>, command: EventsCommand, output: Output) -> Result<(), CommandError> {
    match command {
        EventsCommand::List(args) => list(selection, (*args).into(), output).await,
        EventsCommand::Show { event_id } => show(selection, EventId::from_uuid(event_id), output).await,
        EventsCommand::Discard(args) => {
            // Here and below, `Box::pin` keeps a large future off the stack.
            Box::pin(run_and_print(selection.default_admin()?, Action::DiscardEvents, (*args).into(), output)).await?;
            note_copies_after_deletion(selection, output).await;
            Ok(())
        }
        // With `[outboxes]`, each outbox belongs to a tenant, and the same aggregate ID can stand for a different
        // person in each. So the operator must say which tenants are meant.
        EventsCommand::Erase(_) if selection.is_all_tenants() => {
            Err(CommandError::Usage("--outbox NAME or --all-outboxes is required with `[outboxes]`".to_owned()))
        }
        EventsCommand::Erase(args) => Box::pin(erase::run(selection, args, output)).await,
    }
}

async fn list(selection: &Selection<'_>, query: EventQuery, output: Output) -> Result<(), CommandError> {
    let found = selection.default_admin()?.search_events(query).await?;
    if !found.has_history {
        eprintln!("history is off (history.keep), so an event that is not listed may have been delivered");
    }

    page(&found).print(output, &found)?;
    note_outboxes_after_list(selection, output).await;
    Ok(())
}

async fn show(selection: &Selection<'_>, id: EventId, output: Output) -> Result<(), CommandError> {
    let mut admin = selection.default_admin()?;
    // This note comes first, so that it is printed even if the selected outbox does not have the event.
    note_event_in_other_outboxes(selection, id, output).await;

    let known_position = None;
    let found = admin.read_event_detail(id, known_position).await?;
    print(output, &render_event(&found), &found)
}

/// Returns the events, followed by the cursor of the next page.
pub(crate) fn page(found: &EventList) -> Columns<6> {
    let mut list = columns(found);
    if let Some(next) = &found.next {
        let why = if found.cut_short { "the search was cut short" } else { "there may be more" };
        list.note(&format!("{why}: --cursor {next}"));
    }
    list
}

fn columns(found: &EventList) -> Columns<6> {
    let mut list = Columns::new(["EVENT ID", "STATE", "AGGREGATE", "TYPE", "DELIVERY", "DETAILS"]);
    for event in &found.items {
        let EventSummary { event_id, aggregate_type, aggregate_id, event_type, .. } = &event.summary;
        let state = format!("{:<STATE_WIDTH$}", event.state.as_str());
        let aggregate = format!("{aggregate_type} {aggregate_id}");
        list.row([&event_id.to_string(), &state, &aggregate, event_type, &delivery_cell(event), &details_cell(event)]);
    }

    if let Some(warning) = &found.warning {
        list.note(&format!("warning: {warning}"));
    }
    list
}

fn delivery_cell(event: &Event) -> String {
    let mut text = format!("route {}", event.route.as_deref().unwrap_or("none"));
    if event.attempts > 0 {
        text += &format!(", {}", counted(event.attempts, "attempt", "attempts"));
    }
    text
}

/// Says why the event is waiting, or else when it was published.
fn details_cell(event: &Event) -> String {
    let Some(waiting) = &event.waiting else { return event.changed_at.clone() };

    let mut text = waiting.title.to_owned();
    if let Some(id) = waiting.behind {
        text += &format!(" ({id})");
    }
    if let Some(count) = event.events_behind {
        text += &format!(", {} behind it", event_count(count));
    }
    if let Some(detail) = &waiting.detail {
        text += &format!(": {detail}");
    }
    text
}

/// The text of `events show`.
fn render_event(found: &EventDetail) -> String {
    let mut text = render_fields(found);
    text += &format!("\n{}\n{}", timeline_heading(found), columns(&found.timeline).plain());

    if let Some(payload) = &found.payload {
        text += &format!("\npayload\n{}", multiline(&fit_terminal(payload)));
    }
    if let Some(payload) = &found.payload_base64 {
        text += &format!("\npayload (base64)\n{}", fit_terminal(payload));
    }
    text
}

fn render_fields(found: &EventDetail) -> String {
    let event = &found.event;
    let EventSummary { event_id, aggregate_type, aggregate_id, event_type, .. } = &event.summary;

    let mut fields = Fields::new(LABEL_WIDTH);
    fields.add("event id", event_id);
    fields.add("event type", event_type);
    fields.add("aggregate", format!("{aggregate_type} {aggregate_id}"));
    fields.add("state", format!("{} since {}", event.state.as_str(), event.changed_at));

    if let Some(waiting) = &event.waiting {
        fields.add("why", waiting.title);
        fields.add_optional("behind", waiting.behind);
        fields.add_optional("behind it", event.events_behind.map(event_count));
        // The detail is often the last error, which has a line of its own below.
        if waiting.detail != event.error {
            fields.add_optional("detail", waiting.detail.as_ref());
        }
    }
    fields.add_optional("last error", event.error.as_ref());
    fields.add_optional("what to do", event.waiting.as_ref().map(|waiting| &waiting.remedy));

    fields.add_optional("route", event.route.as_ref());
    if event.attempts > 0 {
        fields.add("attempts", event.attempts);
    }
    fields.add_optional("due", event.due_at.as_ref());
    fields.add("created", &event.created_at);
    fields.add_optional("content type", found.content_type.as_ref());
    fields.add_optional("headers", found.headers.as_deref().map(fit_terminal));
    fields.into_text()
}

fn timeline_heading(found: &EventDetail) -> String {
    if found.timeline.next.is_none() {
        return "timeline".to_owned();
    }

    let EventSummary { aggregate_type, aggregate_id, .. } = &found.event.summary;
    let filter = format!("{} {}", Flag::new("aggregate-type", aggregate_type), Flag::new("aggregate-id", aggregate_id));
    one_line(&program::add_flags_to_commands(&format!(
        "timeline (incomplete; see `outbox-relay events list {filter}`)"
    )))
}
