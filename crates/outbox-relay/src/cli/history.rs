//! `replay` and `purge`.

use clap::Args;

use super::change::{RepublishArgs, apply};
use super::output::Output;
use crate::admin::failure::CommandError;
use crate::admin::{Action, AdminService, Change, Filter};
use crate::cli::settings::{Settings, format_duration};

pub(crate) const REPLAY_EXAMPLES: &str = "\
Examples:
  outbox-relay replay --event-type order.placed --since 2h --dry-run
  outbox-relay replay --aggregate-type order --aggregate-id 17 --rate 50 --reason 'consumer lost its data'
  outbox-relay replay --since 2026-12-24T18:00:00Z --before 2026-12-24T19:00:00Z --new-id";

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

pub(super) async fn replay(admin: AdminService, args: RepublishArgs, output: Output) -> Result<(), CommandError> {
    apply(admin, Action::Replay, args.into(), output).await
}

pub(super) async fn purge(
    admin: AdminService,
    settings: &Settings,
    args: PurgeArgs,
    output: Output,
) -> Result<(), CommandError> {
    let PurgeArgs { before, dead_letters, dry_run, reason } = args;
    let before = before.or_else(|| settings.history.map(|history| format_duration(history.keep)));
    let before =
        before.ok_or_else(|| CommandError::Usage("--before: is required when history.keep is off".to_owned()))?;
    let filter = Filter { before: Some(before), ..Filter::default() };
    let action = if dead_letters { Action::Discard } else { Action::PurgeHistory };
    apply(admin, action, Change { filter, dry_run, reason, ..Change::default() }, output).await
}
