//! Applies and reverts the outbox schema migrations.
//!
//! A new schema is created in one transaction. An upgrade commits each migration separately, because busy producers let
//! a transaction lock only one of their tables. Concurrent runs are serialized by a lock, also behind a pooler.
//!
//! Versions are recorded in the outbox schema's `_sqlx_migrations` table, in the sqlx format.
//!
//! The schema's name is configurable, and several processes may migrate at once through a pooler. The sqlx runner
//! relies on the session's `search_path` and a session lock, whereas this one limits both to a transaction. Migrations
//! cannot use `CREATE INDEX CONCURRENTLY`.
//!
//! # Failures
//!
//! Each change runs in a transaction of its own, which holds the migration lock. If the change fails, its transaction
//! is dropped, and the driver then only queues the `ROLLBACK`. Each result therefore passes through
//! `roll_back_if_failed`, which sends that `ROLLBACK` and so releases the lock.
//!
//! # Citus
//!
//! Citus is an extension that distributes tables over several servers. There, a transaction that writes or handles
//! events must use two-phase commit, so [`up`] and [`ensure`] also install a trigger that forces it. On plain
//! PostgreSQL, they do not.

pub(crate) mod block;
mod error;
mod history_key;
mod order;
mod records;
mod restore;
pub(crate) mod roles;
mod run;
mod script;
mod steps;
mod transaction;

use sqlx::{AssertSqlSafe, Connection as _, PgConnection};

pub use self::error::MigrateError;
pub(crate) use self::records::Presence;
use self::records::{Records, is_foreign_version};
pub use self::script::{sql, sql_from, sql_from_no_transaction, sql_no_transaction};
use self::steps::STEPS;
use self::transaction::{begin, roll_back_if_failed};
use crate::db::error::QueryError;
use crate::db::{session, statement};
use crate::doorbell::TriggerStatus;
use crate::{SchemaName, layout};

const TWO_PHASE_COMMIT: &str = include_str!("sql/two_phase_commit.sql");
const DOORBELL_STATUS: &str = include_str!("../doorbell/sql/doorbell_ready.sql");
const DOORBELL_ON: &str = include_str!("sql/doorbell_on.sql");
const DOORBELL_OFF: &str = include_str!("sql/doorbell_off.sql");

