//! `adopt`: helps a service move from its existing outbox table, and the old relay that reads it, to this relay.
//!
//! Without `--sql`, it prints a mapping, and sample events on stderr. The mapping comes from `--mapping`, or else from
//! the configuration, or else it is inferred from the table.
//!
//! With `--sql`, it prints the cut-over script, whose trigger also hides new rows from the old relay. How to hide them
//! depends on how the old relay finds its rows. One that polls marks each row as published, such as with `status=sent`.
//!
//! The command itself changes nothing.
//!
//! A `--mapping` file has up to 1 MiB. With `--output json`, the sample events are in the result. `--pending` gives the
//! value that a rollback restores. It defaults to the constant defaults of the `--published` columns, or `NULL` for a
//! time.

mod mapping_file;
mod report;

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{ArgGroup, Args, ValueEnum};
use outbox_pg::adopt::{AdoptError, Cutover, ForwardAt, OldRelay, Proposal as Analysis, SourceTable};
use outbox_pg::wal::TableMapping;
use serde_json::json;

use self::report::{Origin, Report};
use crate::admin::escape::one_line;
use crate::admin::failure::{CommandError, with_causes};
use crate::cli::print::output::{Output, print};
use crate::cli::settings::{Outbox, Settings};

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay adopt outbox_events > mapping.toml
  outbox-relay adopt outbox_events --mapping mapping.toml --rows 10
  outbox-relay adopt outbox_events --mapping mapping.toml --sql > cutover.sql
  outbox-relay adopt outbox --sql=drain --published status=sent";

const NEEDS_OLD_RELAY: &str = "--sql: cannot tell how the old relay finds its rows; pass --published COLUMN=VALUE if \
    it polls for unmarked rows, --delete-rows if it sends every row that exists, or --old-slot SLOT if it reads the \
    WAL";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("old_relay").args(["published", "delete_rows", "old_slot"]).requires("sql")))]
pub(crate) struct AdoptArgs {
    /// The existing table, as `table` or `schema.table`
    table: String,
    /// Use the table's `[[capture.table]]` entry in this TOML file
    #[arg(long, value_name = "FILE")]
    mapping: Option<PathBuf>,
    /// Number of existing rows to show as events on stderr, 0 to 100
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(0..=100))]
    rows: u16,
    /// Print the SQL of a trigger cut-over, or one part of it
    #[arg(long, value_enum, value_name = "PART", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "all", conflicts_with = "rows")]
    sql: Option<Part>,
    /// The old relay skips rows with this value, such as status=sent; new rows get it (repeatable)
    #[arg(long, value_name = "COLUMN=VALUE", value_parser = parse_published)]
    published: Vec<(String, String)>,
    /// The old relay has yet to send rows with this value, or with NULL if it is omitted (repeatable) [default: the
    /// defaults of the --published columns]
    #[arg(long, value_name = "COLUMN[=VALUE]", value_parser = parse_pending)]
    #[arg(requires = "published", conflicts_with_all = ["delete_rows", "old_slot"])]
    pending: Vec<(String, Option<String>)>,
    /// The old relay sends every row that exists; delete new rows in the transaction that inserts them
    #[arg(long)]
    delete_rows: bool,
    /// The old relay reads the WAL through this slot, as Debezium does; replace the table with an unlogged one
    #[arg(long, value_name = "SLOT")]
    old_slot: Option<String>,
    /// When the trigger forwards a row [default: commit]
    #[arg(long, value_enum, value_name = "WHEN", requires = "sql", conflicts_with = "old_slot")]
    forward_at: Option<ForwardAtFlag>,
}

// `ForwardAt` for clap. The comments are help texts, which say how the trigger then forwards a row.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum ForwardAtFlag {
    /// With its final values; a transaction that then writes to the outbox directly fails
    Commit,
    /// In the order written, without later updates
    Insert,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// The cut-over, followed by the other parts as comments
    All,
    /// The transaction that installs the trigger
    Cutover,
    /// The query that shows whether the old relay has finished, and then resumes the routes
    Drain,
    /// The statement that forwards the rows that the old relay gave up on
    Requeue,
    /// The transaction that hands pending events back to the old relay
    Rollback,
    /// The statements to run once no service writes to the old table
    Cleanup,
}

pub(crate) async fn run(
    settings: &Settings,
    outbox: &Outbox,
    args: &AdoptArgs,
    output: Output,
) -> Result<(), CommandError> {
    let file_mappings = match &args.mapping {
        Some(path) => Some(mapping_file::read(path)?),
        None => None,
    };

    let mut connection = outbox.pg()?.connect().await.map_err(|error| CommandError::failed(&error))?;
    let table = SourceTable::inspect(&mut connection, &args.table).await.map_err(failure)?;

    // The analysis holds the mapping, and notes on how it fits the table.
    let (origin, analysis) = if let Some(mappings) = file_mappings {
        let mapping = mapping_in_file(mappings, &table)?;
        (Origin::File, table.review(mapping).map_err(failure)?)
    } else if let Some(mapping) = mapping_in_configuration(settings, &table) {
        (Origin::Configuration, table.review(mapping).map_err(failure)?)
    } else {
        (Origin::Inferred, table.propose(&mut connection).await.map_err(failure)?)
    };

    if let Some(part) = args.sql {
        let sql = prepare_cutover(outbox, args, &table, &analysis, part)?;
        return print(output, &sql, &json!({ "sql": sql }));
    }

    let samples = table.samples(&mut connection, &analysis, args.rows).await.map_err(failure)?;
    let report =
        Report { origin, analysis: &analysis, samples: &samples, is_old_relay_known: table.old_relay().is_some() };
    print(output, &report.text(), &report.json())?;

    if output == Output::Text {
        eprint!("{}", report.samples_text());
    }
    Ok(())
}

