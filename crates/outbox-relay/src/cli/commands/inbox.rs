//! `inbox verify|sql|purge`.

use std::time::Duration;

use clap::Subcommand;
use outbox_core::units::parse_duration;
use outbox_pg::SchemaName;
use outbox_pg::inbox::{Inbox, InboxError};
use serde_json::json;

use super::verify::{self, VerifyArgs};
use crate::admin::failure::{CommandError, with_causes};
use crate::cli::print::output::{Output, print};
use crate::cli::selection::Selection;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay inbox verify --outbox billing --since 2h
  outbox-relay inbox sql | psql -v ON_ERROR_STOP=1 consumer_database
  outbox-relay inbox purge --keep 30d";

#[derive(Debug, Subcommand)]
pub(crate) enum InboxCommand {
    /// List the published events that a consumer has never received
    ///
    /// Compares the producer's history (history.keep) with the consumer's inbox, and changes nothing. --since and
    /// --before select by the time of publication. Exits 1 if an event is missing or the comparison is incomplete.
    Verify(Box<VerifyArgs>),
    /// Print the SQL that creates or upgrades the inbox table, without connecting
    Sql {
        /// Schema of the inbox
        #[arg(long, default_value = "inbox")]
        schema: SchemaName,
    },
    /// Delete old event IDs from the inbox in database.url, in batches
    ///
    /// Leaves out the IDs of a `[[consumer]]` or a Rust consumer, which has its own retention.
    Purge {
        /// Schema of the inbox
        #[arg(long, default_value = "inbox")]
        schema: SchemaName,
        /// Retention, at least 14d; an older duplicate would be processed again
        #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = parse_duration)]
        keep: Duration,
    },
}

pub(crate) async fn run(selection: &Selection<'_>, command: InboxCommand, output: Output) -> Result<(), CommandError> {
    match command {
        InboxCommand::Verify(args) => Box::pin(verify::run(selection, *args, output)).await,
        InboxCommand::Sql { schema } => print_sql(&schema, output),
        InboxCommand::Purge { schema, keep } => purge(selection, schema, keep, output).await,
    }
}

fn print_sql(schema: &SchemaName, output: Output) -> Result<(), CommandError> {
    // tidy: this text is printed, not executed
    let sql = format!("CREATE SCHEMA IF NOT EXISTS {};\n{}", schema.quoted(), Inbox::new(schema.clone()).sql());
    print(output, &sql, &json!({ "sql": sql }))
}

async fn purge(
    selection: &Selection<'_>,
    schema: SchemaName,
    keep: Duration,
    output: Output,
) -> Result<(), CommandError> {
    let database = selection.default_outbox().pg()?;
    let mut connection = database.connect().await.map_err(|error| CommandError::failed(&error))?;

    let purged = Inbox::new(schema).purge(&mut connection, keep).await.map_err(purge_failure)?;
    print(output, &format!("event IDs deleted: {purged}"), &json!({ "affected": purged }))
}

fn purge_failure(error: InboxError) -> CommandError {
    match error {
        InboxError::ShortRetention { .. } => CommandError::Usage(format!("--keep: {error}")),
        InboxError::Missing { schema, .. } => {
            CommandError::Failed(format!("schema {schema:?} has no inbox table; `outbox-relay inbox sql` prints it"))
        }
        other => CommandError::Failed(with_causes(&other)),
    }
}
