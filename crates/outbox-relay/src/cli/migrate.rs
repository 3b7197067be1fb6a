//! `migrate up`, `migrate status`, `migrate sql` and `migrate roles`.

use outbox_pg::migrate::{self, MigrateError, MigrationStatus};
use outbox_pg::{Role, SchemaName};
use serde::Serialize;

use super::args::Output;
use super::output::{Items, print};
use crate::failure::Failure;
use crate::settings::Settings;

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Migration {
    version: i64,
    state: &'static str,
}

#[derive(Debug, Serialize)]
struct Sql {
    sql: String,
}

/// Without a wish the doorbell stays as it is: who runs this at each start has said once whether there is one.
pub(crate) async fn up(settings: &Settings, doorbell: Option<bool>, output: Output) -> Result<(), Failure> {
    let mut connection = super::database::connect(settings).await?;
    let schema = &settings.database.schema;
    let applied = migrate::up(&mut connection, schema).await.map_err(|error| refused(&error, schema))?;
    let changed = match doorbell {
        Some(true) => migrate::add_doorbell(&mut connection, schema).await,
        Some(false) => migrate::remove_doorbell(&mut connection, schema).await,
        None => Ok(false),
    };
    let changed = changed.map_err(|error| refused(&error, schema))?;
    let mut text = match applied.len() {
        0 => format!("schema {schema} is up to date"),
        1 => format!("schema {schema}: 1 migration applied"),
        count => format!("schema {schema}: {count} migrations applied"),
    };
    if changed {
        text.push_str(if doorbell == Some(true) { "; the doorbell is back" } else { "; the doorbell is taken away" });
    }
    let items = applied.into_iter().map(|version| Migration { version, state: "applied" }).collect();
    print(output, &text, &Items { items })
}

pub(crate) async fn status(settings: &Settings, output: Output) -> Result<(), Failure> {
    let mut connection = super::database::connect(settings).await?;
    let schema = &settings.database.schema;
    let asked = async { migrate::status(&mut connection, schema).await.map_err(|error| Failure::failed(&error)) };
    let status = super::database::answer(asked).await?;
    let items = list(&status);
    let text: String = items.iter().map(|item| format!("{} {}\n", item.version, item.state)).collect();
    print(output, &text, &Items { items })?;
    if status.is_foreign() {
        return Err(refused(&MigrateError::Foreign { schema: schema.quoted().to_owned() }, schema));
    }
    if status.is_current() {
        return Ok(());
    }
    Err(Failure::Failed(format!("schema {schema} lacks {} migrations: run `migrate up`", status.pending.len())))
}

pub(crate) fn roles(settings: &Settings, output: Output) -> Result<(), Failure> {
    let sql = migrate::roles_sql(&settings.database.schema);
    let text = sql.clone();
    print(output, &text, &Sql { sql })
}

pub(crate) fn sql(settings: &Settings, from: Option<i64>, no_doorbell: bool, output: Output) -> Result<(), Failure> {
    let schema = &settings.database.schema;
    let mut sql = match from {
        None => migrate::sql(schema),
        Some(version) => migrate::sql_from(schema, version)
            .ok_or_else(|| Failure::Usage(format!("--from: unknown migration {version}; see `migrate status`")))?,
    };
    if no_doorbell {
        sql.push('\n');
        sql.push_str(&migrate::no_doorbell_sql(schema));
    }
    let text = sql.clone();
    print(output, &text, &Sql { sql })
}

/// What stood in the way, with what helps where a right is missing.
fn refused(error: &MigrateError, schema: &SchemaName) -> Failure {
    let source = match error {
        MigrateError::Step { source, .. } | MigrateError::Database(source) => source.as_database_error(),
        _ => None, // says itself what helps
    };
    match (source.and_then(|refusal| refusal.code()).as_deref(), Failure::failed(error)) {
        (Some("42501"), Failure::Failed(text)) => Failure::Failed(format!(
            "{text}; GRANT {} to this role (`migrate roles` prints it), or let the tables' owner do it",
            Role::Migrator.of(schema)
        )),
        (_, failure) => failure,
    }
}

/// Every migration that either side knows, oldest first.
fn list(status: &MigrationStatus) -> Vec<Migration> {
    let state = |version: i64| if status.unknown.contains(&version) { "unknown" } else { "applied" };
    let applied = status.applied.iter().map(|&version| Migration { version, state: state(version) });
    let pending = status.pending.iter().map(|&version| Migration { version, state: "pending" });
    let mut all: Vec<Migration> = applied.chain(pending).collect();
    all.sort_by_key(|migration| migration.version);
    all
}
