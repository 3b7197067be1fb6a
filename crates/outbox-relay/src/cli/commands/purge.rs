//! `purge`: deletes old history or dead letters.

use clap::Args;

use crate::admin::failure::CommandError;
use crate::admin::{Action, AdminService, Change, Filter};
use crate::cli::bulk::change::{BulkChange, run_and_print};
use crate::cli::print::output::Output;
use crate::cli::settings::{Outbox, format_duration};

pub(crate) const PURGE_EXAMPLES: &str = "\
Examples:
  outbox-relay purge --dry-run
  outbox-relay purge --before 30d --reason 'disk is full'
  outbox-relay purge --dead-letters --before 90d --reason 'retention policy'";

#[derive(Debug, Args)]
pub(crate) struct PurgeArgs {
    /// Cutoff: an age by the database clock (30d) or a timestamp (2026-12-24T18:00:00Z) [default: history.keep]
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
    /// Delete events dead-lettered before the cutoff instead of history
    #[arg(long, requires = "before")]
    dead_letters: bool,
    /// Count matching events without changing them
    #[arg(long)]
    dry_run: bool,
    /// Reason to record in the `audit` table; required to delete dead letters
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

pub(crate) async fn run(
    admin: AdminService,
    outbox: &Outbox,
    args: PurgeArgs,
    output: Output,
) -> Result<(), CommandError> {
    let PurgeArgs { before, dead_letters, dry_run, reason } = args;
    let before = match (before, outbox.history) {
        (Some(before), _) => before,
        (None, Some(history)) => format_duration(history.keep),
        (None, None) => return Err(CommandError::Usage("--before: is required when history.keep is off".to_owned())),
    };

    let filter = Filter { before: Some(before), ..Filter::default() };
    let action = if dead_letters { Action::Discard } else { Action::PurgeHistory };
    let change = Change { filter, dry_run, reason, ..Change::default() };
    run_and_print(admin, action, BulkChange::without_rate(change), output).await
}
