//! Inserts batches of captured events into `events`, and stores the stream position in the same transaction.
//!
//! The relay that holds the replication slot runs a reader, which decodes the WAL into batches, and a [`Writer`]. For
//! each batch, the writer:
//! 1. Waits until the transactions that wrote the events are visible to other sessions.
//! 2. Inserts the events and moves the position in `capture_position`, but only if that position is unchanged and this
//!    relay still holds the slot. No event can therefore be copied twice.
//! 3. Commits, and returns the batch with a `Checkpoint`: the stored position, and an upper bound on the LSN of that
//!    commit. The reader needs both to advance the slot.
//!
//! Between batches, the writer looks for a gap, repeats the setup checks, and runs source clean-up.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::batch::Batch;
use super::bulk;
use super::checks::{self, Purpose};
use super::cleanup::Cleanup;
use super::config::CaptureConfig;
use super::error::{CALL_TIMEOUT, CaptureError, Result, with_timeout};
use super::field::Field;
use super::health::CaptureHealth;
use super::parts::{Parts, is_caused_by_event};
use super::position::{Checkpoint, Lsn, Position};
use super::replication::WalSender;
use super::state::{Observed, begin_sql};
use crate::db::schema::{SchemaName, filled};
use crate::db::statement;

/// The minimum and maximum interval between checks of the publication and the server settings, and between source
/// clean-ups. Within these limits, the interval is `idle_checkpoint`.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum delay between checks of whether a source transaction has become visible to other sessions.
const MAX_VISIBILITY_PAUSE: Duration = Duration::from_millis(200);

/// The slowest expected write rate. The timeout for storing a batch is extended by its size divided by this rate.
const MIN_BYTES_PER_SECOND: u64 = 1024 * 1024;

