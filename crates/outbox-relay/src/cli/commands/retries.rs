//! `retries list|now`.
//!
//! In SQL, setting `retries.next_attempt_at` to `now()` also ends a backoff, and deleting the row resets the attempts
//! too. A relay finds such changes at 1,000 waiting events per second, and ignores time changes under 500 ms.

use clap::Subcommand;

use crate::admin::failure::CommandError;
use crate::admin::response::WaitingEvent;
use crate::admin::{Action, AdminService};
use crate::cli::bulk::change::{ChangeArgs, run_and_print};
use crate::cli::bulk::filter::ListArgs;
use crate::cli::print::list::{Row, failure, print_page};
use crate::cli::print::output::Output;
use crate::cli::print::state_notes::{EventState, note_events_after_change, note_events_after_list};
use crate::cli::selection::Selection;
use crate::problems::delays::duration;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay retries list --aggregate-type order
  outbox-relay retries list --since 10m --limit 1000 --output json";

#[derive(Debug, Subcommand)]
pub(crate) enum RetriesCommand {
    /// List events awaiting a retry, ordered by id
    #[command(after_help = EXAMPLES)]
    List(ListArgs),
    /// End the backoff of failed events, keeping their attempt counts
    #[command(after_help = "Example:\n  outbox-relay retries now --aggregate-type order --reason 'consumer fixed'")]
    Now(ChangeArgs),
}

pub(crate) async fn run(
    mut admin: AdminService,
    selection: &Selection<'_>,
    command: RetriesCommand,
    output: Output,
) -> Result<(), CommandError> {
    match command {
        RetriesCommand::List(args) => {
            let (filter, page) = args.into_filter_and_page();
            print_page(output, page, &admin.list_retries(filter, page).await?, describe)?;
            note_events_after_list(selection, EventState::Retrying, output).await;
        }
        RetriesCommand::Now(args) => {
            run_and_print(admin, Action::RetryNow, args.into(), output).await?;
            note_events_after_change(selection, EventState::Retrying, output).await;
        }
    }
    Ok(())
}

pub(crate) fn describe(item: &WaitingEvent) -> Row<'_> {
    let WaitingEvent { event, attempts, crashes, kind, error, due_in_seconds } = item;
    let due = match due_in_seconds {
        Some(0.0) => "due now".to_owned(),
        Some(seconds) => format!("due in {}", duration(*seconds)),
        None => "postponed indefinitely".to_owned(),
    };

    let details = format!("{}, {due}: {error}", failure(kind, *attempts, Some(*crashes)));
    Row { event, details }
}
