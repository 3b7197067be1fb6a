//! Runs the migrations of a schema, forwards or backwards.
//!
//! Each step is one migration. It creates objects, such as tables, indexes and functions, and a record in
//! `_sqlx_migrations` that says that it has been applied.

use std::time::Instant;

use sqlx::{AssertSqlSafe, PgConnection, PgTransaction};

use super::error::MigrateError;
use super::records::{self, Records};
use super::restore;
use super::steps::{STEPS, Step};
use super::transaction::{apply_settings, begin, remaining_wait};
use crate::SchemaName;

/// Applies the pending migrations, and returns their versions.
pub(super) async fn apply(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<i64>, MigrateError> {
    let newest = STEPS.last().map(|step| &step.version);

    let mut done = Vec::new();
    loop {
        let applied = apply_next(conn, schema).await?;
        done.extend(&applied);
        if applied.is_empty() || applied.last() == newest {
            return Ok(done);
        }
    }
}

/// Runs one transaction, which applies all migrations to a new schema, or the next one to an existing schema.
async fn apply_next(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<i64>, MigrateError> {
    let mut tx = begin(conn, schema).await?;
    let existed = records::create_table(&mut tx, schema).await?;

    let recorded = Records::read(&mut tx, schema).await?;
    recorded.verify(schema)?;

    if records::are_replicated(&mut tx, schema).await? {
        return apply_on_subscriber(tx, schema).await;
    }

    // After a schema-only dump or a `TRUNCATE`, a schema has its objects but no records. The steps whose objects exist
    // are then only recorded again, and not run.
    let may_have_lost_records = existed.has_schema && recorded.is_empty();
    let existing = if may_have_lost_records { restore::existing_steps(&mut tx, schema).await? } else { &[] };

    let started = Instant::now();
    let mut done = Vec::new();
    for step in STEPS {
        if recorded.contains(step.version) {
            continue;
        }

        // All steps share one limit on waiting for table locks, because producers queue behind them.
        apply_settings(&mut tx, schema, remaining_wait(started)).await?;
        let has_objects = existing.iter().any(|existing| existing.version == step.version);
        if !has_objects {
            apply_step(&mut tx, step).await?;
        }

        records::insert(&mut tx, schema, step).await?;
        done.push(step.version);

        // Producers write `events` and `scheduled` in either order. While they are busy, a transaction that holds the
        // lock of one table cannot get that of the other.
        if !recorded.is_empty() {
            break;
        }
    }

    restore::config_row(&mut tx, schema).await?;
    tx.commit().await?;
    Ok(done)
}

/// Migrates a schema whose records arrive by logical replication from another database, the publisher.
///
/// Those records describe the publisher, so the objects must show which steps are missing here. No record is written,
/// because it would conflict with the publisher's own and stop the subscription.
async fn apply_on_subscriber(mut tx: PgTransaction<'_>, schema: &SchemaName) -> Result<Vec<i64>, MigrateError> {
    let existing = restore::existing_steps(&mut tx, schema).await?;

    // The existing steps are always the first ones.
    let missing = &STEPS[existing.len()..];

    let started = Instant::now();
    let mut done = Vec::new();
    for step in missing {
        apply_settings(&mut tx, schema, remaining_wait(started)).await?;
        apply_step(&mut tx, step).await?;
        done.push(step.version);
    }

    tx.commit().await?;
    Ok(done)
}

pub(super) async fn apply_step(tx: &mut PgConnection, step: &Step) -> Result<(), MigrateError> {
    sqlx::raw_sql(step.up).execute(tx).await.map_err(|source| MigrateError::Step { version: step.version, source })?;
    Ok(())
}

/// Reverts the migrations above `target`, newest first, and returns their versions.
pub(super) async fn revert(
    conn: &mut PgConnection,
    schema: &SchemaName,
    target: i64,
) -> Result<Vec<i64>, MigrateError> {
    let mut tx = begin(conn, schema).await?;
    let started = Instant::now();

    let recorded = Records::read_if_present(&mut tx, schema).await?;
    recorded.verify(schema)?;

    let mut done = Vec::new();
    for step in STEPS.iter().rev() {
        let version = step.version;
        if version <= target || !recorded.contains(version) {
            continue;
        }

        apply_settings(&mut tx, schema, remaining_wait(started)).await?;
        revert_step(&mut tx, schema, step).await.map_err(|source| MigrateError::Step { version, source })?;

        records::delete(&mut tx, schema, step).await?;
        done.push(version);
    }

    tx.commit().await?;
    Ok(done)
}

/// Runs a migration's `down` script, and drops the related objects that no migration has created.
async fn revert_step(tx: &mut PgConnection, schema: &SchemaName, step: &Step) -> sqlx::Result<()> {
    sqlx::raw_sql(step.down).execute(&mut *tx).await?;

    // The table in which capture notes the source rows that it has copied. If it outlived the outbox, a later capture
    // would delete source rows whose events have been dropped.
    if step.name == "capture" {
        let drop_copied = schema.sql(include_str!("sql/migrate_drop_copied.sql"));
        sqlx::raw_sql(AssertSqlSafe(drop_copied)).execute(&mut *tx).await?;
    }
    Ok(())
}