/// The half of a stream that writes to the database.
pub(super) struct Writer<'a> {
    conn: &'a mut PgConnection,
    schema: &'a SchemaName,
    config: &'a CaptureConfig,
    /// The server process that streams to this relay, and so holds the slot.
    wal_sender: &'a WalSender,
    health: &'a CaptureHealth,
    cleanup: Cleanup<'a>,
    /// The statement that inserts events and moves the stored position.
    advance_and_insert_sql: Arc<str>,
    /// Whether `conn` bypasses any transaction pooler, so that this statement can be prepared once and kept. Planning
    /// it takes longer than inserting a few events.
    bypasses_pooler: bool,
    /// The latest checkpoint that this writer has stored, or else the one at which it started.
    checkpoint: Checkpoint,
    next_check: Instant,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        conn: &'a mut PgConnection,
        schema: &'a SchemaName,
        config: &'a CaptureConfig,
        wal_sender: &'a WalSender,
        health: &'a CaptureHealth,
        start: Checkpoint,
        bypasses_pooler: bool,
    ) -> Self {
        Self {
            conn,
            schema,
            config,
            wal_sender,
            health,
            advance_and_insert_sql: insert_sql(schema, config, include_str!("sql/advance.sql")),
            cleanup: Cleanup::new(schema, config, health),
            bypasses_pooler,
            checkpoint: start,
            next_check: Instant::now(),
        }
    }

    pub(super) fn position(&self) -> Position {
        self.checkpoint.position
    }

    /// Stores each submitted batch and hands it back empty, until a channel is closed. Runs the checks and source
    /// clean-up in between.
    ///
    /// After an error or cancellation the outcome is unknown. Drop the connection and restart from the stored position.
    pub(super) async fn run(
        &mut self,
        mut submissions: mpsc::Receiver<Submission>,
        receipts: &mpsc::Sender<Receipt>,
    ) -> Result<()> {
        loop {
            self.verify_if_due().await?;
            self.clean_up_if_due().await?;

            let wake_at = match self.cleanup.next_due() {
                Some(next_cleanup) => next_cleanup.min(self.next_check),
                None => self.next_check,
            };
            let Submission { mut batch, end } = match timeout_at(wake_at, submissions.recv()).await {
                Ok(Some(submission)) => submission,
                Ok(None) => return Ok(()),
                Err(_elapsed) => continue,
            };

            self.write(&mut batch, end).await?;
            batch.clear();
            let sent = receipts.send(Receipt { batch, checkpoint: self.checkpoint }).await;
            if sent.is_err() {
                return Ok(());
            }
        }
    }

    async fn verify_if_due(&mut self) -> Result<()> {
        if Instant::now() < self.next_check {
            return Ok(());
        }
        self.verify_state_and_setup().await
    }

    /// Verifies that no other process has moved the stored position, that no events are missing, and that the
    /// configuration is still valid. Also reports the progress to `health`, and schedules the next checks.
    pub(super) async fn verify_state_and_setup(&mut self) -> Result<()> {
        let observed = self.load_verified_state().await?;
        self.health.record_progress(&observed, self.config.idle_checkpoint);

        checks::run(self.conn, self.schema, self.config, &self.wal_sender.application_name, Purpose::Stream)
            .await?
            .require_no_errors()?;

        self.next_check = Instant::now() + self.check_interval();
        Ok(())
    }

    fn check_interval(&self) -> Duration {
        self.config.idle_checkpoint.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
    }

    /// Reads the stored state. Fails if another process has changed it or if events may be missing.
    async fn load_verified_state(&mut self) -> Result<Observed> {
        let observed = Observed::load(self.conn, self.schema).await?;
        observed.require_same_server(self.wal_sender)?;
        observed.stored.require_on_and_matching(self.config)?;
        if observed.stored.position != self.checkpoint.position {
            return Err(superseded());
        }

        observed.require_no_gap(Some(self.wal_sender))?;
        Ok(observed)
    }

    async fn clean_up_if_due(&mut self) -> Result<()> {
        if self.cleanup.next_due().is_none_or(|due| Instant::now() < due) {
            return Ok(());
        }

        // Clean-up must not delete rows during a gap, and one may have opened since the last check.
        self.load_verified_state().await?;
        let interval = self.check_interval();
        self.cleanup.run(self.conn, self.wal_sender, interval).await
    }

    /// Stores the batch and the position `end`, normally in one transaction.
    ///
    /// If the server rejects a value, `Parts` splits the batch into ever smaller ranges, each with its own transaction,
    /// until it has found the event and replaced it with an unpublishable one.
    async fn write(&mut self, batch: &mut Batch, end: Position) -> Result<()> {
        let timeout = CALL_TIMEOUT + Duration::from_secs(batch.size_in_bytes() as u64 / MIN_BYTES_PER_SECOND);

        let mut parts = Parts::of(batch);
        while let Some(range) = parts.next_range() {
            // Only the last range may store `end`. An earlier one moves the position as far as its own last event.
            let position = if range.end == batch.len() { end } else { batch.position_after(&range) };

            match self.write_range(batch, range.clone(), position, timeout).await? {
                Outcome::Committed(checkpoint) => {
                    self.checkpoint = checkpoint;
                    self.health.record_copied(range.len(), batch.count_defects(range));
                    self.health.record_any_relay_streaming_at(position);
                }
                Outcome::EventRejected(error) => parts.halve_or_replace_event(batch, range, &error),
            }
        }
        Ok(())
    }

    /// Stores the events in `range` and the position `to`, in one transaction.
    async fn write_range(
        &mut self,
        batch: &Batch,
        range: Range<usize>,
        to: Position,
        timeout: Duration,
    ) -> Result<Outcome> {
        self.begin_when_visible(batch, timeout).await?;

        match with_timeout(timeout, self.insert_and_commit(batch, range.clone(), to)).await {
            Ok(checkpoint) => Ok(Outcome::Committed(checkpoint)),
            Err(error) if is_caused_by_event(&error, batch, &range) => {
                self.roll_back().await?;
                Ok(Outcome::EventRejected(error))
            }
            // The caller of `run` drops the connection, which ends the transaction.
            Err(error) => Err(error),
        }
    }

    /// Begins a transaction once all source transactions of the batch are visible to other sessions.
    ///
    /// The server can stream a commit before it is visible, and the delay is unbounded while the commit waits for a
    /// synchronous standby. The periodic checks therefore continue during the wait.
    async fn begin_when_visible(&mut self, batch: &Batch, timeout: Duration) -> Result<()> {
        let mut pause = Duration::ZERO;
        loop {
            let snapshot = self.begin(timeout).await?;
            if batch.xids().all(|xid| snapshot.has_finished(xid)) {
                return Ok(());
            }

            self.roll_back().await?;
            self.verify_if_due().await?;
            sleep(pause).await;
            pause = (2 * pause).clamp(Duration::from_millis(1), MAX_VISIBILITY_PAUSE);
        }
    }

    /// Inserts the events in `range`, stores the position `to` and commits the open transaction.
    async fn insert_and_commit(&mut self, batch: &Batch, range: Range<usize>, to: Position) -> Result<Checkpoint> {
        if suits_bulk_insert(batch, &range) {
            self.advance(to).await?;
            self.bulk_insert(batch, range.clone()).await?;
        } else {
            self.advance_and_insert(batch, range.clone(), to).await?;
        }

        // Record the keys of the source rows in this transaction too. Clean-up deletes only rows with a recorded key,
        // so it can never delete one whose event was not committed.
        self.cleanup.record_keys(self.conn, batch, range).await?;

        let commit_lsn_bound = self.commit().await?;
        Ok(Checkpoint { position: to, commit_lsn_bound })
    }

    /// Moves the stored position to `to`.
    async fn advance(&mut self, to: Position) -> Result<()> {
        let no_events = Batch::default();
        self.advance_and_insert(&no_events, 0..0, to).await
    }

    /// Moves the stored position to `to` and inserts the events in `range`, in one statement.
    async fn advance_and_insert(&mut self, batch: &Batch, range: Range<usize>, to: Position) -> Result<()> {
        let sql = Arc::clone(&self.advance_and_insert_sql);
        let query = statement::query(AssertSqlSafe(sql)).persistent(self.bypasses_pooler);

        // The statement changes nothing if the stored position is no longer `from`, if this relay's WAL sender has lost
        // the slot, or if an operator has changed which logical messages are captured.
        let from = self.checkpoint.position;
        let query = batch
            .bind_columns(query, range)
            .bind(from.lsn.to_string())
            .bind(from.items_done)
            .bind(to.lsn.to_string())
            .bind(to.items_done)
            .bind(self.wal_sender.pid)
            .bind(self.wal_sender.server_started)
            .bind(&self.config.message_prefix);

        let result = self.conn.execute(query).await?;
        if result.rows_affected() == 0 {
            return Err(superseded());
        }
        Ok(())
    }

    /// Inserts the events in `range` with `COPY`.
    async fn bulk_insert(&mut self, batch: &Batch, range: Range<usize>) -> Result<()> {
        let mut data = String::with_capacity(batch.size_in_bytes() + range.len() * bulk::ROW_OVERHEAD_BYTES);
        for index in range {
            bulk::encode(&batch.get(index), &mut data);
        }

        let mut copy_in = self.conn.copy_in_raw(&self.schema.sql(include_str!("sql/copy.sql"))).await?;
        copy_in.send(data.as_bytes()).await?;
        copy_in.finish().await?;
        Ok(())
    }

    /// Begins a transaction, and returns its snapshot.
    async fn begin(&mut self, statement_timeout: Duration) -> Result<Snapshot> {
        // A relay that is unresponsive for `lease` loses the slot. The server must then end this transaction too, or
        // its lock on `capture_position` would block the relay that takes over.
        let idle_timeout = self.config.lease;
        let sql = begin_sql(statement_timeout, idle_timeout);

        let snapshot = with_timeout(CALL_TIMEOUT, first_value(self.conn, sql)).await?;
        Snapshot::parse(&snapshot).ok_or_else(|| CaptureError::protocol("invalid snapshot"))
    }

    /// Commits, and returns the end of the flushed WAL, which is at or after that commit.
    async fn commit(&mut self) -> Result<Lsn> {
        let flush_lsn = first_value(self.conn, include_str!("sql/commit.sql").to_owned()).await?;
        flush_lsn.parse()
    }

    async fn roll_back(&mut self) -> Result<()> {
        with_timeout(CALL_TIMEOUT, async { Ok(self.conn.execute("ROLLBACK").await?) }).await?;
        Ok(())
    }
}

