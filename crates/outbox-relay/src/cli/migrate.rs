//! `migrate up`, `migrate status`, `migrate sql` and `migrate roles`.

use clap::Args;
use outbox_pg::SchemaName;
use outbox_pg::migrate::{self, MigrateError, MigrationStatus};
use outbox_pg::queues::Queue;
use serde::Serialize;
use serde_json::json;

use super::output::{Output, print};
use super::source;
use crate::admin::AdminService;
use crate::admin::failure::CommandError;
use crate::admin::response::Items;
use crate::cli::settings::{Settings, for_admin};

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
    let (mut text, applied) = apply(&mut admin, &settings.database.schema, doorbell).await?;
    if let (Some(_), Some(database)) = (&settings.source, &settings.database.pg) {
        source::migrate(database).await.map_err(|error| error.context(&text))?;
        text.push_str("; the inbox is up to date");
    }
    for queue in &settings.queues {
        let mut admin = for_admin::queue_service(settings, queue);
        let done = async {
            let line =
                if settings.is_narrowed { None } else { Some(apply(&mut admin, queue.schema(), doorbell).await?.0) };
            admin.set_up_queue(queue).await?;
            Ok::<_, CommandError>(line)
        };
        if let Some(line) = Box::pin(done).await.map_err(|error| error.context(&text))? {
            text = format!("{text}\n{line}");
        }
    }
    let items = applied.into_iter().map(|version| Migration { version, state: "applied" }).collect();
    print(output, &text, &Items { items })
}

/// Migrates one schema, and returns a summary and the versions that it applied.
async fn apply(
    admin: &mut AdminService,
    schema: &SchemaName,
    doorbell: Option<bool>,
) -> Result<(String, Vec<i64>), CommandError> {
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
    Ok((text, applied))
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
    if !status.is_current() {
        let pending = status.pending.len();
        return Err(CommandError::Failed(format!("schema {schema} lacks {pending} migrations: run `migrate up`")));
    }
    for queue in &settings.queues {
        let mut admin = for_admin::queue_service(settings, queue);
        if !admin.migrations().await?.is_current() || !admin.is_queue_set_up(queue).await? {
            let schema = queue.schema();
            return Err(CommandError::Failed(format!("schema {schema} is missing or out of date: run `migrate up`")));
        }
    }
    Ok(())
}

pub(crate) fn roles(settings: &Settings, output: Output) -> Result<(), CommandError> {
    let is_queue = settings.is_narrowed && !settings.queues.is_empty();
    let own = (!is_queue).then(|| migrate::roles_sql(&settings.database.schema));
    let mut sql = own.into_iter().chain(settings.queues.iter().map(Queue::roles_sql)).collect::<Vec<_>>().join("\n");
    if settings.source.is_some() {
        sql = format!("{sql}\n{}", source::roles_sql(&settings.database.schema));
    }
    print(output, &sql, &json!({ "sql": sql }))
}

pub(crate) fn sql(settings: &Settings, args: &SqlArgs, output: Output) -> Result<(), CommandError> {
    let mut sql = script(&settings.database.schema, args)?;
    for queue in &settings.queues {
        if !settings.is_narrowed {
            sql = format!("{sql}\n{}", script(queue.schema(), args)?);
        }
        sql = format!("{sql}\n{}", queue.setup_sql());
    }
    if settings.source.is_some() {
        sql = format!("{sql}\n{}", source::tables_sql());
    }
    print(output, &sql, &json!({ "sql": sql }))
}

fn script(schema: &SchemaName, args: &SqlArgs) -> Result<String, CommandError> {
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
    Ok(sql)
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
