//! `dead-letters list|reasons|show|redrive|discard`.

use clap::Subcommand;
use outbox_core::EventId;
use uuid::Uuid;

use crate::admin::escape::{multiline, one_line};
use crate::admin::failure::CommandError;
use crate::admin::response::{Count, DeadLetter, Reason, WholeDeadLetter, undecodable_text};
use crate::admin::{Action, AdminService, Grouping};
use crate::cli::bulk::change::{ChangeArgs, RepublishArgs, run_on_failed_events};
use crate::cli::bulk::filter::{FilterWithErrorArgs, ListArgs};
use crate::cli::print::columns::Columns;
use crate::cli::print::list::{Row, failure, print_page, print_warning};
use crate::cli::print::notes::note_copies_after_deletion;
use crate::cli::print::output::{Output, fit_terminal, print};
use crate::cli::print::state_notes::{EventState, note_events_after_change, note_events_after_list};
use crate::cli::selection::Selection;
use crate::command_line::quoted;
use crate::problems::delays::duration;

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

#[derive(Debug, Subcommand)]
pub(crate) enum DeadLettersCommand {
    /// List dead letters in their original order, without payloads
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Count dead letters by error, most frequent first
    #[command(after_help = "Example:\n  outbox-relay dead-letters reasons --since 2h")]
    Reasons {
        #[command(flatten)]
        filter: FilterWithErrorArgs,
        /// Group errors that differ only in sizes or IDs; select a group with --error-pattern
        #[arg(long)]
        normalized: bool,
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
    /// They arrive out of order, after any newer events of the same aggregate. Concurrent redrives move each event only
    /// once. For a blocked event, use `blocked retry`.
    #[command(after_help = REDRIVE_EXAMPLES)]
    Redrive(RepublishArgs),
    /// Permanently delete dead letters
    #[command(after_help = DISCARD_EXAMPLE)]
    Discard(ChangeArgs),
}

pub(crate) async fn run(
    mut admin: AdminService,
    selection: &Selection<'_>,
    command: DeadLettersCommand,
    output: Output,
) -> Result<(), CommandError> {
    match command {
        DeadLettersCommand::List(args) => {
            let (filter, page) = args.into_filter_and_page();
            print_page(output, page, &admin.list_dead_letters(filter, page).await?, describe)?;
            note_events_after_list(selection, EventState::Dead, output).await;
        }
        DeadLettersCommand::Reasons { filter, normalized } => {
            let grouping = if normalized { Grouping::Normalized } else { Grouping::Exact };
            let found = admin.group_dead_letters(filter.into(), grouping).await?;
            reason_columns(&found.items, &found.total).print(output, &found)?;
            print_warning(output, found.warning.as_deref());
            note_events_after_list(selection, EventState::Dead, output).await;
        }
        DeadLettersCommand::Show { event_id } => {
            show(admin, selection, EventId::from_uuid(event_id), output).await?;
        }
        DeadLettersCommand::Redrive(args) => {
            run_on_failed_events(admin, selection, Action::Redrive, args.into(), output).await?;
            note_events_after_change(selection, EventState::Dead, output).await;
        }
        DeadLettersCommand::Discard(args) => {
            run_on_failed_events(admin, selection, Action::Discard, args.into(), output).await?;
            note_copies_after_deletion(selection, output).await;
        }
    }
    Ok(())
}

pub(crate) fn describe(item: &DeadLetter) -> Row<'_> {
    let DeadLetter { event, attempts, kind, reason, dead_seconds } = item;
    let details = format!("{}, {} ago: {reason}", failure(kind, *attempts, None), duration(*dead_seconds));
    Row { event, details }
}

fn reason_columns(reasons: &[Reason], total: &Count) -> Columns<2> {
    let mut list = Columns::new([" EVENTS", "ERROR"]);
    for Reason { kind, error, events, .. } in reasons {
        list.row([&format!("{events:>7}"), &format!("{kind}: {error}")]);
    }

    let caption = if total.exact { "in total" } else { "counted; there may be more" };
    list.note(&format!("{:>7}  {caption}", total.rows));
    list
}

async fn show(
    mut admin: AdminService,
    selection: &Selection<'_>,
    id: EventId,
    output: Output,
) -> Result<(), CommandError> {
    let found = admin.read_whole_dead_letter(id).await?;

    let outbox = &selection.require_default()?.name;
    let is_default_outbox = *outbox == selection.settings.default_outbox().name;
    if output == Output::Text && !is_default_outbox {
        eprintln!("note: to change this dead letter, add --outbox {}", one_line(&quoted(outbox)));
    }

    let sections: Vec<String> = found.items.iter().map(details).collect();
    print(output, &sections.join("\n"), &found)
}

fn details(item: &WholeDeadLetter) -> String {
    let DeadLetter { event, attempts, kind, reason, dead_seconds } = &item.letter;
    let undecodable = undecodable_text(&event.event_type, item.payload_base64.as_deref());
    let payload = item.payload.as_deref().or(undecodable.as_deref());

    let fields = [
        ("event id", Some(event.event_id.to_string())),
        ("id", Some(event.id.to_string())),
        ("aggregate", Some(one_line(&format!("{} {}", event.aggregate_type, event.aggregate_id)))),
        ("event type", Some(one_line(&event.event_type))),
        ("created at", Some(item.created_at.clone())),
        (
            "dead-lettered",
            Some(one_line(&format!("{} ago, {}", duration(*dead_seconds), failure(kind, *attempts, None)))),
        ),
        ("reason", Some(one_line(reason))),
        ("headers", Some(one_line(&fit_terminal(item.headers.as_deref().unwrap_or("none"))))),
        ("content type", item.content_type.as_deref().map(one_line)),
        ("payload base64", item.payload_base64.as_deref().map(fit_terminal)),
        ("payload", payload.map(|payload| multiline(&fit_terminal(payload)))),
    ];

    let mut text = String::new();
    for (name, value) in fields {
        if let Some(value) = value {
            text += &format!("{name:<16}{value}\n");
        }
    }
    text
}