/// A batch for the writer to store.
pub(super) struct Submission {
    pub(super) batch: Batch,
    /// The stream position to store with the batch. It can lie beyond the last event.
    pub(super) end: Position,
}

/// The writer's answer to a [`Submission`].
pub(super) struct Receipt {
    /// The emptied batch, for reuse.
    pub(super) batch: Batch,
    pub(super) checkpoint: Checkpoint,
}

/// How a transaction that inserts events has ended.
enum Outcome {
    Committed(Checkpoint),
    /// The server has rejected a value in one of the events, and the transaction is rolled back.
    EventRejected(CaptureError),
}

/// Builds the statement that inserts a batch. `permit_template` is its beginning: a `WITH` query called `permit`, which
/// may also move the stored position. The events are inserted only if that query returns a row.
pub(super) fn insert_sql(schema: &SchemaName, config: &CaptureConfig, permit_template: &str) -> Arc<str> {
    // Events that are due later go to the table `scheduled`. That part is left out unless a table can have such events,
    // so that the relay otherwise needs no privilege on `scheduled`.
    let can_schedule = config.tables.iter().any(|table| table.source(Field::DueAt).is_some());
    let insert_scheduled: Arc<str> =
        if can_schedule { schema.sql(include_str!("sql/insert_scheduled.sql")) } else { Arc::default() };

    let insert_template = schema.sql(include_str!("sql/insert.sql"));
    let replacements = [("{insert_scheduled}", &*insert_scheduled)];
    let insert = filled(&insert_template, &replacements);

    let permit = schema.sql(permit_template);
    format!("{permit}{insert}").into()
}

