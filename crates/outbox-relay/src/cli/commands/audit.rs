//! The `audit list` command.

use clap::Subcommand;

use crate::admin::AdminService;
use crate::admin::failure::CommandError;
use crate::admin::response::AuditEntry;
use crate::cli::print::columns::Columns;
use crate::cli::print::notes::note_outboxes_after_list;
use crate::cli::print::output::Output;
use crate::cli::selection::Selection;

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// List changes, newest first
    #[command(after_help = "Example:\n  outbox-relay audit list --limit 20")]
    List {
        /// Page size, 1 to 10,000
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000), value_name = "N")]
        limit: u32,
        /// Continue after this id, the last one of the previous page
        #[arg(long, value_name = "ID")]
        after: Option<i64>,
    },
}

pub(crate) async fn run(
    mut admin: AdminService,
    selection: &Selection<'_>,
    command: AuditCommand,
    output: Output,
) -> Result<(), CommandError> {
    let AuditCommand::List { limit, after } = command;
    let found = admin.list_audit_entries(after, limit).await?;

    let mut list = columns(&found.items);
    if let Some(last_of_full_page) = found.items.get(limit as usize - 1) {
        list.note(&format!("there may be more: --after {}", last_of_full_page.id));
    }

    list.print(output, &found)?;
    note_outboxes_after_list(selection, output).await;
    Ok(())
}

fn columns(entries: &[AuditEntry]) -> Columns<7> {
    let mut list = Columns::new(["ID", "TIME", "ACTOR (LOGIN)", "ACTION", "EVENTS", "FILTER", "REASON"]);
    for AuditEntry { id, done_at, login, actor, action, filter, affected, reason } in entries {
        let actor = format!("{} ({login})", actor.as_deref().unwrap_or("-"));
        let filter = filter.as_deref().unwrap_or("-");
        let reason = reason.as_deref().unwrap_or("-");
        list.row([&id.to_string(), done_at, &actor, action, &affected.to_string(), filter, reason]);
    }
    list
}
