//! Operator commands that set up, inspect, repair and remove *capture*, which copies events from the WAL into the
//! outbox. They are the `outbox-relay wal` subcommands.
//!
//! The single row of the table `capture_position` (`Stored`) says whether capture is on, which replication slot it
//! reads, and how far it has copied. `Observed` is that row together with the current state of the slot and the
//! publication. A command that changes something first takes an advisory lock, which excludes other such commands. It
//! then rewrites the row and adds an audit record, in one transaction.
//!
//! A *gap* is a part of the WAL whose events may be missing. Capture stops at a gap until an operator accepts it.

use std::time::Duration;

use outbox_core::ConfigError;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::json;
use sqlx::{PgConnection, Postgres, Transaction};
use tokio::time::sleep;

use super::backfill::Backfill;
use super::checks::{self, Purpose, Report};
use super::cleanup::{self, ProblemScope, Role};
use super::config::{CaptureConfig, TableMapping};
use super::debezium::{self, DebeziumOutput};
use super::diagnosis::Diagnosis;
use super::endpoints::Endpoints;
use super::error::{CALL_TIMEOUT, CaptureError, Result};
use super::gap::Gap;
use super::position::{Lsn, Position};
use super::probe;
use super::source::{ReplicationSession, SlotSnapshot, WalSender};
use super::start::{Handover, InitProgress, Start};
use super::state::{CaptureState, NO_SENDER, NO_TIMEOUT, Observed, Stored, lock_row, not_initialized};
use super::status::CaptureStatus;
use crate::admin::check::{Finding, Severity};
use crate::admin::operator::{Operator, audit};
use crate::db::config::PgConfig;
use crate::db::schema::{SchemaName, filled};

/// How often [`CaptureAdmin::wait`] polls the stored position.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The name under which [`CaptureAdmin::init`] appears in `audit`.
const INIT_ACTION: &str = "wal init";

