//! `blocked list|retry|skip`.

use clap::Subcommand;

use crate::admin::failure::CommandError;
use crate::admin::response::BlockedEvent;
use crate::admin::{Action, AdminService};
use crate::cli::bulk::change::{ChangeArgs, run_on_failed_events};
use crate::cli::bulk::filter::ListArgs;
use crate::cli::print::list::{Row, event_count, failure, print_page};
use crate::cli::print::output::Output;
use crate::cli::print::state_notes::{EventState, note_events_after_change, note_events_after_list};
use crate::cli::selection::Selection;
use crate::problems::delays::duration;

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
    /// List the event that blocks each aggregate, how many events wait behind it, and its next attempt
    #[command(after_help = LIST_EXAMPLE)]
    List(ListArgs),
    /// Retry blocked events now and in order, resetting their attempt and crash counts
    #[command(after_help = RETRY_EXAMPLE)]
    Retry(ChangeArgs),
    /// Dead-letter blocked events so that their aggregates can continue
    ///
    /// A later redrive arrives out of order, after the newer events of the same aggregate.
    #[command(after_help = SKIP_EXAMPLE)]
    Skip(ChangeArgs),
}

pub(crate) async fn run(
    mut admin: AdminService,
    selection: &Selection<'_>,
    command: BlockedCommand,
    output: Output,
) -> Result<(), CommandError> {
    match command {
        BlockedCommand::List(args) => {
            let (filter, page) = args.into_filter_and_page();
            print_page(output, page, &admin.list_blocked(filter, page).await?, describe)?;
            note_events_after_list(selection, EventState::Blocked, output).await;
        }
        BlockedCommand::Retry(args) => {
            run_on_failed_events(admin, selection, Action::RetryBlocked, args.into(), output).await?;
            note_events_after_change(selection, EventState::Blocked, output).await;
        }
        BlockedCommand::Skip(args) => {
            run_on_failed_events(admin, selection, Action::SkipBlocked, args.into(), output).await?;
            note_events_after_change(selection, EventState::Blocked, output).await;
        }
    }
    Ok(())
}

pub(crate) fn describe(item: &BlockedEvent) -> Row<'_> {
    let BlockedEvent { event, attempts, crashes, kind, error, blocked_seconds, due_in_seconds, events_behind } = item;
    let failure = failure(kind, *attempts, Some(*crashes));
    let behind = event_count(*events_behind);
    let next = match due_in_seconds {
        Some(seconds) => format!("next attempt in {}", duration(seconds.ceil())),
        None => "waits for an operator".to_owned(),
    };

    let details = format!("{failure}, {behind} behind it, {next}, blocked {} ago: {error}", duration(*blocked_seconds));
    Row { event, details }
}
