//! The table `_sqlx_migrations`, which records the migrations that a schema has.

use std::collections::BTreeMap;

use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use super::error::MigrateError;
use super::steps::{STEPS, Step};
use crate::SchemaName;
use crate::db::statement;

pub(super) const CREATE_SCHEMA: &str = include_str!("sql/migrate_schema.sql");
pub(super) const CREATE_TABLE: &str = include_str!("sql/migrate_table.sql");

/// The rows of the table, by version.
#[derive(Default)]
pub(super) struct Records(BTreeMap<i64, Record>);

impl Records {
    /// Reads the table, which must exist.
    pub(super) async fn read(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Self> {
        let sql = schema.sql(include_str!("sql/migrate_applied.sql"));
        let rows: Vec<Record> = statement::query_as(AssertSqlSafe(sql)).fetch_all(conn).await?;
        Ok(Self(rows.into_iter().map(|record| (record.version, record)).collect()))
    }

    /// Like [`read`](Self::read), but a missing table counts as empty.
    pub(super) async fn read_if_present(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Self> {
        if find_table(conn, schema).await?.has_table { Self::read(conn, schema).await } else { Ok(Self::default()) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, version: i64) -> bool {
        self.0.contains_key(&version)
    }

    /// Returns the versions that were applied successfully, oldest first.
    pub(super) fn finished(&self) -> Vec<i64> {
        self.0.values().filter(|record| record.success).map(|record| record.version).collect()
    }

    /// Checks that each record belongs to an unchanged migration of this release, and that the migration has finished.
    pub(super) fn verify(&self, schema: &SchemaName) -> Result<(), MigrateError> {
        for (&version, record) in &self.0 {
            let Some(step) = STEPS.iter().find(|step| step.version == version) else {
                return Err(self.unknown_version_error(version, schema));
            };

            if !record.success {
                return Err(MigrateError::Unfinished { version });
            }
            if record.checksum != step.checksum() {
                return Err(MigrateError::Changed { version });
            }
        }
        Ok(())
    }

    fn unknown_version_error(&self, version: i64, schema: &SchemaName) -> MigrateError {
        let recorded: Vec<i64> = self.0.keys().copied().collect();
        if is_foreign_version(version, &recorded) {
            MigrateError::Foreign { schema: schema.quoted().to_owned() }
        } else {
            MigrateError::Unknown { version }
        }
    }
}

#[derive(FromRow)]
struct Record {
    version: i64,
    checksum: Vec<u8>,
    success: bool,
}

/// Whether a table and its schema exist.
#[derive(FromRow)]
pub(crate) struct Presence {
    pub(crate) has_schema: bool,
    pub(crate) has_table: bool,
}

/// Creates the schema and the table if they are missing. Returns which of them existed before.
pub(super) async fn create_table(conn: &mut PgConnection, schema: &SchemaName) -> Result<Presence, MigrateError> {
    let found = find_table(conn, schema).await?;

    if !found.has_schema {
        sqlx::raw_sql(AssertSqlSafe(schema.sql(CREATE_SCHEMA)))
            .execute(&mut *conn)
            .await
            .map_err(|source| MigrateError::CreateSchema { schema: schema.to_string(), source })?;
    }
    if !found.has_table {
        sqlx::raw_sql(AssertSqlSafe(schema.sql(CREATE_TABLE))).execute(&mut *conn).await?;
    }
    Ok(found)
}

async fn find_table(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Presence> {
    statement::query_as(include_str!("sql/migrate_found.sql")).bind(schema.as_str()).fetch_one(conn).await
}

/// Records a migration as applied.
pub(super) async fn insert(conn: &mut PgConnection, schema: &SchemaName, step: &Step) -> sqlx::Result<()> {
    statement::query(AssertSqlSafe(schema.sql(include_str!("sql/migrate_record.sql"))))
        .bind(step.version)
        .bind(step.name)
        .bind(step.checksum())
        .execute(conn)
        .await?;
    Ok(())
}

/// Deletes the record of a migration.
pub(super) async fn delete(conn: &mut PgConnection, schema: &SchemaName, step: &Step) -> sqlx::Result<()> {
    statement::query(AssertSqlSafe(schema.sql(include_str!("sql/migrate_delete_record.sql"))))
        .bind(step.version)
        .execute(conn)
        .await?;
    Ok(())
}

/// Whether the table's rows arrive from another database, through logical replication.
pub(super) async fn are_replicated(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<bool> {
    statement::query_scalar(include_str!("sql/migrate_subscribed.sql")).bind(schema.as_str()).fetch_one(conn).await
}

/// Whether an unknown `version` belongs to another application rather than to a newer release.
///
/// A newer release would have applied every known migration, and its own versions would be higher than all of them. The
/// version is foreign if either is not the case.
pub(super) fn is_foreign_version(version: i64, applied: &[i64]) -> bool {
    STEPS.iter().any(|step| step.version > version || !applied.contains(&step.version))
}
