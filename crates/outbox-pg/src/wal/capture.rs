//! The capture task, which every relay runs. Only the relay that holds the replication slot copies events.
//!
//! Once a second, the task reads the state that is stored in the database and that of the slot. It then acts on the
//! [`Situation`]: it waits for an operator, watches the relay that holds the slot, or acquires the slot and streams.
//! While it streams, a `Reader` decodes the WAL into batches and a `Writer` stores them.
//!
//! Any relay can detect a gap. Once stored, it keeps every relay from streaming until an operator accepts it.
//!
//! Capture is halted while it needs an operator: for a gap, or to fix the configuration or privileges. A halt is only
//! a report in [`CaptureHealth`]. The task keeps trying, and so resumes once the cause is fixed.
//!
//! Several futures here are large, and are boxed so that they do not enlarge the future of their caller.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::ConfigError;
use sqlx::PgConnection;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::checks::{self, Purpose};
use super::cleanup::{self, Caller, Role};
use super::config::CaptureConfig;
use super::decoder::ColumnsRequired;
use super::endpoints::Endpoints;
use super::error::{CALL_TIMEOUT, CaptureError, CaptureErrorKind, Result, with_timeout};
use super::health::{CaptureHealth, StreamStatus};
use super::position::{Checkpoint, Position};
use super::probe::is_decoding_error;
use super::replication::{ReplicationSession, SlotSnapshot, StartOutcome, WalSender};
use super::state::{CaptureState, NO_WAL_SENDER, Observed, Stored, begin_with_row_locked};
use super::stream::Reader;
use super::writer::Writer;
use crate::admin::check::Finding;
use crate::db::config::PgConfig;
use crate::db::primary;
use crate::db::schema::SchemaName;

/// How often a relay that is not streaming checks the slot, and how long it waits before reconnecting.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a `Refused` error, such as a wrong configuration. It is longer than [`POLL_INTERVAL`], so that a
/// relay with a working configuration acquires the slot first.
const REFUSED_DELAY: Duration = Duration::from_secs(3);

/// How often a relay checks that the holder of the slot can delete copied rows from their tables.
const CLEANUP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout for replacing a lost slot. It is long because creating a slot waits for all open write transactions.
const REPLACE_SLOT_TIMEOUT: Duration = Duration::from_mins(10);

/// Copies events from the WAL into `events`. Run one in each relay: the one that holds the replication slot copies, and
/// the others wait to take over.
///
/// Uses one connection beyond [`PgConfig::max_connections`], and a replication connection while it holds the slot.
#[derive(Debug)]
pub struct Capture {
    endpoints: Arc<Endpoints>,
    schema: SchemaName,
    config: CaptureConfig,
    health: CaptureHealth,
    /// The most recently logged connection error, which is kept to avoid logging it repeatedly.
    logged_outage: Option<CaptureError>,
    /// The most recently logged warnings of the setup checks, which are kept for the same reason.
    logged_warnings: Vec<Finding>,
}

impl Capture {
    /// Validates the settings. Does not connect.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the invalid field.
    pub fn new(database: &PgConfig, config: &CaptureConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        Ok(Self {
            endpoints: Arc::new(Endpoints::new(database, config)?),
            schema: database.schema.clone(),
            config: config.clone(),
            health: CaptureHealth::starting(),
            logged_outage: None,
            logged_warnings: Vec::new(),
        })
    }

    /// Returns a handle that reports this task's counters and whether it is halted.
    #[must_use]
    pub fn health(&self) -> CaptureHealth {
        self.health.clone()
    }

    /// Runs forever. Reconnects after an outage, and resumes after a halt once its cause is fixed.
    ///
    /// # Cancel safety
    /// Dropping the future releases the slot. No event is lost or copied twice.
    pub async fn run(mut self) -> Infallible {
        loop {
            let Err(error) = Box::pin(self.run_one_connection()).await;

            let pause = match error.kind() {
                CaptureErrorKind::Unavailable => {
                    self.report_outage(error);
                    POLL_INTERVAL
                }
                CaptureErrorKind::Gap => {
                    self.health.record_halt(&error);
                    POLL_INTERVAL
                }
                CaptureErrorKind::Refused => {
                    self.health.record_halt(&error);
                    REFUSED_DELAY
                }
            };
            sleep(pause).await;
        }
    }

