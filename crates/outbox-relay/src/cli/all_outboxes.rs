//! `--all-outboxes`: runs a command on every outbox, with a result for each.
//!
//! The outboxes are either the tenants, or the main outbox together with those of its consumers and queued
//! destinations. Each command here lists them, runs on each, and prints all results. One outbox's failure does not stop
//! the others, but makes the command fail at the end.

use std::collections::HashSet;

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::args::{Command, Migrate};
use super::bulk::change::{BulkChange, ResumeHint, announce_recipients, os_user, run_to_end};
use super::bulk::filter::ListArgs;
use super::commands::blocked::{self, BlockedCommand};
use super::commands::dead_letters::{self, DeadLettersCommand};
use super::commands::events::{self, EventsCommand};
use super::commands::retries::{self, RetriesCommand};
use super::commands::routes::{self, RoutesCommand};
use super::commands::scheduled::{self, ScheduledCommand};
use super::commands::{erase, migrate_sql};
use super::discover::Discovered;
use super::each::{OutboxResult, Results, run_on_each};
use super::print::list::{Row, columns, print_warning};
use super::print::output::{Output, print};
use super::selection::{NO_OTHER_OUTBOXES, Selection};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::Items;
use crate::admin::routes::RouteChanged;
use crate::admin::{Action, AdminError, AdminService, EventQuery, Filter, Page, RouteChange};
use crate::cli::settings::{Outbox, OutboxKind, for_admin};
use crate::command_line::quoted;

const SUPPORTED: &str = "--all-outboxes applies to the lists and changes of events, dead-letters, blocked, retries and \
    scheduled, and with `[outboxes]` to `routes pause`, `routes resume` and `migrate roles`";

/// The commands that [`run`] accepts. Only their help lists the option.
pub(super) const COMMANDS: &[&str] = &[
    "blocked list",
    "blocked retry",
    "blocked skip",
    "dead-letters discard",
    "dead-letters list",
    "dead-letters redrive",
    "events discard",
    "events erase",
    "events list",
    "migrate roles",
    "retries list",
    "retries now",
    "routes pause",
    "routes resume",
    "scheduled cancel",
    "scheduled list",
];

pub(super) async fn run(selection: &Selection<'_>, command: Command, output: Output) -> Result<(), CommandError> {
    match command {
        Command::Routes(RoutesCommand::Pause { name, reason }) if selection.is_all_tenants() => {
            let change = RouteChange { route: name, paused: true, reason: Some(reason), actor: os_user() };
            change_route(selection, change, output).await
        }
        Command::Routes(RoutesCommand::Resume { name, reason }) if selection.is_all_tenants() => {
            let change = RouteChange { route: name, paused: false, reason, actor: os_user() };
            change_route(selection, change, output).await
        }

        Command::DeadLetters(DeadLettersCommand::Redrive(args)) => {
            run_bulk_change(selection, Action::Redrive, args.into(), output).await
        }
        Command::DeadLetters(DeadLettersCommand::Discard(args)) => {
            run_bulk_change(selection, Action::Discard, args.into(), output).await
        }
        Command::Blocked(BlockedCommand::Retry(args)) => {
            run_bulk_change(selection, Action::RetryBlocked, args.into(), output).await
        }
        Command::Blocked(BlockedCommand::Skip(args)) => {
            run_bulk_change(selection, Action::SkipBlocked, args.into(), output).await
        }
        Command::Retries(RetriesCommand::Now(args)) => {
            run_bulk_change(selection, Action::RetryNow, args.into(), output).await
        }
        Command::Scheduled(ScheduledCommand::Cancel(args)) => {
            run_bulk_change(selection, Action::CancelScheduled, args.into(), output).await
        }
        Command::Events(EventsCommand::Discard(args)) => {
            run_bulk_change(selection, Action::DiscardEvents, (*args).into(), output).await
        }
        Command::Events(EventsCommand::Erase(args)) => Box::pin(erase::run(selection, args, output)).await,

        Command::Events(EventsCommand::List(args)) => list_events(selection, (*args).into(), output).await,
        Command::DeadLetters(DeadLettersCommand::List(args)) => {
            list_first_pages(selection, args, AdminService::list_dead_letters, dead_letters::describe, output).await
        }
        Command::Blocked(BlockedCommand::List(args)) => {
            list_first_pages(selection, args, AdminService::list_blocked, blocked::describe, output).await
        }
        Command::Retries(RetriesCommand::List(args)) => {
            list_first_pages(selection, args, AdminService::list_retries, retries::describe, output).await
        }
        Command::Scheduled(ScheduledCommand::List(args)) => {
            list_first_pages(selection, args, AdminService::list_scheduled, scheduled::describe, output).await
        }

        Command::Migrate(Migrate::Roles(args)) if selection.is_all_tenants() => {
            print_roles_sql(selection, &args, output).await
        }
        _ => Err(CommandError::Usage(SUPPORTED.to_owned())),
    }
}

