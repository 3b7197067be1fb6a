//! Restores the migration records and the `config_in_force` row, which are missing after a schema-only dump or after a
//! test cleanup tool has truncated all tables.

use std::collections::BTreeSet;

use sqlx::{AssertSqlSafe, Connection as _, PgConnection};

use super::error::MigrateError;
use super::records::CREATE_SCHEMA;
use super::steps::{STEPS, Step};
use super::transaction::{TABLE_LOCK_TIMEOUT, apply_settings};
use crate::SchemaName;
use crate::db::{sqlstate, statement};

/// One description for each column, index, constraint and function of a schema.
type Objects = BTreeSet<String>;

/// Returns the migrations whose objects the schema already has.
///
/// The schema is compared with a scratch schema, which is built by running the migrations and then rolled back. The
/// expected objects therefore cannot go out of date. Additional objects in the schema are allowed.
pub(super) async fn existing_steps(
    conn: &mut PgConnection,
    schema: &SchemaName,
) -> Result<&'static [Step], MigrateError> {
    let actual = objects(conn, schema).await?;
    let has_outbox = actual.iter().any(|object| object.starts_with("column config_in_force."));
    if !has_outbox {
        return Ok(&[]);
    }

    // The schema is taken to be at the version from which it differs least.
    let versions = objects_after_each_step(conn, schema).await?;
    let closest =
        versions.iter().enumerate().min_by_key(|(_, expected)| expected.symmetric_difference(&actual).count());
    let Some((index, expected)) = closest else { return Ok(&[]) };

    if let Some(object) = expected.difference(&actual).next() {
        let reason = format!("{object} is missing or altered; restore it from `outbox-relay migrate sql`");
        return Err(unverified(schema, reason));
    }
    Ok(&STEPS[..=index])
}

/// Runs the migrations in a scratch schema, and returns its objects after each of them. Errors name `schema`.
async fn objects_after_each_step(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<Objects>, MigrateError> {
    let scratch = SchemaName::new(format!("outbox_verify_{:x}", fastrand::u64(..)))
        .map_err(|error| unverified(schema, error.to_string()))?;

    let mut savepoint = conn.begin().await?;
    if let Err(error) = sqlx::raw_sql(AssertSqlSafe(scratch.sql(CREATE_SCHEMA))).execute(&mut *savepoint).await {
        return Err(unverified(schema, format!("verification needs the CREATE privilege on the database ({error})")));
    }
    apply_settings(&mut savepoint, &scratch, TABLE_LOCK_TIMEOUT).await?;

    let mut versions = Vec::new();
    for step in STEPS {
        sqlx::raw_sql(step.up).execute(&mut *savepoint).await?;
        versions.push(objects(&mut savepoint, &scratch).await?);
    }

    savepoint.rollback().await?;
    Ok(versions)
}

async fn objects(conn: &mut PgConnection, schema: &SchemaName) -> Result<Objects, sqlx::Error> {
    let query = statement::query_scalar(include_str!("sql/migrate_objects.sql")).bind(schema.as_str());
    Ok(query.fetch_all(conn).await?.into_iter().collect())
}

fn unverified(schema: &SchemaName, reason: String) -> MigrateError {
    MigrateError::Unverified { schema: schema.quoted().to_owned(), reason }
}

/// Inserts the row of `config_in_force` if it is missing.
pub(super) async fn config_row(conn: &mut PgConnection, schema: &SchemaName) -> Result<(), sqlx::Error> {
    let mut savepoint = conn.begin().await?;
    let insert = sqlx::raw_sql(AssertSqlSafe(schema.sql(include_str!("sql/migrate_config_row.sql"))));

    match insert.execute(&mut *savepoint).await {
        Ok(_) => savepoint.commit().await,
        // Ignore a missing privilege: services may call `up` on an up-to-date schema without access to this table.
        Err(error) if sqlstate::INSUFFICIENT_PRIVILEGE.matches(&error) => savepoint.rollback().await,
        Err(error) => Err(error),
    }
}
