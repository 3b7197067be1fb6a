//! Operator commands that set up, inspect, repair and remove capture. They are the `outbox-relay wal` subcommands.
//!
//! A command reads the stored and the observed state (see `state`). One that changes something first takes an advisory
//! lock (`Locked`), which excludes other such commands. The modules `init` and `resume` have the steps of the longer
//! ones.

use std::time::Duration;

use outbox_core::ConfigError;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use sqlx::PgConnection;
use tokio::time::sleep;

use super::checks::{self, Purpose};
use super::cleanup::{self, Caller, Role};
use super::config::{CaptureConfig, TableMapping};
use super::debezium::{self, DebeziumOutput};
use super::diagnosis::Diagnosis;
use super::endpoints::Endpoints;
use super::error::{CALL_TIMEOUT, CaptureError, Result};
use super::init;
use super::locked::{Change, Locked, WhichSlot};
use super::position::Lsn;
use super::replication::WalSender;
use super::resume::{self, DataLoss};
use super::start::{InitProgress, Start};
use super::state::{CaptureState, NO_WAL_SENDER, Observed, Stored, begin_with_row_locked};
use super::status::CaptureStatus;
use crate::admin::check::{Finding, Severity};
use crate::admin::operator::Operator;
use crate::db::config::PgConfig;
use crate::db::schema::{SchemaName, filled};

/// How often [`CaptureAdmin::wait`] polls the stored position.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Manages the replication slot and the capture position of one outbox. Changes are recorded in `audit`.
///
/// Each call opens its own connections, and can be cancelled and repeated. Calls that wait for other processes have no
/// deadline. [`status`](Self::status), [`wait`](Self::wait) and [`remove`](Self::remove) use the slot name that is
/// stored in the database, so they also work with the default [`CaptureConfig`].
#[derive(Debug)]
pub struct CaptureAdmin {
    endpoints: Endpoints,
    schema: SchemaName,
    config: CaptureConfig,
}

impl CaptureAdmin {
    /// Validates the connection strings. Does not connect.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the invalid field.
    pub fn new(database: &PgConfig, config: &CaptureConfig) -> Result<Self, ConfigError> {
        Ok(Self {
            endpoints: Endpoints::new(database, config)?,
            schema: database.schema.clone(),
            config: config.clone(),
        })
    }

    /// Returns the script that a database administrator runs before [`init`](Self::init). Does not connect.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn setup_sql(&self) -> Result<String, CaptureError> {
        self.config.validate()?;

        let tables = self.config.tables.iter().map(TableMapping::quoted_name).collect::<Vec<_>>().join(", ");
        let for_tables = if tables.is_empty() { String::new() } else { format!(" FOR TABLE {tables}") };
        let relay_role = escape_identifier(&self.endpoints.database_user()?);
        let wal_login = escape_literal(&self.endpoints.replication_user()?);
        let cleanup_grants = cleanup::setup_sql(&self.schema, &self.config, &relay_role);

        // By default any database user may emit logical messages, and could thereby write events.
        let revoke_messages = self.schema.sql(include_str!("sql/setup_messages.sql"));
        let revoke_messages = if self.config.forbids_public_messages() { &*revoke_messages } else { "" };

        // The publication always has the same name as the slot.
        let publication = escape_identifier(&self.config.slot);

