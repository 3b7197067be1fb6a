//! `purge`: removes old published events by hand, and old dead letters when they are named.

use clap::Args;
use outbox_pg::operator::Changed;
use outbox_pg::retention;

use super::args::Output;
use super::dead_letters::{DiscardArgs, discard};
use super::selection::{Affected, Which, each_page, operator, refused, time};
use crate::failure::Failure;
use crate::settings::{Settings, format_duration};

pub(crate) const EXAMPLES: &str = "\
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

pub(crate) async fn purge(settings: &Settings, args: &PurgeArgs, output: Output) -> Result<(), Failure> {
    let (before, dry_run, reason) = (args.before.clone(), args.dry_run, args.reason.clone());
    if args.dead_letters {
        if reason.is_none() && !dry_run {
            return Err(Failure::Usage("--reason: say why dead letters are deleted for good".to_owned()));
        }
        let which = Which { before, ..Which::default() };
        return discard(settings, &DiscardArgs { which, dry_run, reason }, output).await;
    }
    let Some(before) = before.or_else(|| settings.history.map(|history| format_duration(history.keep))) else {
        return Err(Failure::Usage("--before: say until when, since history.keep is off".to_owned()));
    };
    let mut connection = super::database::connect(settings).await?;
    let Some(before) = time(&mut connection, "--before", Some(&before)).await? else { return Ok(()) };
    let (schema, operator) = (&settings.database.schema, operator(reason));
    if dry_run {
        let counting = async {
            let counted = retention::count(&mut connection, schema, before).await;
            counted.map_err(|error| refused(&error, schema))
        };
        let count = super::database::answer(counting).await?;
        let more = if count.exact { "" } else { "more than " };
        let text = format!("{more}{} published events would be removed", count.rows);
        return Affected { affected: count.rows, dry_run }.print(output, &text);
    }
    let mut partitions = 0;
    let affected = each_page(schema, None, async |page| {
        let purged = retention::purge(&mut connection, schema, before, &operator, page).await?;
        partitions += u64::from(purged.partition.is_some());
        Ok(Changed::new(purged.events, purged.next))
    })
    .await?;
    let whole = if partitions > 0 { format!(", with {partitions} partitions") } else { String::new() };
    Affected { affected, dry_run }.print(output, &format!("{affected} published events are removed{whole}"))
}
