//! Source clean-up: deletes rows from the application's tables some time after capture has copied them. That time is
//! the table's retention.
//!
//! A row must never be deleted before it is copied. Its timestamp or a WAL position cannot prove that, because a row
//! can commit late, or be written while capture has lost its replication slot. So the transaction that copies rows also
//! writes a record of their unique keys to `capture_copied`, and only recorded keys are ever deleted.
//! This assumes that a table never reuses a key.
//!
//! One transaction deletes a record and its rows, so a crash leaves both or neither. The records of a table without a
//! retention are left alone, and apply again if it gets one.
//!
//! The relay that holds the slot runs [`Cleanup`] between batches. Other relays and operator commands call
//! [`find_problems`], which only reports. A failure of clean-up never stops capture.
//!
//! Clean-up deletes nothing during a gap. A missing privilege, row security or a foreign key can make a row
//! undeletable, which holds back that table's clean-up.

mod attempt;
mod recorder;
mod target;

use std::ops::Range;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use sqlx::PgConnection;
use tokio::time::Instant;

use self::attempt::{Attempt, Outcome};
pub(super) use self::recorder::Recorder;
use self::target::{TableName, Target, begin, recover_from_refusal};
use super::batch::Batch;
use super::error::{CALL_TIMEOUT, CaptureError, Result, with_timeout};
use super::health::CaptureHealth;
use super::replication::WalSender;
use super::{CaptureConfig, TableMapping};
use crate::db::schema::{SchemaName, filled};

/// The maximum delay before a failed clean-up is retried.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The clean-up work of the relay that holds the slot.
pub(super) struct Cleanup<'a> {
    schema: &'a SchemaName,
    config: &'a CaptureConfig,
    health: &'a CaptureHealth,
    recorder: Recorder<'a>,
    schedules: Vec<Schedule<'a>>,
}

impl<'a> Cleanup<'a> {
    pub(super) fn new(schema: &'a SchemaName, config: &'a CaptureConfig, health: &'a CaptureHealth) -> Self {
        let schedules = tables_with_retention(config).into_iter().map(Schedule::due_now).collect();
        Self { schema, config, health, recorder: Recorder::new(schema, config), schedules }
    }

    /// Returns when to call [`run`](Self::run), or `None` if no table has a retention.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.schedules.iter().map(|schedule| schedule.due).min()
    }

    /// Records the keys of the rows in `range`, which `transaction` has copied. Does nothing if no table has a
    /// retention.
    pub(super) async fn record_keys(
        &mut self,
        transaction: &mut PgConnection,
        batch: &Batch,
        range: Range<usize>,
    ) -> Result<()> {
        if !self.schedules.is_empty() {
            self.recorder.record(transaction, batch, range).await?;
            self.update_health();
        }
        Ok(())
    }

    /// Runs one clean-up transaction for the table that is due first. If that leaves no rows to delete, the table is
    /// due again after `interval`. It deletes nothing unless `wal_sender`, the server process that streams to this
    /// relay, still holds the slot.
    ///
    /// Fails only if the connection does. After an error or cancellation, drop the connection.
    pub(super) async fn run(
        &mut self,
        conn: &mut PgConnection,
        wal_sender: &WalSender,
        interval: Duration,
    ) -> Result<()> {
        let Some(schedule) = self.schedules.iter_mut().min_by_key(|schedule| schedule.due) else { return Ok(()) };

        let started = Instant::now();
        let attempt = Attempt::new(self.schema, schedule.table, idle_timeout(self.config));
        match with_timeout(CALL_TIMEOUT, attempt.run(conn, wal_sender)).await? {
            Outcome::Deleted(deleted) => {
                self.health.add_deleted_rows(deleted.rows);

                // Once deleting works again, also clear any failure to write records. The cause was probably the same,
                // such as a privilege, and otherwise only the next event would clear it, which may be far off.
                let has_deleting_recovered = schedule.failure.is_some();
                if has_deleting_recovered {
                    self.recorder.forget_failure();
                }

                // If more rows may be due, continue soon. Pausing for as long as the transaction took leaves at least
                // half of the time for copying.
                let pause = if deleted.reached_limit { started.elapsed() } else { interval };
                schedule.reschedule_after_success(pause);
            }
            Outcome::Refused(reason) => schedule.reschedule_after_failure(&reason, interval),
        }

        self.update_health();
        Ok(())
    }

    /// Reports whether clean-up is failing. A failure to delete rows takes precedence over one to write records.
    fn update_health(&self) {
        let failure = self.schedules.iter().find_map(|schedule| schedule.failure.as_ref());
        self.health.set_cleanup_problem(failure.or_else(|| self.recorder.failure()));
    }
}

/// When one table is cleaned up next. Each has its own schedule, so that a failing table does not hold back the others.
struct Schedule<'a> {
    table: &'a TableMapping,
    due: Instant,
    backoff: Duration,
    /// Set if the latest attempt failed.
    failure: Option<CaptureError>,
}

impl<'a> Schedule<'a> {
    fn due_now(table: &'a TableMapping) -> Self {
        Self { table, due: Instant::now(), backoff: Duration::ZERO, failure: None }
    }