        let template = self.schema.sql(include_str!("sql/setup.sql"));
        let placeholders = [
            ("{messages}", revoke_messages),
            ("{publication}", &publication),
            ("{for_tables}", &for_tables),
            ("{cleanup}", &cleanup_grants),
            ("{relay_role}", &relay_role),
            ("{wal_login}", &wal_login),
        ];
        Ok(filled(template.trim_start(), &placeholders))
    }

    /// Checks the database and replication connections, the server settings, the publication, the table mappings, the
    /// stored capture state, and the clean-up that deletes copied rows from their tables.
    ///
    /// # Errors
    /// Fails if a connection or the query of a check fails. Other problems are returned as findings, and so is a
    /// failure to read the stored state.
    pub async fn check(&self) -> Result<Vec<Finding>, CaptureError> {
        self.config.validate()?;

        let mut conn = self.endpoints.connect_database().await?;
        let replication = self.endpoints.connect_replication().await?;
        let wal_sender = &replication.wal_sender;

        let report =
            checks::run(&mut conn, &self.schema, &self.config, &wal_sender.application_name, Purpose::Setup).await?;
        let mut findings = report.findings;

        for problem in self.state_problems(&mut conn, wal_sender).await? {
            findings.push(Finding { severity: Severity::Error, text: problem.to_string() });
        }
        Ok(findings)
    }

    /// Returns what keeps capture from streaming, or from deleting copied rows, in its current state.
    async fn state_problems(&self, conn: &mut PgConnection, wal_sender: &WalSender) -> Result<Vec<CaptureError>> {
        // The state cannot be read on a replica, for example. Failing here would discard the caller's other findings.
        let observed = match self.observe(conn).await {
            Ok(observed) => observed,
            Err(error) => return Ok(vec![error]),
        };

        let mut problems = Vec::new();
        if let Err(error) = self.require_ready_to_stream(&observed, wal_sender) {
            problems.push(error);
        }

        let caller = Caller { role: Role::Relay, is_capture_running: observed.slot_is_active() };
        problems.extend(cleanup::find_problems(conn, &self.schema, &self.config, caller).await?);
        Ok(problems)
    }

    fn require_ready_to_stream(&self, observed: &Observed, wal_sender: &WalSender) -> Result<()> {
        observed.require_same_server(wal_sender)?;
        observed.require_no_gap(Some(wal_sender))?;
        observed.stored.require_on_and_matching(&self.config)?;

        match observed.standby_stall() {
            Some(stall) => Err(CaptureError::unavailable(stall)),
            None => Ok(()),
        }
    }

    /// Returns a warning for each mapped column that makes `output` differ from that of Debezium's outbox event router.
    /// Missing tables and columns are left to [`check`](Self::check).
    ///
    /// # Errors
    /// Fails if the connection or the query fails.
    pub async fn debezium_differences(&self, output: DebeziumOutput) -> Result<Vec<String>, CaptureError> {
        let mut conn = self.endpoints.connect_database().await?;
        debezium::differences(&mut conn, &self.config, output).await
    }

    /// Reads the capture status. If capture is configured, this also checks the table mappings and, while no process
    /// reads the slot, the replication connection and the next changes. A failed check is reported as
    /// [`CaptureStatus::problem`], or for source clean-up as [`CaptureStatus::cleanup_problem`].
    ///
    /// # Errors
    /// Fails if the connection or the query fails.
    pub async fn status(&self) -> Result<CaptureStatus, CaptureError> {
        let mut conn = self.endpoints.connect_database().await?;
        let diagnosis = Diagnosis { endpoints: &self.endpoints, schema: &self.schema, config: &self.config };
        diagnosis.run(&mut conn).await
    }

    /// Creates the slot and turns capture on. Returns the number of existing rows that it has copied, which is zero
    /// without [`Start::Backfill`]. Returns `None` if capture was already on.
    ///
    /// # Errors
    /// Fails if a setup check fails, if capture is halted because events may be missing, or if the slot exists and was
    /// not created for this outbox. With [`Start::Now`], also fails if a table has rows.
    pub async fn init(
        &self,
        start: &Start,
        operator: &Operator,
        mut progress: impl FnMut(InitProgress) + Send,
    ) -> Result<Option<u64>, CaptureError> {
        self.config.validate()?;
        let mut locked = self.connect_and_lock(WhichSlot::Configured).await?;

        let stored = &locked.observed.stored;
        let is_set_up = stored.state != CaptureState::Off;
        if is_set_up {
            // This fails if capture has stopped at a gap, or was set up with other settings.
            stored.require_on_and_matching(&self.config)?;
            return Ok(None);
        }

        let backfilled_rows = init::run(&mut locked, start, operator, &mut progress).await?;
        Ok(Some(backfilled_rows))
    }

    /// Waits until everything committed before this call is copied into `events`. Needs a running
    /// [`Capture`](super::Capture).
    ///
    /// # Errors
    /// Fails if capture is off, or is halted because events may be missing.
    pub async fn wait(&self) -> Result<(), CaptureError> {
        let mut conn = self.endpoints.connect_database().await?;
        let mut observed = self.observe(&mut conn).await?;

        // Use the insert position rather than the flush position, to include asynchronous commits.
        let target = observed.insert_lsn;
        loop {
            observed.require_no_gap(NO_WAL_SENDER)?;
            observed.stored.require_on()?;
            if observed.stored.position.lsn >= target {
                return Ok(());
            }

            sleep(POLL_INTERVAL).await;
            observed = self.observe(&mut conn).await?;
        }
    }

    /// Resumes capture at the earliest available position after it was halted by a changed publication, a new message
    /// prefix or a gap (a part of the WAL whose events may be missing).
    ///
    /// Events within a gap are not recovered.
    ///
    /// # Errors
    /// Fails if capture is off, a check fails, the mappings do not match the tables, or the gap involves data loss.
    pub async fn accept(&self, operator: &Operator) -> Result<(), CaptureError> {
        self.resume(operator, DataLoss::Refuse).await
    }

    /// Like [`accept`](Self::accept), but also accepts data loss and mappings that do not match the tables. Before
    /// PostgreSQL 18, it discards all uncopied events if the publication was recreated.
    ///
    /// # Errors
    /// Fails if capture is off or a check fails.
    pub async fn force_accept(&self, operator: &Operator) -> Result<(), CaptureError> {
        self.resume(operator, DataLoss::Accept).await
    }

    async fn resume(&self, operator: &Operator, data_loss: DataLoss) -> Result<()> {
        self.config.validate()?;
        let mut locked = self.connect_and_lock(WhichSlot::Stored).await?;
        resume::accept(&mut locked, operator, data_loss).await
    }

    /// Skips a transaction that halts capture because the server cannot send one of its rows, such as a row that
    /// exceeds 1 GB as text. The transaction's uncopied events are discarded. Returns the position of its commit.
    ///
    /// # Errors
    /// Fails if capture is not halted at such a transaction, is off, or is halted because events may be missing.
    pub async fn skip(&self, operator: &Operator) -> Result<Lsn, CaptureError> {
        self.config.validate()?;
        let mut locked = self.connect_and_lock(WhichSlot::Stored).await?;
        resume::skip(&mut locked, operator).await
    }

    /// Turns capture off and drops the slot, but not the publication. Returns `false` if capture was not set up. This
    /// is the command `wal drop`.
    ///
    /// Events that are not yet copied are lost. Stop the producers and call [`wait`](Self::wait) first.
    ///
    /// # Errors
    /// Fails if a connection or a statement fails.
    pub async fn remove(&self, operator: &Operator) -> Result<bool, CaptureError> {
        let mut locked = self.connect_and_lock(WhichSlot::Stored).await?;
        let old = &locked.observed.stored;
        let Some(slot_name) = &old.slot_name else { return Ok(false) };

        // Turn capture off, but keep the slot's name until the slot is dropped, so that an interrupted call can be
        // repeated.
        let new = Stored { slot_name: Some(slot_name.clone()), ..Stored::default() };
        let gap_reason = old.gap_reason.as_deref();
        let change = Change { action: "wal drop", old, new: &new, gap_reason, backfilled_rows: 0 };
        let transaction = begin_with_row_locked(&mut locked.conn, &self.schema, CALL_TIMEOUT).await?;
        change.commit_with_audit(transaction, &self.schema, operator).await?;

        if locked.observed.slot_exists() {
            locked.replication.drop_slot(slot_name).await?;
        }

        locked.save_without_audit(&Stored::default()).await?;
        Ok(true)
    }

    async fn connect_and_lock(&self, slot: WhichSlot) -> Result<Locked<'_>> {
        Locked::open(&self.endpoints, &self.schema, &self.config, slot).await
    }

    async fn observe(&self, conn: &mut PgConnection) -> Result<Observed> {
        Observed::load(conn, &self.schema).await
    }
}
