//! `scheduled list|cancel`.

use clap::Subcommand;

use crate::admin::failure::CommandError;
use crate::admin::response::ScheduledEvent;
use crate::admin::{Action, AdminService};
use crate::cli::bulk::change::{ChangeArgs, run_and_print};
use crate::cli::bulk::filter::{ListArgs, ScheduledFilterArgs};
use crate::cli::print::list::{Row, print_page};
use crate::cli::print::output::Output;
use crate::cli::print::state_notes::{EventState, note_events_after_change, note_events_after_list};
use crate::cli::selection::Selection;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay scheduled list --aggregate-type order --aggregate-id 17
  outbox-relay scheduled cancel --event-type reminder.due --since 2h --reason 'scheduled by mistake'";

const LIST_EXAMPLES: &str = "\
Examples:
  outbox-relay scheduled list --event-type reminder.due --due-before 14d
  outbox-relay scheduled list --after 4711 --limit 1000 --output json";

const CANCEL_EXAMPLES: &str = "\
Examples:
  outbox-relay scheduled cancel --event-type reminder.due --due-before 14d
  outbox-relay scheduled cancel --event-id 0191d1a2-0000-7000-8000-000000000001
  outbox-relay scheduled cancel --event-type reminder.due --since 2h --reason 'scheduled by mistake' --dry-run";

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduledCommand {
    /// List scheduled events in insertion order, without payloads
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs<ScheduledFilterArgs>),
    /// Delete scheduled events; events already moved to the outbox are not affected
    #[command(after_help = CANCEL_EXAMPLES)]
    Cancel(ChangeArgs<ScheduledFilterArgs>),
}

pub(crate) async fn run(
    mut admin: AdminService,
    selection: &Selection<'_>,
    command: ScheduledCommand,
    output: Output,
) -> Result<(), CommandError> {
    match command {
        ScheduledCommand::List(args) => {
            let (filter, page) = args.into_filter_and_page();
            print_page(output, page, &admin.list_scheduled(filter, page).await?, describe)?;
            note_events_after_list(selection, EventState::Scheduled, output).await;
        }
        ScheduledCommand::Cancel(args) => {
            run_and_print(admin, Action::CancelScheduled, args.into(), output).await?;
            note_events_after_change(selection, EventState::Scheduled, output).await;
        }
    }
    Ok(())
}

pub(crate) fn describe(item: &ScheduledEvent) -> Row<'_> {
    Row { event: &item.event, details: format!("due {}", item.due_at) }
}