/// Whether to insert the events in `range` with `COPY`, which pays off only for many events.
fn suits_bulk_insert(batch: &Batch, range: &Range<usize>) -> bool {
    // Binary data doubles in size in the text format of `COPY`.
    let is_mostly_text = batch.binary_size_in_bytes() <= batch.size_in_bytes() / 8;
    // `COPY` cannot divide the events between `events` and `scheduled`.
    range.len() >= bulk::MIN_EVENTS && is_mostly_text && !batch.has_due_times()
}

/// Runs statements in one round trip and returns the first value.
async fn first_value(conn: &mut PgConnection, sql: String) -> Result<String> {
    Ok(conn.fetch_one(sqlx::raw_sql(AssertSqlSafe(sql))).await?.try_get(0)?)
}

/// Returns the error for a writer that another relay or an operator has overtaken.
fn superseded() -> CaptureError {
    CaptureError::unavailable("the capture position or the slot's holder changed")
}

/// A PostgreSQL snapshot, which says which transactions had finished when it was taken.
struct Snapshot {
    /// One past the highest finished transaction ID. No transaction from here on had finished.
    xmax: u32,
    /// The older transactions that were still running.
    running: Vec<u32>,
}

impl Snapshot {
    /// Parses the form `xmin:xmax:running,…`.
    fn parse(text: &str) -> Option<Self> {
        let (_xmin, rest) = text.split_once(':')?;
        let (xmax, running) = rest.split_once(':')?;

        let xmax = stream_xid(xmax)?;
        let running = running.split_terminator(',').map(stream_xid).collect::<Option<_>>()?;
        Some(Self { xmax, running })
    }

    fn has_finished(&self, xid: u32) -> bool {
        precedes(xid, self.xmax) && !self.running.contains(&xid)
    }
}

/// Parses a snapshot's 64-bit transaction ID and keeps the low 32 bits, which are all that the stream has.
fn stream_xid(id: &str) -> Option<u32> {
    let id: u64 = id.parse().ok()?;
    u32::try_from(id & 0xFFFF_FFFF).ok()
}

/// Whether transaction `xid` is older than `other`, allowing for wraparound.
fn precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}

#[cfg(test)]
mod tests {
    use super::Snapshot;

    #[test]
    fn check_for_finished_transactions_handles_transaction_id_wraparound() {
        let wrapped = "4294967290:4294967306:4294967290,4294967301";
        for (snapshot, xid, finished) in [
            ("10:10:", 9, true),
            ("10:10:", 10, false),
            (wrapped, 4_294_967_290, false),
            (wrapped, 4_294_967_291, true),
            (wrapped, 4, true),
            (wrapped, 5, false),
            (wrapped, 10, false),
        ] {
            let has_finished = Snapshot::parse(snapshot).map(|snapshot| snapshot.has_finished(xid));
            assert_eq!(has_finished, Some(finished), "{xid} in {snapshot}");
        }
    }
}