/// The SQLSTATE with which the server refuses a slot name that is taken.
const DUPLICATE_OBJECT: &str = "42710";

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
    /// Fails if a connection or a query fails. Other problems are returned as findings.
    pub async fn check(&self) -> Result<Vec<Finding>, CaptureError> {
        self.config.validate()?;

        let mut conn = self.endpoints.connect_database().await?;
        let replication = self.endpoints.connect_replication().await?;
        let mut findings = self.run_checks(&mut conn, &replication.sender, Purpose::Setup).await?.findings;

        let mut errors = Vec::new();
        match self.observe(&mut conn).await {
            Ok(observed) => {
                if let Err(error) = self.require_ready_to_stream(&observed, &replication.sender) {
                    errors.push(error);
                }

                let scope = ProblemScope { role: Role::Relay, is_capture_running: observed.slot_is_active() };
                errors.extend(cleanup::find_problems(&mut conn, &self.schema, &self.config, scope).await?);
            }
            Err(error) => errors.push(error),
        }

        findings.extend(errors.iter().map(|error| Finding { severity: Severity::Error, text: error.to_string() }));
        Ok(findings)
    }

    fn require_ready_to_stream(&self, observed: &Observed, sender: &WalSender) -> Result<()> {
        observed.require_same_server(sender)?;
        observed.require_no_gap(Some(sender))?;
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
    /// not created for this outbox.
    pub async fn init(
        &self,
        start: &Start,
        operator: &Operator,
        mut progress: impl FnMut(InitProgress) + Send,
    ) -> Result<Option<u64>, CaptureError> {
        let Self { schema, config, .. } = self;
        config.validate()?;

        let mut locked = self.connect_and_lock(WhichSlot::Configured).await?;
        if locked.observed.stored.state != CaptureState::Off {
            // This fails if capture has stopped at a gap, or was set up with other settings.
            locked.observed.stored.require_on_and_matching(config)?;
            return Ok(None);
        }

        self.check_before_init(&mut locked, &mut progress).await?;

        match start {
            Start::Now => {
                let slot_start = self.reuse_or_create_slot(&mut locked, &mut progress).await?;
                self.turn_on_at(slot_start, &mut locked, operator).await?;
                Ok(Some(0))
            }
            Start::AfterSlot(previous_slot) => {
                let handover = Handover { schema, own_slot: &config.slot, previous_slot };
                handover.validate(&mut locked.conn).await?;

                let slot_start = self.reuse_or_create_slot(&mut locked, &mut progress).await?;
                let previous_end = handover.wait(&mut locked.conn, slot_start, &mut progress).await?;
                self.turn_on_at(previous_end, &mut locked, operator).await?;
                Ok(Some(0))
            }
            Start::Backfill { order_by, since } => {
                let backfill = Backfill { schema, config, order_by, since: since.as_deref() };
                let rows = self.backfill_and_turn_on(&backfill, &mut locked, operator, &mut progress).await?;
                Ok(Some(rows))
            }
        }
    }

    /// Fails if the slot's name is taken or a setup check fails. Passes warnings to `progress`.
    async fn check_before_init(&self, locked: &mut Locked, progress: &mut impl FnMut(InitProgress)) -> Result<()> {
        let Self { schema, config, .. } = self;
        let Locked { conn, replication, observed } = locked;
        observed.stored.require_slot_name(&config.slot)?;

        // `init` stores the name before it creates the slot, so a slot without a stored name is another consumer's.
        if observed.slot_exists() && observed.stored.slot_name.is_none() {
            let problem = "exists and was not created for this outbox; choose another capture.slot";
            return Err(CaptureError::refused(format!("replication slot {:?} {problem}", config.slot)));
        }

        let warnings = self.run_checks(conn, &replication.sender, Purpose::Setup).await?.require_no_errors()?;
        for warning in warnings {
            progress(InitProgress::Warning(warning));
        }

        let scope = ProblemScope { role: Role::Relay, is_capture_running: false };
        for problem in cleanup::find_problems(conn, schema, config, scope).await? {
            progress(InitProgress::Warning(Finding { severity: Severity::Warning, text: problem.to_string() }));
        }
        Ok(())
    }

    /// Turns capture on, so that it begins at the WAL position `start`.
    async fn turn_on_at(&self, start: Lsn, locked: &mut Locked, operator: &Operator) -> Result<()> {
        let Locked { conn, replication, observed } = locked;
        let transaction = lock_row(conn, &self.schema, CALL_TIMEOUT).await?;

        let new = self.row_when_on(&replication.sender, observed, Position::at(start));
        self.save_with_audit(transaction, Change::new(INIT_ACTION, &observed.stored, &new), operator).await
    }

    /// Copies the rows that the tables already hold and turns capture on, in one transaction. Returns their number.
    async fn backfill_and_turn_on(
        &self,
        backfill: &Backfill<'_>,
        locked: &mut Locked,
        operator: &Operator,
        progress: &mut impl FnMut(InitProgress),
    ) -> Result<u64> {
        backfill.validate(&mut locked.replication).await?;

        // The tables are read in the snapshot of a new slot, so each row is either backfilled or streamed.
        let slot_start = self.create_slot(locked, SlotSnapshot::KeepForBackfill, progress).await?;

        // A backfill can take any amount of time.
        let Locked { conn, replication, observed } = locked;
        let mut transaction = lock_row(conn, &self.schema, NO_TIMEOUT).await?;
        let rows = backfill.copy(replication, &mut transaction, |rows| progress(InitProgress::Copied(rows))).await?;

        let new = self.row_when_on(&replication.sender, observed, Position::at(slot_start));
        let change = Change { backfilled_rows: rows, ..Change::new(INIT_ACTION, &observed.stored, &new) };
        self.save_with_audit(transaction, change, operator).await?;
        Ok(rows)
    }

    /// Reuses the slot of an interrupted `init`, or else creates one. Returns the WAL position at which the slot
    /// starts.
    ///
    /// Reuse matters when capture takes over from another consumer. That consumer may already be stopped, and a new
    /// slot would miss the events written since.
    async fn reuse_or_create_slot(&self, locked: &mut Locked, progress: &mut impl FnMut(InitProgress)) -> Result<Lsn> {
        if !locked.observed.publication_has_changed()
            && let Some(slot_start) = locked.observed.slot_position()
        {
            return Ok(slot_start);
        }

        self.create_slot(locked, SlotSnapshot::Discard, progress).await
    }

    /// Stores the slot's name and creates the slot, in place of any that an interrupted `init` has left. Returns the
    /// WAL position at which it starts.
    async fn create_slot(
        &self,
        locked: &mut Locked,
        snapshot: SlotSnapshot,
        progress: &mut impl FnMut(InitProgress),
    ) -> Result<Lsn> {
        let Locked { conn, replication, observed } = locked;
        if observed.slot_exists() {
            replication.drop_slot(&self.config.slot).await?;
        }

        self.save_without_audit(conn, &self.row_when_off(&replication.sender, observed)).await?;
        progress(InitProgress::CreatingSlot);
        let created = replication.create_slot(&self.config.slot, snapshot).await;

        // If the name is taken, the slot is another consumer's. Erase the name that was just stored, or a later command
        // would treat that slot as this outbox's and could drop it.
        if created.as_ref().is_err_and(|error| error.sqlstate() == Some(DUPLICATE_OBJECT)) {
            self.save_without_audit(conn, &Stored::default()).await?;
        }
        created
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
            observed.require_no_gap(NO_SENDER)?;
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

    /// Turns capture back on after a halt, with a new slot if the old one is unusable.
    async fn resume(&self, operator: &Operator, data_loss: DataLoss) -> Result<()> {
        let Self { schema, config, .. } = self;
        config.validate()?;

        let Locked { mut conn, mut replication, observed } = self.connect_and_lock(WhichSlot::Stored).await?;
        if observed.stored.state == CaptureState::Off {
            return Err(not_initialized());
        }
        observed.stored.require_slot_name(&config.slot)?;

        let purpose = match data_loss {
            DataLoss::Refuse => Purpose::Resume,
            DataLoss::Accept => Purpose::ForcedResume,
        };
        self.run_checks(&mut conn, &replication.sender, purpose).await?.require_no_errors()?;

        // Before PostgreSQL 18, a slot cannot decode changes made while the publication did not exist. If the
        // publication was recreated, the slot must therefore be replaced too.
        let is_slot_undecodable = replication.sender.major_version < 18 && observed.publication_was_replaced();
        let gap_reason = observed.describe_gap(Some(&replication.sender));
        if data_loss == DataLoss::Refuse
            && let Some(reason) = &gap_reason
            && Gap::reason_means_loss(reason)
        {
            return Err(data_loss_error(reason, is_slot_undecodable));
        }

        if observed.slot_is_lost() || is_slot_undecodable {
            // An invalidated or undecodable slot still exists.
            if observed.slot_exists() {
                replication.drop_slot(&config.slot).await?;
            }
            replication.create_slot(&config.slot, SlotSnapshot::Discard).await?;
        }

        // A relay may still be advancing the stored position, so lock its row and read the positions again.
        let mut transaction = lock_row(&mut conn, schema, CALL_TIMEOUT).await?;
        let latest = self.observe(&mut transaction).await?;
        let slot_lsn = latest.slot_position().ok_or_else(|| CaptureError::unavailable("the slot was lost again"))?;

        // The slot cannot stream from before its own position, and the events before the stored position are already
        // copied, so resume at the later of the two. After a restore, the stored position may refer to another WAL.
        let position = if observed.stored_position_is_valid(&replication.sender) {
            Position::at(slot_lsn).max(latest.stored.position)
        } else {
            Position::at(slot_lsn)
        };

        // Accept the publication as it was `observed` before the checks. If it has changed since, capture halts again.
        let new = self.row_when_on(&replication.sender, &observed, position);
        let change = Change { halt_reason: gap_reason.as_deref(), ..Change::new("wal accept", &latest.stored, &new) };
        self.save_with_audit(transaction, change, operator).await
    }

    /// Skips a transaction that halts capture because the server cannot send one of its rows, such as a row that
    /// exceeds 1 GB as text. The transaction's uncopied events are discarded. Returns the position of its commit.
    ///
    /// # Errors
    /// Fails if capture is not halted at such a transaction, is off, or is halted because events may be missing.
    pub async fn skip(&self, operator: &Operator) -> Result<Lsn, CaptureError> {
        self.config.validate()?;
        let Locked { mut conn, mut replication, observed } = self.connect_and_lock(WhichSlot::Stored).await?;
        observed.require_no_gap(Some(&replication.sender))?;
        observed.stored.require_on_and_matching(&self.config)?;

        // A relay that halts inside a transaction has stored the LSN of that transaction's commit. Stream the
        // transaction again, to confirm that the server fails to send it. The future is boxed because it is large.
        let commit = observed.stored.position.lsn;
        let probe = probe::find_send_error(&mut replication, &self.config.slot, commit, observed.flush_lsn);
        let Some(error) = Box::pin(probe).await? else {
            return Err(CaptureError::refused(
                "capture is not halted at a transaction that the server cannot send; nothing was skipped",
            ));
        };

        let mut transaction = lock_row(&mut conn, &self.schema, CALL_TIMEOUT).await?;
        let latest = self.observe(&mut transaction).await?.stored;
        if latest != observed.stored {
            return Err(CaptureError::unavailable("the capture position changed; nothing was skipped"));
        }

        // Store a position just after the commit. The server omits every transaction that commits before the position
        // at which a stream starts.
        let new = Stored { position: Position::at(Lsn(commit.0 + 1)), ..latest };
        let reason = error.to_string();
        let change = Change { halt_reason: Some(&reason), ..Change::new("wal skip", &observed.stored, &new) };
        self.save_with_audit(transaction, change, operator).await?;
        Ok(commit)
    }

    /// Turns capture off and drops the slot, but not the publication. Returns `false` if capture was not set up. This
    /// is the command `wal drop`.
    ///
    /// Events that are not yet copied are lost. Stop the producers and call [`wait`](Self::wait) first.
    ///
    /// # Errors
    /// Fails if a connection or a statement fails.
    pub async fn remove(&self, operator: &Operator) -> Result<bool, CaptureError> {
        let Locked { mut conn, mut replication, observed } = self.connect_and_lock(WhichSlot::Stored).await?;
        let Some(slot_name) = &observed.stored.slot_name else { return Ok(false) };

        // Keep the slot's name in `capture_position` until the slot is dropped, so that an interrupted call can be
        // repeated.
        let new = Stored { slot_name: Some(slot_name.clone()), ..Stored::default() };
        let change = Change::new("wal drop", &observed.stored, &new);
        let transaction = lock_row(&mut conn, &self.schema, CALL_TIMEOUT).await?;
        self.save_with_audit(transaction, change, operator).await?;

        if observed.slot_exists() {
            replication.drop_slot(slot_name).await?;
        }

        self.save_without_audit(&mut conn, &Stored::default()).await?;
        Ok(true)
    }

    /// Opens both connections, locks out other changes to the slot and reads the state.
    async fn connect_and_lock(&self, slot: WhichSlot) -> Result<Locked> {
        let mut conn = self.endpoints.connect_database().await?;
        let mut replication = self.endpoints.connect_replication().await?;
        replication.lock_out_slot_changes(&self.schema).await?;

        let observed = match slot {
            WhichSlot::Configured => Observed::load_for_slot(&mut conn, &self.schema, &self.config.slot).await?,
            WhichSlot::Stored => self.observe(&mut conn).await?,
        };
        observed.require_same_server(&replication.sender)?;
        Ok(Locked { observed, replication, conn })
    }

    async fn observe(&self, conn: &mut PgConnection) -> Result<Observed> {
        Observed::load(conn, &self.schema).await
    }

    async fn run_checks(&self, conn: &mut PgConnection, sender: &WalSender, purpose: Purpose) -> Result<Report> {
        checks::run(conn, &self.schema, &self.config, &sender.application_name, purpose).await
    }

    /// Returns a `capture_position` row for the current configuration, server and publication, with capture off.
    fn row_when_off(&self, sender: &WalSender, observed: &Observed) -> Stored {
        Stored {
            slot_name: Some(self.config.slot.clone()),
            prefix: self.config.message_prefix.clone(),
            system_identifier: Some(sender.system_identifier.clone()),
            fingerprint: observed.fingerprint.clone(),
            ..Stored::default()
        }
    }

    /// Like [`row_when_off`](Self::row_when_off), with capture on at `position`.
    fn row_when_on(&self, sender: &WalSender, observed: &Observed, position: Position) -> Stored {
        Stored { state: CaptureState::On, position, ..self.row_when_off(sender, observed) }
    }

    /// Overwrites the `capture_position` row in a transaction of its own.
    async fn save_without_audit(&self, conn: &mut PgConnection, row: &Stored) -> Result<()> {
        let mut transaction = lock_row(conn, &self.schema, CALL_TIMEOUT).await?;
        row.save(&mut transaction, &self.schema).await?;
        Ok(transaction.commit().await?)
    }

    /// Writes the new row to `capture_position`, adds an audit record and commits.
    async fn save_with_audit(
        &self,
        mut transaction: Transaction<'_, Postgres>,
        change: Change<'_>,
        operator: &Operator,
    ) -> Result<()> {
        let Change { action, new, old_lsn, halt_reason, backfilled_rows } = change;
        new.save(&mut transaction, &self.schema).await?;

        // The audit record has the reason for any halt under the key `gap`, also that of a skipped transaction.
        let details = json!({ "slot": new.slot_name, "from": old_lsn, "to": new.position.lsn, "gap": halt_reason });
        audit(&mut transaction, &self.schema, action, &details, operator, backfilled_rows).await?;

        Ok(transaction.commit().await?)
    }
}

/// The connections of a command that has locked out other changes to the slot, and the state read under that lock.
struct Locked {
    observed: Observed,
    /// Holds the lock until it is dropped.
    replication: ReplicationSession,
    conn: PgConnection,
}

/// The replication slot that a command works on.
#[derive(Clone, Copy)]
enum WhichSlot {
    /// The one that the configuration names.
    Configured,
    /// The one that `capture_position` names.
    Stored,
}

/// A command's new `capture_position` row, and the values of its audit record.
struct Change<'a> {
    /// The command's name in `audit`.
    action: &'a str,
    new: &'a Stored,
    /// The stored position before the command.
    old_lsn: Lsn,
    /// Why capture was halted, if it was.
    halt_reason: Option<&'a str>,
    backfilled_rows: u64,
}

impl<'a> Change<'a> {
    fn new(action: &'a str, old: &'a Stored, new: &'a Stored) -> Self {
        Self { action, new, old_lsn: old.position.lsn, halt_reason: old.gap_reason.as_deref(), backfilled_rows: 0 }
    }
}

/// Whether capture may resume although events are lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DataLoss {
    Refuse,
    Accept,
}

/// Returns the error with which `accept` refuses a gap that has lost events.
fn data_loss_error(gap_reason: &str, is_slot_undecodable: bool) -> CaptureError {
    let further_loss =
        if is_slot_undecodable { ". This server needs a new slot, so all uncopied events would be lost" } else { "" };
    CaptureError::refused(format!("{gap_reason}{further_loss}; recover the events with a backfill, or pass --force"))
}
