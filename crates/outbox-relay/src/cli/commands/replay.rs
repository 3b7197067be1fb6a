//! `replay`: sends events of the history again.

use clap::Args;

use super::backfill;
use super::repair::{self, RepairArgs};
use crate::admin::failure::CommandError;
use crate::admin::{Action, AdminService, Filter};
use crate::cli::bulk::change::{BulkChange, RepublishArgs, ResumeHint, announce_recipients, run_to_end};
use crate::cli::print::output::Output;
use crate::cli::settings::{Outbox, Settings};

pub(crate) const REPLAY_EXAMPLES: &str = "\
Examples:
  outbox-relay replay --event-type order.placed --since 2h --dry-run
  outbox-relay replay --aggregate-type order --aggregate-id 17 --rate 50 --reason 'queue was purged'
  outbox-relay replay --since 2026-12-24T18:00:00Z --before 2026-12-24T19:00:00Z
  outbox-relay replay --outbox billing --repair --since 1d
  outbox-relay replay --into partner --since 7d";

#[derive(Debug, Args)]
pub(crate) struct ReplayArgs {
    #[command(flatten)]
    republish: RepublishArgs,
    /// Send the events only to this queued destination, before its live events. Start this before you deploy the
    /// destination: it pauses the queue, waits for the deploy, copies the route's history and resumes the queue
    #[arg(long, value_name = "DESTINATION", conflicts_with_all = ["new_id", "route", "unrouted"])]
    into: Option<String>,
    /// With --into, continue although the destination has received live events; it gets the past ones after those
    #[arg(long, requires = "into")]
    late: bool,
    #[command(flatten)]
    repair: RepairArgs,
}

pub(crate) async fn run(
    mut admin: AdminService,
    settings: &Settings,
    outbox: &Outbox,
    args: ReplayArgs,
    output: Output,
) -> Result<(), CommandError> {
    let ReplayArgs { republish, into, late, repair } = args;
    let bulk = BulkChange::from(republish);
    if let Some(name) = into {
        return Box::pin(backfill::run(admin, outbox, &name, bulk, late, output)).await;
    }
    if repair.is_requested {
        return Box::pin(repair::run(admin, settings, outbox, repair, bulk, output)).await;
    }

    let has_pattern = has_pattern(&bulk.change.filter);

    announce_recipients(&mut admin, Action::Replay, &bulk.change, None, output).await?;
    if output == Output::Text {
        eprintln!("note: if the tables of a consumer's handler were restored, use --outbox CONSUMER --repair instead");
    }

    let outcome = run_to_end(admin, Action::Replay, bulk, ResumeHint::Print).await?;

    if output == Output::Text && outcome.affected == 0 {
        explain_no_match(has_pattern);
    }
    outcome.print(output)
}

/// Whether a type in the filter looks like a route's pattern, such as `order.*`.
fn has_pattern(filter: &Filter) -> bool {
    filter.aggregate_types().into_iter().chain(filter.event_types()).any(|name| name.contains('*'))
}

fn explain_no_match(has_pattern: bool) {
    if has_pattern {
        eprintln!("note: this command compares types exactly; repeat the flag for each type");
    }
}