    fn reschedule_after_success(&mut self, pause: Duration) {
        self.failure = None;
        self.backoff = Duration::ZERO;
        self.due = Instant::now() + pause;
    }

    /// The delay starts at `first_backoff`, and doubles with each failure up to [`MAX_BACKOFF`].
    fn reschedule_after_failure(&mut self, reason: &str, first_backoff: Duration) {
        self.failure = Some(cleanup_error(self.table, reason));
        self.backoff = (2 * self.backoff).max(first_backoff).min(MAX_BACKOFF);
        self.due = Instant::now() + self.backoff;
    }
}

/// What the caller of [`find_problems`] knows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Caller {
    pub(super) role: Role,
    /// Whether a relay holds the slot. Only then is the error that it last saved in the database up to date.
    pub(super) is_capture_running: bool,
}

/// What the caller knows about the database role with which it is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is the role that runs clean-up, so any privilege that it lacks is a problem.
    Relay,
    /// It may be that of an operator who only reads the status. A missing privilege is reported only if the role turns
    /// out to be a relay's.
    Unknown,
}

/// Returns the reason for each table whose clean-up does not work. Deletes nothing, and fails only if the connection
/// does. For each table, it reports the first of these:
///
/// 1. A problem of the table itself, such as a missing unique key.
/// 2. A privilege that the caller's role lacks, if that role runs clean-up.
/// 3. The error that the relay has saved, if capture is running.
pub(super) async fn find_problems(
    conn: &mut PgConnection,
    schema: &SchemaName,
    config: &CaptureConfig,
    caller: Caller,
) -> Result<Vec<CaptureError>> {
    let mut problems = Vec::new();
    for table in tables_with_retention(config) {
        let diagnosis = diagnose_table(conn, schema, table, idle_timeout(config), caller);
        if let Some(reason) = with_timeout(CALL_TIMEOUT, diagnosis).await? {
            problems.push(cleanup_error(table, &reason));
        }
    }
    Ok(problems)
}

/// Returns the reason why clean-up of one table does not work, if any.
async fn diagnose_table(
    conn: &mut PgConnection,
    schema: &SchemaName,
    table: &TableMapping,
    idle_timeout: Duration,
    caller: Caller,
) -> Result<Option<String>> {
    match query_problem(conn, schema, table, idle_timeout, caller).await {
        Ok(reason) => Ok(reason),
        Err(error) => {
            // If the server refuses one of the queries, that refusal is the reason.
            let refusal = recover_from_refusal(conn, error).await?;
            Ok(Some(refusal.message))
        }
    }
}

async fn query_problem(
    conn: &mut PgConnection,
    schema: &SchemaName,
    table: &TableMapping,
    idle_timeout: Duration,
    caller: Caller,
) -> sqlx::Result<Option<String>> {
    let mut transaction = begin(conn, idle_timeout).await?;

    let Some(target) = Target::inspect(&mut transaction, schema, table).await? else {
        // The table does not exist, which the setup checks report.
        transaction.commit().await?;
        return Ok(None);
    };

    let role_runs_cleanup = caller.role == Role::Relay || target.is_relay_role;
    let reason = if target.table_problem.is_some() {
        target.table_problem
    } else if role_runs_cleanup && target.role_problem.is_some() {
        target.role_problem
    } else if caller.is_capture_running {
        target.saved_failure(&mut transaction).await?
    } else {
        None
    };

    transaction.commit().await?;
    Ok(reason)
}

/// Returns how long a clean-up transaction may be idle before the server ends it and releases its locks. That is the
/// time after which an unresponsive relay loses the slot.
const fn idle_timeout(config: &CaptureConfig) -> Duration {
    config.lease
}

/// Returns the part of the setup script that clean-up needs, which is empty if no table has a retention. `relay_role`
/// is a quoted identifier.
pub(super) fn setup_sql(schema: &SchemaName, config: &CaptureConfig, relay_role: &str) -> String {
    let tables = tables_with_retention(config);
    if tables.is_empty() {
        return String::new();
    }

    let setup_template = schema.sql(include_str!("../sql/cleanup_setup.sql"));
    let mut script = filled(&setup_template, &[("{relay_role}", relay_role)]);

    let grant_template = schema.sql(include_str!("../sql/cleanup_grant.sql"));
    for table in tables {
        let key = table.retention_key_columns().into_iter().map(escape_identifier).collect::<Vec<_>>().join(", ");
        let table_schema = escape_identifier(TableName::of(table).schema);
        let name = table.quoted_name();
        let placeholders = [
            ("{table_schema}", table_schema.as_str()),
            ("{table}", name.as_str()),
            ("{key}", key.as_str()),
            ("{relay_role}", relay_role),
        ];
        script += &filled(&grant_template, &placeholders);
    }
    script
}

/// Returns the tables that have a retention.
fn tables_with_retention(config: &CaptureConfig) -> Vec<&TableMapping> {
    config.tables.iter().filter(|table| table.retention.is_some()).collect()
}

fn cleanup_error(table: &TableMapping, reason: &str) -> CaptureError {
    CaptureError::refused(format!("source clean-up of {} is failing: {reason}", table.name))
}