/// One outbox's result, in both output formats.
#[derive(Debug, Serialize)]
struct Reply<T = Value> {
    #[serde(skip)]
    text: String,
    /// What the JSON output shows.
    #[serde(flatten)]
    data: T,
}

impl Reply<RouteChanged> {
    fn add_warning(&mut self, warning: String) {
        self.text += &format!("\nwarning: {}", one_line(&warning));
        self.data.warnings.push(warning);
    }
}

/// Pauses or resumes a route in every tenant.
async fn change_route(selection: &Selection<'_>, change: RouteChange, output: Output) -> Result<(), CommandError> {
    change.validate()?;

    let discovered = unless_only_main(selection.discover().await)?;
    let mut results = run_on_each(&discovered, async |outbox| {
        let stored = for_admin::admin_for_operator(outbox).store_route_change(change.clone()).await?;
        Ok(Reply { text: routes::summary(&change, &stored).to_owned(), data: stored })
    })
    .await;

    // A relay notices a pause at its next lease renewal. Store all pauses before waiting for any, so that the waits
    // overlap instead of adding up.
    if change.paused {
        await_pauses(selection, &change.route, &mut results).await?;
    }

    print_results(&results, output)
}

/// Waits until the relays have paused the route, and adds any warning to the result of its outbox.
async fn await_pauses(
    selection: &Selection<'_>,
    route: &str,
    results: &mut Results<Reply<RouteChanged>>,
) -> Result<(), CommandError> {
    // This lists the tenants anew. One that has appeared meanwhile has no stored pause, and is skipped below.
    let discovered = unless_only_main(selection.discover().await)?;
    let waits =
        run_on_each(&discovered, async |outbox| Ok(for_admin::admin_for_operator(outbox).await_pause(route).await?))
            .await;

    for wait in waits.items {
        let Some(reply) = results.success_of(&wait.outbox) else { continue };

        // The pause is stored, so a failure to wait for it is only a warning.
        let warnings = match wait.outcome() {
            Ok(warnings) => warnings.clone(),
            Err(error) => vec![error.to_owned()],
        };
        for warning in warnings {
            reply.add_warning(warning);
        }
    }
    Ok(())
}

/// Runs a bulk change, such as a redrive, on every outbox.
async fn run_bulk_change(
    selection: &Selection<'_>,
    action: Action,
    bulk: BulkChange,
    output: Output,
) -> Result<(), CommandError> {
    bulk.change.validate(action)?;

    // `--rate` applies to all outboxes together, so with it they run one at a time.
    let has_rate = bulk.rate.is_some();
    let turn = tokio::sync::Mutex::new(());

    let discovered = unless_only_main(selection.discover_readable().await)?;
    let results = run_on_each(&discovered, async |outbox| {
        if outbox.is_recorded_consumer() {
            return Box::pin(ensure_no_match(outbox, action, bulk.clone())).await;
        }

        let _turn = if has_rate { Some(turn.lock().await) } else { None };
        change_outbox(outbox, action, &bulk, output).await
    })
    .await;

    print_results(&results, output)
}

/// Fails if a consumer that is not in the configuration has matching events. It may be another service's, so only a
/// command that names it changes them.
async fn ensure_no_match(consumer: &Outbox, action: Action, mut bulk: BulkChange) -> Result<Reply, CommandError> {
    bulk.change.dry_run = true;
    let outcome = run_to_end(for_admin::admin_for_operator(consumer), action, bulk, ResumeHint::Omit).await?;
    if outcome.affected == 0 {
        return Ok(Reply { text: "no event matches".to_owned(), data: outcome.to_json() });
    }

    Err(CommandError::Failed(format!(
        "left out, because this consumer is not in the configuration; with --outbox {}, {}",
        quoted(&consumer.name),
        outcome.summary
    )))
}

async fn change_outbox(
    outbox: &Outbox,
    action: Action,
    bulk: &BulkChange,
    output: Output,
) -> Result<Reply, CommandError> {
    let mut admin = for_admin::admin_for_operator(outbox);
    // Say who will get the events, but only for an outbox that has any to send.
    if action == Action::Redrive && admin.read_counts().await?.dead_letters.rows > 0 {
        announce_recipients(&mut admin, action, &bulk.change, Some(&outbox.name), output).await?;
    }

    let outcome = Box::pin(run_to_end(admin, action, bulk.clone(), ResumeHint::Omit)).await?;
    let data = outcome.to_json();
    Ok(Reply { text: outcome.summary, data })
}