fn mapping_in_file(mappings: Vec<TableMapping>, table: &SourceTable) -> Result<TableMapping, CommandError> {
    let name = table.name();
    mappings.into_iter().find(|mapping| mapping.name == name).ok_or_else(|| {
        CommandError::Usage(format!("--mapping: the file has no `[[capture.table]]` with name = {name:?}"))
    })
}

fn mapping_in_configuration(settings: &Settings, table: &SourceTable) -> Option<TableMapping> {
    let name = table.name();
    settings.capture.as_ref()?.tables.iter().find(|mapping| mapping.name == name).cloned()
}

/// Returns the requested part of the cut-over's SQL. If that part performs the cut-over, it also logs the caveats.
fn prepare_cutover(
    outbox: &Outbox,
    args: &AdoptArgs,
    table: &SourceTable,
    analysis: &Analysis,
    part: Part,
) -> Result<String, CommandError> {
    if !analysis.unresolved.is_empty() {
        return Err(CommandError::Usage(format!(
            "--sql: could not infer {}; save the output of `adopt` without --sql, complete it, and pass it as \
             --mapping",
            analysis.unresolved.join(", ")
        )));
    }

    let old_relay = identify_old_relay(args, table, analysis)?;
    let forward_at = match args.forward_at {
        Some(ForwardAtFlag::Insert) => ForwardAt::Insert,
        Some(ForwardAtFlag::Commit) | None => ForwardAt::Commit,
    };
    let cutover = table.cutover_at(outbox.schema(), analysis, &old_relay, forward_at).map_err(failure)?;

    if matches!(part, Part::All | Part::Cutover) {
        warn_of_caveats(analysis, &old_relay, forward_at, &cutover);
    }
    sql_of_part(cutover, part)
}

/// Logs the caveats, which keeps them off stdout: the SQL may be piped straight into psql.
fn warn_of_caveats(analysis: &Analysis, old_relay: &OldRelay, forward_at: ForwardAt, cutover: &Cutover) {
    let mut caveats = report::caveats(analysis, old_relay, forward_at);
    caveats.extend(cutover.rollback_problem.clone());

    for caveat in caveats {
        tracing::warn!(target: "outbox_relay::cli::adopt", "{}", one_line(&caveat));
    }
}

fn sql_of_part(cutover: Cutover, part: Part) -> Result<String, CommandError> {
    match part {
        Part::All => Ok(cutover.document()),
        Part::Cutover => Ok(cutover.script),
        Part::Drain => Ok(cutover.drain),
        // Only an old relay that marks its rows, as `--published` says, can leave some unmarked.
        Part::Requeue => cutover.requeue.ok_or_else(|| {
            CommandError::Usage("--sql=requeue: this kind of cut-over has no requeue step; see --published".to_owned())
        }),
        Part::Rollback => Ok(cutover.rollback),
        Part::Cleanup => Ok(cutover.cleanup),
    }
}

/// Returns how the old relay finds its rows, according to the flags or else to the table.
fn identify_old_relay(args: &AdoptArgs, table: &SourceTable, analysis: &Analysis) -> Result<OldRelay, CommandError> {
    if let Some(slot) = &args.old_slot {
        return Ok(OldRelay::Slot(slot.clone()));
    }
    if args.delete_rows {
        return Ok(OldRelay::Deletes);
    }
    if !args.published.is_empty() {
        return Ok(OldRelay::Marks { published: args.published.clone(), pending: pending_values(args, table)? });
    }

    let inferred = table.old_relay();
    inferred.ok_or_else(|| unknown_old_relay(analysis))
}

/// Returns the column values of a row that the old relay has yet to send.
fn pending_values(args: &AdoptArgs, table: &SourceTable) -> Result<Vec<(String, Option<String>)>, CommandError> {
    let published_columns: Vec<&String> = args.published.iter().map(|(column, _)| column).collect();
    let mut pending = args.pending.clone();

    // Unless `--pending` names one of the `--published` columns, each of those defaults to its initial value.
    let names_published_column = pending.iter().any(|(column, _)| published_columns.contains(&column));
    if !names_published_column {
        for column in published_columns {
            pending.push((column.clone(), table.initial_value(column).map_err(failure)?));
        }
    }
    Ok(pending)
}

fn unknown_old_relay(analysis: &Analysis) -> CommandError {
    let mut text = NEEDS_OLD_RELAY.to_owned();
    // Each entry is the command-line option for one way in which the old relay may work.
    for option in &analysis.old_relays {
        text += &format!("; possible: {option}");
    }
    CommandError::Usage(one_line(&text))
}

fn failure(error: AdoptError) -> CommandError {
    match error {
        AdoptError::Invalid(problem) => CommandError::Usage(one_line(&problem)),
        other => CommandError::Failed(one_line(&with_causes(&other))),
    }
}

fn parse_published(text: &str) -> Result<(String, String), &'static str> {
    let (column, value) = text.split_once('=').ok_or("write COLUMN=VALUE, such as status=sent or processed_at=now")?;
    Ok((column.to_owned(), value.to_owned()))
}

/// Parses `COLUMN=VALUE`, or `COLUMN` alone, which stands for NULL.
fn parse_pending(text: &str) -> Result<(String, Option<String>), Infallible> {
    match text.split_once('=') {
        Some((column, value)) => Ok((column.to_owned(), Some(value.to_owned()))),
        None => Ok((text.to_owned(), None)),
    }
}
