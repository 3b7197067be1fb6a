//! `migrate up`, `migrate status`, `migrate sql` and `migrate roles`.

use clap::Args;
use outbox_pg::migrate::{self, MigrateError, MigrationStatus};
use serde::Serialize;
use serde_json::json;

use super::output::{Output, print};
use super::source;
use crate::admin::AdminService;
use crate::admin::failure::CommandError;
use crate::admin::response::Items;
use crate::cli::settings::Settings;

#[derive(Debug, Args)]
pub(crate) struct SqlArgs {
    /// Print only the upgrade from VERSION, the latest applied migration in `migrate status`
    #[arg(long, value_name = "VERSION")]
    from: Option<i64>,
    /// Omit the doorbell, the trigger that notifies idle relays
    #[arg(long)]
    no_doorbell: bool,
    /// Omit BEGIN and COMMIT, for a tool that manages the transaction, such as Alembic or Liquibase
    #[arg(long)]
    no_transaction: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Migration {
    version: i64,
    state: &'static str,
}

/// Applies pending migrations. If `doorbell` is `None`, the doorbell trigger is left as it is, so running this at every
/// start keeps an earlier choice.
pub(crate) async fn up(
    mut admin: AdminService,
    settings: &Settings,
    doorbell: Option<bool>,
    output: Output,
) -> Result<(), CommandError> {
    let schema = &settings.database.schema;
    let applied = admin.migrate().await?;
    let mut text = match applied.len() {
        0 => format!("schema {schema} is up to date"),
        1 => format!("schema {schema}: 1 migration applied"),
        count => format!("schema {schema}: {count} migrations applied"),
    };
    if let Some(enabled) = doorbell
        && admin.set_doorbell(enabled).await?
    {
        text.push_str(if enabled { "; doorbell trigger restored" } else { "; doorbell trigger removed" });
    }
    if let (Some(_), Some(database)) = (&settings.source, &settings.database.pg) {
        source::migrate(database).await.map_err(|error| error.context(&text))?;
        text.push_str("; the inbox is up to date");
    }
    let items = applied.into_iter().map(|version| Migration { version, state: "applied" }).collect();
    print(output, &text, &Items { items })
}

pub(crate) async fn status(mut admin: AdminService, settings: &Settings, output: Output) -> Result<(), CommandError> {
    let schema = &settings.database.schema;
    let status = admin.migrations().await?;
    let items = list(&status);
    let text: String = items.iter().map(|item| format!("{} {}\n", item.version, item.state)).collect();
    print(output, &text, &Items { items })?;
    if status.is_foreign() {
        return Err(CommandError::failed(&MigrateError::Foreign { schema: schema.quoted().to_owned() }));
    }
    if status.is_current() {
        return Ok(());
    }
    Err(CommandError::Failed(format!("schema {schema} lacks {} migrations: run `migrate up`", status.pending.len())))
}

pub(crate) fn roles(settings: &Settings, output: Output) -> Result<(), CommandError> {
    let mut sql = migrate::roles_sql(&settings.database.schema);
    if settings.source.is_some() {
        sql = format!("{sql}\n{}", source::roles_sql(&settings.database.schema));
    }
    print(output, &sql, &json!({ "sql": sql }))
}

pub(crate) fn sql(settings: &Settings, args: &SqlArgs, output: Output) -> Result<(), CommandError> {
    let schema = &settings.database.schema;
    let unknown =
        |version: i64| CommandError::Usage(format!("--from: unknown migration {version}; see `migrate status`"));
    let mut sql = match (args.from, args.no_transaction) {
        (None, false) => migrate::sql(schema),
        (None, true) => migrate::sql_no_transaction(schema),
        (Some(version), false) => migrate::sql_from(schema, version).ok_or_else(|| unknown(version))?,
        (Some(version), true) => migrate::sql_from_no_transaction(schema, version).ok_or_else(|| unknown(version))?,
    };
    if args.no_doorbell {
        sql.push('\n');
        sql.push_str(&migrate::no_doorbell_sql(schema));
    }
    if settings.source.is_some() {
        sql = format!("{sql}\n{}", source::tables_sql());
    }
    print(output, &sql, &json!({ "sql": sql }))
}

/// Every migration known to the binary or the database, oldest first.
fn list(status: &MigrationStatus) -> Vec<Migration> {
    let state = |version: i64| if status.unknown.contains(&version) { "unknown" } else { "applied" };
    let applied = status.applied.iter().map(|&version| Migration { version, state: state(version) });
    let pending = status.pending.iter().map(|&version| Migration { version, state: "pending" });
    let mut all: Vec<Migration> = applied.chain(pending).collect();
    all.sort_by_key(|migration| migration.version);
    all
}