/// Runs `events list` on every outbox.
async fn list_events(selection: &Selection<'_>, query: EventQuery, output: Output) -> Result<(), CommandError> {
    if query.cursor.is_some() {
        return Err(CommandError::Usage("--cursor belongs to one outbox; use it with --outbox NAME".to_owned()));
    }

    let discovered = unless_only_main(selection.discover_readable().await)?;
    let results = run_on_each(&discovered, async |outbox| {
        let found = for_admin::admin_for_operator(outbox).search_events(query.clone()).await?;
        Ok(Reply { text: events::page(&found).plain(), data: json!(found) })
    })
    .await;

    print_results(&results, output)
}

/// Prints the first page of a list from every outbox. `read` fetches a page, and `describe` turns an item into a row.
async fn list_first_pages<F: Args + Into<Filter>, T: Serialize>(
    selection: &Selection<'_>,
    args: ListArgs<F>,
    read: impl AsyncFn(&mut AdminService, Filter, Page) -> Result<Items<T>, AdminError>,
    describe: fn(&T) -> Row<'_>,
    output: Output,
) -> Result<(), CommandError> {
    let (filter, page) = args.into_filter_and_page();
    if page.after > 0 {
        return Err(CommandError::Usage("--after belongs to one outbox; use it with --outbox NAME".to_owned()));
    }

    let discovered = unless_only_main(selection.discover_readable().await)?;
    let results = run_on_each(&discovered, async |outbox| {
        let found = read(&mut for_admin::admin_for_operator(outbox), filter.clone(), page).await?;
        print_warning(output, found.warning.as_deref());
        Ok(Reply { text: columns(page, &found, describe).plain(), data: json!(found) })
    })
    .await;

    print_results(&results, output)
}

/// Prints one SQL script that creates the roles and grants the privileges of all tenants.
async fn print_roles_sql(
    selection: &Selection<'_>,
    args: &migrate_sql::RolesArgs,
    output: Output,
) -> Result<(), CommandError> {
    let discovered = unless_only_main(selection.discover().await)?;
    let results = run_on_each(&discovered, async |outbox| {
        let sql = migrate_sql::roles_sql(outbox, args);
        Ok(Reply { data: json!({ "sql": sql }), text: sql })
    })
    .await;

    print(output, &combined_script(&results.items), &results)?;
    results.ensure_success()
}

/// Joins the outboxes' scripts. Outboxes in different databases often have the same schema name, and so the same
/// script, which is then included once.
fn combined_script(items: &[OutboxResult<Reply>]) -> String {
    let mut text = String::new();
    let mut included = HashSet::new();

    for item in items {
        let script = match item.outcome() {
            Ok(reply) => &reply.text,
            Err(error) => {
                text += &sql_comment(&format!("Outbox {}: error: {error}", item.outbox));
                continue;
            }
        };
        text += &sql_comment(&format!("Outbox {}", item.outbox));

        let is_new = included.insert(script);
        if is_new {
            text += &format!("{}\n", script.trim_end());
        } else {
            text += "-- Run the script of the same schema above in this outbox's database.\n";
        }
    }
    text
}

fn sql_comment(text: &str) -> String {
    one_line(&format!("-- {text}")) + "\n"
}

/// Fails if the main outbox is the only one.
fn unless_only_main(discovered: Discovered) -> Result<Discovered, CommandError> {
    match &discovered.outboxes[..] {
        [only] if matches!(only.kind, OutboxKind::Main) && discovered.denied.is_empty() => {
            Err(CommandError::Usage(format!("--all-outboxes: {NO_OTHER_OUTBOXES}")))
        }
        _ => Ok(discovered),
    }
}

/// Prints the results, with the outbox's name before each line of text. Then fails if any outbox has failed.
fn print_results<T: Serialize>(results: &Results<Reply<T>>, output: Output) -> Result<(), CommandError> {
    let mut text = String::new();
    for item in &results.items {
        let result = match item.outcome() {
            Ok(reply) => reply.text.clone(),
            Err(error) => format!("error: {}", one_line(error)),
        };
        for line in result.lines() {
            text += &format!("{}: {line}\n", one_line(&item.outbox));
        }
    }

    print(output, &text, results)?;
    results.ensure_success()
}