/// Runs [`up`] unless the schema has every migration of this release. Returns the versions that it applied.
///
/// Call this when a program starts. It accepts a schema that a newer release has migrated, so the program also starts
/// during a rolling upgrade and after a rollback. If nothing is pending, it verifies no checksums, and changes nothing
/// except to repair order at commit and set up a [Citus](self#citus) cluster as [`up`] does.
///
/// # Errors
/// As [`up`], but never [`MigrateError::Unknown`]. If nothing is pending, a failed repair is just logged.
///
/// # Cancel safety
/// See [`up`].
pub async fn ensure(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<i64>, MigrateError> {
    if conn.is_in_transaction() {
        return Err(MigrateError::InTransaction);
    }

    let before = status(conn, schema).await.map_err(QueryError::into_driver_error)?;
    if before.is_current() {
        // A newer release may define the triggers differently, and the program's role may not own the tables.
        if before.unknown.is_empty()
            && let Err(error) = order::repair_if_damaged(conn, schema).await
        {
            tracing::warn!(%schema, error = redacted(error), "cannot repair order at commit; run `outbox-relay migrate up`");
        }
        set_up_citus_if_needed(conn, schema).await?;
        return Ok(Vec::new());
    }

    match up(conn, schema).await {
        // A newer release took the migration lock first, and has applied this release's migrations too.
        Err(MigrateError::Unknown { .. }) => Ok(Vec::new()),
        done => done,
    }
}

/// Applies all pending migrations, creating the schema if it is missing. Returns the versions that it applied.
///
/// Rejects a schema that a newer release has migrated. A program that migrates when it starts should call [`ensure`].
///
/// Idempotent. The connection must not be in a transaction. A migration blocks producers for about two seconds at most.
///
/// # Special cases
///
/// - If the tables exist without their migration records, as after `pg_dump --schema-only` or `TRUNCATE`, this verifies
///   the schema and restores the records.
/// - If the schema is the target of logical replication, this creates the missing objects but writes no records,
///   because those are replicated from the source database.
/// - If the table `history`, which keeps published events, is large and from release 0.2.0 or earlier, it is indexed
///   first. That can take minutes, but blocks nothing.
/// - If a trigger for order at commit is missing, disabled or cannot work, this installs it again.
/// - On [Citus](self#citus), this then sets up two-phase commit. If the cluster refuses that, it logs a warning and
///   succeeds, and [`check`](crate::check) reports the problem.
///
/// # Errors
/// Returns [`MigrateError`]. The failed migration changes nothing, and an upgrade keeps the ones before it.
///
/// # Cancel safety
/// If the future is dropped, the running migration is undone unless its commit was sent. Close the connection afterwards.
pub async fn up(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<i64>, MigrateError> {
    // The history's indexes are built concurrently, which cannot be done in the migrations' transaction.
    history_key::build_indexes(conn, schema).await?;

    let result = run::apply(conn, schema).await;
    let applied = roll_back_if_failed(conn, schema, result).await?;

    order::repair_if_damaged(conn, schema).await?;
    set_up_citus_if_needed(conn, schema).await?;
    Ok(applied)
}

/// On a Citus cluster, installs the trigger that makes event transactions use two-phase commit, if it is missing.
///
/// This is not a migration, because Citus can be added at any time. A failure to install it is only logged, so that a
/// service whose role lacks the privilege still starts.
pub(crate) async fn set_up_citus_if_needed(conn: &mut PgConnection, schema: &SchemaName) -> Result<(), sqlx::Error> {
    let layout = layout::read(conn, schema).await?;
    if !layout.needs_trigger() {
        return Ok(());
    }

    let result = install_two_phase_trigger(conn, schema).await;
    match roll_back_if_failed(conn, schema, result).await {
        Ok(()) => tracing::info!(%schema, "set up two-phase commit for Citus"),
        Err(error) => {
            tracing::warn!(
                %schema,
                error = redacted(error),
                "cannot set up two-phase commit, so a Citus coordinator crash can lose events"
            );
        }
    }
    Ok(())
}

/// Describes an error for the log, without the values that PostgreSQL may quote.
fn redacted(error: MigrateError) -> String {
    match error {
        MigrateError::Database(cause) => QueryError(cause).to_string(),
        other => other.to_string(),
    }
}

async fn install_two_phase_trigger(conn: &mut PgConnection, schema: &SchemaName) -> Result<(), MigrateError> {
    let mut tx = begin(conn, schema).await?;
    sqlx::raw_sql(TWO_PHASE_COMMIT).execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(())
}

/// Reverts all migrations above `target` (0 for all), newest first, and returns their versions.
///
/// **Undelivered events are deleted with their tables.** The schema itself is not dropped.
///
/// # Errors
/// Returns [`MigrateError`] and leaves the schema unchanged.
///
/// # Cancel safety
/// See [`up`].
pub async fn down(conn: &mut PgConnection, schema: &SchemaName, target: i64) -> Result<Vec<i64>, MigrateError> {
    let result = run::revert(conn, schema, target).await;
    roll_back_if_failed(conn, schema, result).await
}

/// Restores the doorbell (commit notification) trigger and returns whether it was missing. [`up`] does not restore it.
///
/// # Errors
/// Returns [`MigrateError`] and leaves the schema unchanged.
///
/// # Cancel safety
/// See [`up`].
pub async fn add_doorbell(conn: &mut PgConnection, schema: &SchemaName) -> Result<bool, MigrateError> {
    let result = set_doorbell(conn, schema, DoorbellState::On).await;
    let was_missing = roll_back_if_failed(conn, schema, result).await?;
    Ok(was_missing)
}

/// Drops the doorbell trigger and returns whether it existed.
///
/// Relays then poll. Use this with `PREPARE TRANSACTION`, which rejects transactions that notify.
///
/// # Errors
/// Returns [`MigrateError`] and leaves the schema unchanged.
///
/// # Cancel safety
/// See [`up`].
pub async fn remove_doorbell(conn: &mut PgConnection, schema: &SchemaName) -> Result<bool, MigrateError> {
    let result = set_doorbell(conn, schema, DoorbellState::Off).await;
    let existed = roll_back_if_failed(conn, schema, result).await?;
    Ok(existed)
}

/// The state of the doorbell trigger.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DoorbellState {
    On,
    /// It is missing or disabled.
    Off,
}

/// Creates or drops the doorbell trigger, unless it already is as `wanted`. Returns whether it has changed anything.
async fn set_doorbell(
    conn: &mut PgConnection,
    schema: &SchemaName,
    wanted: DoorbellState,
) -> Result<bool, MigrateError> {
    let mut tx = begin(conn, schema).await?;

    let is_change = match read_doorbell(&mut tx, schema).await? {
        Some(current) => current != wanted,
        // Without its table, there is no trigger to create or drop.
        None => false,
    };
    if is_change {
        let template = match wanted {
            DoorbellState::On => DOORBELL_ON,
            DoorbellState::Off => DOORBELL_OFF,
        };
        sqlx::raw_sql(AssertSqlSafe(schema.sql(template))).execute(&mut *tx).await?;
    }

    tx.commit().await?;
    Ok(is_change)
}

/// Returns the state of the doorbell trigger, or `None` if its table `events` does not exist.
async fn read_doorbell(tx: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Option<DoorbellState>> {
    let status: Option<TriggerStatus> =
        statement::query_as(DOORBELL_STATUS).bind(schema.as_str()).fetch_optional(tx).await?;
    Ok(status.map(|status| if status.is_enabled { DoorbellState::On } else { DoorbellState::Off }))
}

/// Returns the statement that drops the doorbell trigger, for use with [`sql`].
#[must_use]
pub fn no_doorbell_sql(schema: &SchemaName) -> String {
    block::with_lock_timeout(&schema.sql(DOORBELL_OFF))
}

/// Returns the migration status. Changes nothing and takes no lock.
///
/// # Errors
/// Returns the database error, for example if the role cannot read `_sqlx_migrations`.
pub async fn status(conn: &mut PgConnection, schema: &SchemaName) -> Result<MigrationStatus, QueryError> {
    let mut tx = session::begin_query(conn).await?;
    let recorded = Records::read_if_present(&mut tx, schema).await?;
    tx.commit().await?;

    let applied = recorded.finished();
    let known: Vec<i64> = STEPS.iter().map(|step| step.version).collect();
    let pending = known.iter().copied().filter(|version| !applied.contains(version)).collect();
    let unknown = applied.iter().copied().filter(|version| !known.contains(version)).collect();
    Ok(MigrationStatus { applied, pending, unknown })
}

/// The applied and pending migrations of a schema.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationStatus {
    /// Versions that are applied, oldest first.
    pub applied: Vec<i64>,
    /// Versions that are not yet applied, oldest first.
    pub pending: Vec<i64>,
    /// Applied versions that are unknown to this release, because the schema is newer.
    pub unknown: Vec<i64>,
}

impl MigrationStatus {
    /// Whether every migration known to this release is applied.
    #[must_use]
    pub const fn is_current(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether `_sqlx_migrations` belongs to another application. The outbox then needs a separate schema.
    #[must_use]
    pub fn is_foreign(&self) -> bool {
        self.unknown.iter().any(|&version| is_foreign_version(version, &self.applied))
    }
}

/// Returns a script that creates each [`Role`](crate::Role) with minimal privileges. Run it as an administrator, after
/// the migrations.
///
/// The script fails if another database uses the same roles. Give them a [prefix](crate::RoleNames::with_prefix), or
/// run `SET outbox.share_roles TO on` first to share them.
///
/// Once the database's outboxes have a prefix, the script also fails without it. To change or remove the prefix, run
/// `SET outbox.change_prefix TO on` first.
#[must_use]
pub fn roles_sql(schema: &SchemaName) -> String {
    roles::RoleNames::default().sql(schema)
}