    /// Records a failed connection, and logs it unless it is a repetition.
    fn report_outage(&mut self, error: CaptureError) {
        self.health.record_outage(&error);

        if self.logged_outage.as_ref() != Some(&error) {
            tracing::warn!(%error, "capture interrupted; reconnecting");
            self.logged_outage = Some(error);
        }
    }

    /// Captures until an error occurs or the database's address leads to another server, as after a failover.
    async fn run_one_connection(&mut self) -> Result<Infallible> {
        let endpoints = Arc::clone(&self.endpoints);
        let mut conn = endpoints.connect_database().await?;
        let server = with_timeout(CALL_TIMEOUT, async { Ok(primary::identify(&mut conn).await?.id) }).await?;

        tokio::select! {
            result = Box::pin(self.watch_slot(conn)) => result,
            () = endpoints.moved(server) => {
                Err(CaptureError::unavailable("the database's address leads to another server"))
            }
        }
    }

    /// Polls the stored state, and streams whenever capture is on and the slot is free.
    async fn watch_slot(&mut self, mut conn: PgConnection) -> Result<Infallible> {
        let mut next_cleanup_check = Instant::now();
        loop {
            let observed = Observed::load(&mut conn, &self.schema).await?;
            match Situation::of(&observed, &self.config) {
                Situation::GapIsStored => Box::pin(self.recheck_stored_gap(&mut conn, &observed)).await?,
                Situation::NotSetUp(error) => self.health.record_halt(&error),
                Situation::SlotIsHeld => {
                    self.record_holder_progress(&observed);
                    if Instant::now() >= next_cleanup_check {
                        self.check_holder_cleanup(&mut conn).await?;
                        next_cleanup_check = Instant::now() + CLEANUP_CHECK_INTERVAL;
                    }
                }
                Situation::SlotIsFree => self.stream_or_store_gap(&mut conn, &observed).await?,
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates this relay's health with the progress of the relay that holds the slot.
    fn record_holder_progress(&self, observed: &Observed) {
        // Until a gap is stored, the position can advance although events are missing. That must not count as healthy.
        if observed.has_detected_gap() {
            return;
        }

        self.health.record_progress(observed, self.config.idle_checkpoint);
        self.health.record_any_relay_streaming_at(observed.stored.position);
    }

    /// Checks that the relay that holds the slot can delete copied rows from their tables.
    async fn check_holder_cleanup(&self, conn: &mut PgConnection) -> Result<()> {
        let caller = Caller { role: Role::Relay, is_capture_running: true };
        let problems = cleanup::find_problems(conn, &self.schema, &self.config, caller).await?;
        self.health.set_cleanup_problem(problems.first());
        Ok(())
    }

    /// Streams for as long as possible. If a gap prevents or ends the stream, stores it.
    async fn stream_or_store_gap(&mut self, conn: &mut PgConnection, observed: &Observed) -> Result<()> {
        let result = Box::pin(self.acquire_and_stream(conn, observed)).await;

        if result.as_ref().is_err_and(|error| error.kind() == CaptureErrorKind::Gap) {
            return Box::pin(self.store_gap_and_replace_lost_slot(conn)).await;
        }
        result
    }

    /// Acquires the slot and copies events until an error occurs. Returns `Ok` if another relay has acquired it first.
    async fn acquire_and_stream(&mut self, conn: &mut PgConnection, observed: &Observed) -> Result<()> {
        let mut replication = self.endpoints.connect_replication().await?;
        let settings = self.prepare_stream(conn, observed, &replication.wal_sender).await?;

        match replication.start_streaming(&self.config.slot, settings.start.position.lsn).await? {
            StartOutcome::Streaming => Box::pin(self.copy_events(conn, replication, settings)).await,
            StartOutcome::SlotInUse => Ok(()),
        }
    }

    /// Fails unless this relay may stream. Otherwise works out where and how.
    async fn prepare_stream(
        &mut self,
        conn: &mut PgConnection,
        observed: &Observed,
        wal_sender: &WalSender,
    ) -> Result<StreamSettings> {
        observed.require_same_server(wal_sender)?;
        observed.require_no_gap(Some(wal_sender))?;

        let report =
            checks::run(conn, &self.schema, &self.config, &wal_sender.application_name, Purpose::Stream).await?;

        // Rows that are already in the WAL may be older than a mapped column, so normally they may lack it. If the
        // table lacks it even now, that leniency would hide a column that is really missing. The stream still starts,
        // because older rows may have the column, as before a rename.
        let columns_required =
            if report.lacks_column { ColumnsRequired::Always } else { ColumnsRequired::From(observed.flush_lsn) };

        let warnings = report.require_no_errors()?;
        self.log_new_warnings(warnings);

        // `commit_lsn_bound` is an upper bound for the commit of the transaction that stored the position. That
        // transaction has committed already, so the current end of the WAL will do.
        let start = Checkpoint { position: observed.stored.position, commit_lsn_bound: observed.flush_lsn };
        let bypasses_pooler = self.endpoints.bypasses_pooler(conn).await?;
        Ok(StreamSettings { start, columns_required, bypasses_pooler })
    }

    /// Copies events until an error occurs. `replication` has just acquired the slot.
    async fn copy_events(
        &mut self,
        conn: &mut PgConnection,
        replication: ReplicationSession,
        settings: StreamSettings,
    ) -> Result<()> {
        let StreamSettings { start, columns_required, bypasses_pooler } = settings;
        let config = &self.config;
        let health = &self.health;

        let mut writer =
            Writer::new(conn, &self.schema, config, &replication.wal_sender, health, start, bypasses_pooler);

        // Another relay could have advanced the stored position or the slot before this one acquired the slot.
        writer.verify_state_and_setup().await?;
        self.logged_outage = None;

        let status = health.record_any_relay_streaming_at(start.position);
        if status != StreamStatus::RetryingAfterHalt {
            tracing::info!(slot = config.slot, position = %start.position.lsn, "capture started");
        }

        let (full_batch_tx, full_batch_rx) = mpsc::channel(1);
        let (empty_batch_tx, empty_batch_rx) = mpsc::channel(1);
        let reader = Reader::new(replication.connection, config, start, columns_required);
        let result = tokio::select! {
            result = writer.run(full_batch_rx, &empty_batch_tx) => result,
            result = reader.run(&full_batch_tx, empty_batch_rx) => {
                let Err(error) = result;
                Err(with_remedy(error))
            }
        };

        // The next attempt will connect and then probably fail at the same place. Remember that place, so that a
        // successful connection alone does not count as a recovery.
        if result.as_ref().is_err_and(|error| error.kind() == CaptureErrorKind::Refused) {
            health.record_halt_position(writer.position());
        }
        result
    }

    fn log_new_warnings(&mut self, warnings: Vec<Finding>) {
        for warning in warnings.iter().filter(|warning| !self.logged_warnings.contains(warning)) {
            tracing::warn!("{}", warning.text);
        }
        self.logged_warnings = warnings;
    }

    /// Reports that capture is halted by a stored gap, and keeps checking for worse causes. If the slot is lost in the
    /// meantime, the stored reason is updated so that the operator learns of the data loss.
    async fn recheck_stored_gap(&self, conn: &mut PgConnection, observed: &Observed) -> Result<()> {
        let current_reason = observed.current_gap_reason(NO_WAL_SENDER);
        self.health.record_halt(&CaptureError::gap(&current_reason));

        let is_stored_reason_current = observed.stored.gap_reason.as_ref() == Some(&current_reason);
        if is_stored_reason_current && !observed.slot_is_lost() {
            return Ok(());
        }

        // Report a failure here as a temporary outage, so that it does not replace the gap as the reason for the halt.
        self.store_gap_and_replace_lost_slot(conn)
            .await
            .map_err(|error| CaptureError::unavailable(format!("cannot update the gap: {error}")))
    }

    /// Stores a gap, if there still is one. If the slot was lost, also creates a new one, so that events written from
    /// now on are retained.
    async fn store_gap_and_replace_lost_slot(&self, conn: &mut PgConnection) -> Result<()> {
        let mut replication = self.endpoints.connect_replication().await?;
        replication.lock_out_slot_changes(&self.schema).await?;

        let Some(gap) = with_timeout(CALL_TIMEOUT, self.store_gap(conn, &replication.wal_sender)).await? else {
            return Ok(());
        };
        self.health.record_halt(&CaptureError::gap(&gap.reason));

        if gap.observed.slot_is_lost() {
            with_timeout(REPLACE_SLOT_TIMEOUT, self.replace_slot(&mut replication, &gap.observed)).await?;
        }
        Ok(())
    }

    /// Locks the `capture_position` row, checks again for a gap, and stores it if there is one.
    async fn store_gap(&self, conn: &mut PgConnection, wal_sender: &WalSender) -> Result<Option<StoredGap>> {
        let mut transaction = begin_with_row_locked(conn, &self.schema, CALL_TIMEOUT).await?;
        let observed = Observed::load(&mut transaction, &self.schema).await?;
        observed.require_same_server(wal_sender)?;
        observed.stored.require_slot_name(&self.config.slot)?;

        // If this relay has seen capture running, it knows a time up to which no event is missing.
        let complete_until = self.health.complete_until();
        let Some(reason) = observed.describe_gap(Some(wal_sender), complete_until.as_deref()) else {
            transaction.rollback().await?;
            return Ok(None);
        };

        // Discard a stored position that does not refer to this server's WAL, as after a restore. Otherwise capture
        // would later resume from it and skip events.
        let position =
            if observed.stored_position_is_valid(wal_sender) { observed.stored.position } else { Position::default() };

        let row =
            Stored { state: CaptureState::Gap, gap_reason: Some(reason.clone()), position, ..observed.stored.clone() };
        row.save(&mut transaction, &self.schema).await?;
        transaction.commit().await?;

        Ok(Some(StoredGap { reason, observed }))
    }

    async fn replace_slot(&self, replication: &mut ReplicationSession, observed: &Observed) -> Result<()> {
        // A slot that was lost through invalidation still exists.
        if observed.slot_exists() {
            replication.drop_slot(&self.config.slot).await?;
        }

        let position = replication.create_slot(&self.config.slot, SlotSnapshot::Discard).await?;
        tracing::warn!(slot = self.config.slot, %position, "replaced the lost slot; later events are retained");
        Ok(())
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.health.record_halt(&CaptureError::refused("the capture task panicked; restart the relay"));
        }
    }
}

/// What the stored state and the slot mean for this relay.
enum Situation {
    /// Events may be missing. Capture stays halted until an operator accepts the gap.
    GapIsStored,
    /// Capture is off, or was set up with other settings than this relay has.
    NotSetUp(CaptureError),
    /// Another relay is streaming.
    SlotIsHeld,
    /// No relay is streaming, so this one should.
    SlotIsFree,
}

impl Situation {
    fn of(observed: &Observed, config: &CaptureConfig) -> Self {
        if observed.stored.state == CaptureState::Gap {
            return Self::GapIsStored;
        }
        if let Err(error) = observed.stored.require_on_and_matching(config) {
            return Self::NotSetUp(error);
        }

        if observed.slot_is_active() { Self::SlotIsHeld } else { Self::SlotIsFree }
    }
}

/// What a relay finds out before it acquires the slot.
struct StreamSettings {
    start: Checkpoint,
    columns_required: ColumnsRequired,
    /// Whether the ordinary connection reaches the server without a transaction pooler in between.
    bypasses_pooler: bool,
}

/// A gap that this relay has just stored.
struct StoredGap {
    reason: String,
    /// The state that showed the gap.
    observed: Observed,
}

/// If the server failed to send a row, adds the command that skips the row's transaction to the message.
fn with_remedy(error: CaptureError) -> CaptureError {
    if !is_decoding_error(&error) {
        return error;
    }

    error.with_hint(
        "if the server cannot send a row, `outbox-relay wal skip --reason unsendable` discards the rest of its \
         transaction",
    )
}
