//! Retention: creates history partitions in advance, drops expired ones and deletes expired dead letters in batches.
//!
//! [`Retention`] does this hourly in a relay. [`purge`] and [`count`] are for an operator who purges the history.
//!
//! A purge cannot be undone, so no relay purges by its own setting alone. Each run states the relay's retention periods
//! in `config_in_force`, and gets the longest ones that relays have stated within a day.
//!
//! # Partitions
//!
//! Two `SECURITY DEFINER` functions create and drop partitions. They have a fixed `search_path` and accept no names.
//! Relays call them under a non-blocking advisory lock.
//!
//! Lock waits end after 100 ms and are retried later, because history writes would queue behind them.
//! `DETACH CONCURRENTLY` is unavailable with a default partition.
//!
//! The default partition ensures that writes never fail for lack of a partition, but attaching a new one scans it under
//! a lock. Below 8 MB, matching rows are moved. Above that, a `NOT VALID` constraint is added and validated separately
//! to avoid the locked scan.
//!
//! Each partition has a primary key, because a logical subscriber needs one to apply a deletion. The partitioned table
//! has none: a dump with `--clean` drops the partitions' keys first, which PostgreSQL refuses for inherited keys.
//!
//! # Expiry
//!
//! Dead letters with `died_at = 'infinity'` never expire. `outbox_retention_age_seconds` should stay below two hours.
//!
//! # Design
//!
//! Dropping a partition is much cheaper than deleting its rows, but requires ownership of the table. The relay's role
//! must not own the tables, because it could then alter pending events. The cost of the two `SECURITY DEFINER`
//! functions is that a compromised relay role can erase history.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use outbox_core::{Backoff, ConfigError, StoreErrorKind};
use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, FromRow, PgConnection, Row as _};
use tokio::time::{Instant, sleep, timeout};

use crate::admin::dead_letters;
use crate::admin::operator::{self, Operator, Selector, micros};
use crate::admin::status::{COUNT_LIMIT, Count, capped};
use crate::db::config::PgConfig;
use crate::db::connect::Connector;
use crate::db::error::QueryError;
use crate::db::lock_wait::LockWait;
use crate::db::schema::SchemaName;
use crate::db::session::{self, Begin};
use crate::db::statement;
use crate::store::PgStore;
use crate::store::admissions::Admissions;

/// The interval between runs. The history, which keeps published events, is partitioned by time. Its partitions are
/// created three days ahead, so a missed run is harmless.
const INTERVAL: Duration = Duration::from_secs(3600);

/// How long the first run waits to learn whether its relay works. Without an answer, it purges nothing.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest period that a relay states, which stands for forever: 36,500 days.
const FOREVER: Duration = Duration::from_secs(36_500 * 86_400);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The number of consecutive failed runs at which a warning is logged. A single failure on a lock conflict is normal.
const WARN_AFTER: u32 = 3;

/// The timeout for one step, which deletes a few megabytes or drops one partition.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for creating a partition. That scans the default partition, which has the rows for which no partition
/// existed, and may hold up to 100 GB.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Added to a server-side timeout to get the client-side timeout.
const NETWORK_MARGIN: Duration = Duration::from_secs(10);

/// The pause between batches of deletes from the default partition or the dead letters, which limits database load.
const BATCH_PAUSE: Duration = Duration::from_millis(100);

/// The reason recorded in `audit`.
const DEAD_LETTERS_REASON: &str = "older than dead_letters.keep";

/// Deletes expired history and dead letters. Several relays can run it; a lock serializes them.
///
/// Enable history with [`PgStore::with_history`](crate::PgStore::with_history). Rows in the default partition expire
/// too.
///
/// If the outbox's relays have different retention periods, the longest applies. A shorter one takes effect a day after
/// the last run with the longer one.
#[derive(Debug)]
pub struct Retention {
    connector: Connector,
    schema: SchemaName,
    /// `None` keeps the history forever.
    history: Option<HistoryPolicy>,
    /// `None` keeps dead letters forever.
    keep_dead_letters: Option<Duration>,
    /// Shows whether the relay stands by. `None` if the job is not tied to one relay.
    admissions: Option<Admissions>,
    progress: Arc<Progress>,
    /// Renders the `BEGIN` of each step, with its timeout.
    begin: Begin,
    /// Consecutive runs that failed.
    failures: u32,
    /// The last error that was logged as a warning.
    last_warning: Option<String>,
}

impl Retention {
    /// Creates a job with no retention limits.
    ///
    /// # Errors
    /// Returns [`ConfigError`] for an invalid value. Does not connect.
    pub fn new(config: &PgConfig) -> Result<Self, ConfigError> {
        Ok(Self {
            connector: config.validated_connector()?.with_purpose("retention"),
            schema: config.schema.clone(),
            history: None,
            keep_dead_letters: None,
            admissions: None,
            progress: Arc::new(Progress::new()),
            begin: Begin::new(&config.schema, LockWait::Unlimited),
            failures: 0,
            last_warning: None,
        })
    }

    /// Keeps published events for `keep`, plus up to one partition. Default: forever.
    #[must_use]
    pub const fn with_history(mut self, keep: Duration, partition: Partition) -> Self {
        self.history = Some(HistoryPolicy { keep, span: partition });
        self
    }

    /// Keeps dead letters for `keep`. Default: forever. Each deleted batch is audited. The relay's role needs the
    /// additional privileges listed by [`missing_dead_letter_privileges`].
    #[must_use]
    pub const fn with_dead_letters(mut self, keep: Duration) -> Self {
        self.keep_dead_letters = Some(keep);
        self
    }

    /// Purges only while the relay of `store` works, and not while it stands by.
    #[doc(hidden)]
    #[must_use]
    pub fn with_store(mut self, store: &PgStore) -> Self {
        self.admissions = Some(store.admissions.clone());
        self
    }

    /// Waits until the relay of [`with_store`](Self::with_store) has joined a route or stands by.
    #[doc(hidden)]
    pub async fn wait_for_relay(&self) {
        if let Some(admissions) = &self.admissions {
            admissions.wait_for_first().await;
        }
    }

    /// Returns a handle that reports the time since the last successful run and the number of rows deleted.
    #[must_use]
    pub fn health(&self) -> RetentionHealth {
        RetentionHealth(Arc::clone(&self.progress))
    }

    /// Runs hourly on a new connection, and retries after failures.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection; each step is a transaction.
    pub async fn run(mut self) -> Infallible {
        let _ = timeout(JOIN_TIMEOUT, self.wait_for_relay()).await;

        loop {
            let is_complete = self.run_once().await;

            let pause = if is_complete { INTERVAL } else { RETRY_BACKOFF.delay(self.failures) };
            // Jitter spreads out relays that started together.
            sleep(pause.mul_f64(0.8 + 0.2 * fastrand::f64())).await;
        }
    }

    /// Runs once on a new connection, and returns whether the run was complete. Repeated failures are logged.
    ///
    /// # Cancel safety
    /// See [`run`](Self::run).
    pub async fn run_once(&mut self) -> bool {
        if let Err(failure) = self.maintain().await {
            self.record_failure(failure);
            return false;
        }

        *self.progress.last_success.lock() = Instant::now();
        self.failures = 0;
        self.last_warning = None;
        true
    }

    /// Counts and logs a failed run.
    fn record_failure(&mut self, failure: RunError) {
        self.failures = self.failures.saturating_add(1);
        match failure {
            RunError::Rejected(error) if self.should_warn(&error) => {
                tracing::warn!(error, "retention cleanup or partition maintenance failed; will retry");
                self.last_warning = Some(error);
            }
            // An outage needs no warning here, because the relay's routes report it.
            RunError::Rejected(error) | RunError::Unavailable(error) => {
                tracing::debug!(error, "retention cleanup failed");
            }
            RunError::Busy => tracing::debug!("another session is maintaining the history; will retry"),
        }
    }

    /// A rejection deserves a warning only once several runs have failed, and not twice in a row for the same error.
    fn should_warn(&self, error: &str) -> bool {
        self.failures >= WARN_AFTER && self.last_warning.as_deref() != Some(error)
    }

    /// Makes one run: purges expired dead letters, creates the missing partitions, and purges expired history.
    async fn maintain(&self) -> Result<(), RunError> {
        let mut conn = self.connector.connect().await.map_err(|error| match error.kind() {
            StoreErrorKind::Unavailable => RunError::Unavailable(error.to_string()),
            _ => RunError::Rejected(error.to_string()),
        })?;
        let now = within(STEP_TIMEOUT, operator::now(&mut conn)).await?;

        // Hold back an error from purging dead letters until the end, so that the history is still maintained.
        let dead_letters_result = match self.keep_dead_letters {
            Some(keep) => self.maintain_dead_letters(&mut conn, now, keep).await,
            None => Ok(()),
        };

        if let Some(HistoryPolicy { keep, span }) = self.history {
            let rows = Rows::History { turns_on: self.is_working() };
            let longest = within(STEP_TIMEOUT, longest_keep(&mut conn, &self.schema, rows, keep)).await?;

            self.create_partitions(&mut conn, span).await?;
            if self.is_working() {
                self.purge_history(&mut conn, cutoff(now, longest)).await?;
            }
        }

        // If the Terminate message is not delivered, the server still detects the closed socket.
        let _ = within(STEP_TIMEOUT, conn.close()).await;
        dead_letters_result
    }

    fn is_working(&self) -> bool {
        self.admissions.as_ref().is_none_or(Admissions::is_working)
    }

    async fn maintain_dead_letters(
        &self,
        conn: &mut PgConnection,
        now: SystemTime,
        keep: Duration,
    ) -> Result<(), RunError> {
        let longest = within(STEP_TIMEOUT, longest_keep(conn, &self.schema, Rows::DeadLetters, keep)).await?;
        if self.is_working() {
            self.purge_dead_letters(conn, cutoff(now, longest)).await?;
        }
        Ok(())
    }

    async fn purge_dead_letters(&self, conn: &mut PgConnection, before: SystemTime) -> Result<(), RunError> {
        let selector = Selector { before: Some(before), ..Selector::default() };
        let operator = Operator { os_user: None, reason: Some(DEAD_LETTERS_REASON.to_owned()) };

        let mut after_id = 0;
        loop {
            let discard = dead_letters::discard(conn, &self.schema, &selector, &operator, after_id);
            let changed = within(STEP_TIMEOUT, discard).await?;

            self.progress.purged_dead_letters.fetch_add(changed.affected, Relaxed);
            if changed.affected > 0 {
                tracing::info!(events = changed.affected, "deleted expired dead letters");
            }

            let Some(next) = changed.next else { return Ok(()) };
            after_id = next;
            sleep(BATCH_PAUSE).await;
        }
    }

    /// Creates the missing partitions, each in a transaction of its own.
    async fn create_partitions(&self, conn: &mut PgConnection, span: Partition) -> Result<(), RunError> {
        loop {
            let step = async {
                self.begin_locked(conn, SCAN_TIMEOUT).await?;
                let sql = AssertSqlSafe(self.schema.sql(include_str!("sql/history_extend.sql")));
                let may_need_more: bool =
                    statement::query_scalar(sql).bind(span == Partition::Month).fetch_one(&mut *conn).await?;
                commit(conn).await?;
                Ok::<_, RunError>(may_need_more)
            };

            let may_need_more = within(SCAN_TIMEOUT, step).await?;
            if !may_need_more {
                return Ok(());
            }
        }
    }

    /// Purges the expired history. Each transaction drops one partition, or deletes a batch from the default partition.
    async fn purge_history(&self, conn: &mut PgConnection, before: SystemTime) -> Result<(), RunError> {
        // The disk page of the default partition at which the next batch starts.
        let mut next_page = Some(0);
        while let Some(page) = next_page {
            let step = async {
                self.begin_locked(conn, STEP_TIMEOUT).await?;
                let purged = purge_batch(conn, &self.schema, before, page).await?;
                commit(conn).await?;
                Ok::<_, RunError>(purged)
            };

            let purged = within(STEP_TIMEOUT, step).await?;
            self.progress.purged_events.fetch_add(purged.events, Relaxed);

            next_page = purged.next;
            if let Some(partition) = purged.partition {
                tracing::info!(partition, events = purged.events, "dropped an expired history partition");
            } else if next_page.is_some() {
                sleep(BATCH_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Begins a transaction with `limit` as its statement timeout, and takes the advisory lock that
    /// lets only one relay at a time change the history's partitions.
    async fn begin_locked(&self, conn: &mut PgConnection, limit: Duration) -> Result<(), RunError> {
        conn.execute(sqlx::raw_sql(AssertSqlSafe(self.begin.sql(limit)))).await?;

        let try_lock = statement::query_scalar(include_str!("sql/history_lock.sql")).bind(self.schema.as_str());
        let has_lock: bool = try_lock.fetch_one(&mut *conn).await?;
        if !has_lock {
            commit(conn).await?;
            return Err(RunError::Busy);
        }
        Ok(())
    }
}

/// How the history is maintained.
#[derive(Debug, Clone, Copy)]
struct HistoryPolicy {
    /// How long published events are kept.
    keep: Duration,
    /// The time that each new partition covers.
    span: Partition,
}

/// The rows that a retention period is for.
#[derive(Debug, Clone, Copy)]
enum Rows {
    /// Published events. With `turns_on`, all relays also start to record them.
    History { turns_on: bool },
    /// The outbox's dead letters.
    DeadLetters,
    /// A consumer's entries in the inbox.
    Inbox,
}

/// The time span of a history partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Partition {
    /// One UTC day.
    #[default]
    Day,
    /// One month. Uses fewer tables, but keeps events for up to a month longer.
    Month,
}

/// The progress of a [`Retention`]. Cheap to clone; never queries the database.
#[derive(Debug, Clone)]
pub struct RetentionHealth(Arc<Progress>);

impl RetentionHealth {
    /// Returns the time since the last successful run, or since creation. More than two hours indicates a problem.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.0.last_success.lock().elapsed()
    }

    /// Returns how many published events have been deleted from the history. The number is estimated for a partition
    /// with more than [`COUNT_LIMIT`] rows.
    #[must_use]
    pub fn published(&self) -> u64 {
        self.0.purged_events.load(Relaxed)
    }

    /// Returns the number of dead letters deleted.
    #[must_use]
    pub fn dead_letters(&self) -> u64 {
        self.0.purged_dead_letters.load(Relaxed)
    }
}

#[derive(Debug)]
struct Progress {
    /// When the last successful run ended.
    last_success: Mutex<Instant>,
    /// The number of published events deleted from the history.
    purged_events: AtomicU64,
    purged_dead_letters: AtomicU64,
}

impl Progress {
    fn new() -> Self {
        Self {
            last_success: Mutex::new(Instant::now()),
            purged_events: AtomicU64::new(0),
            purged_dead_letters: AtomicU64::new(0),
        }
    }
}

/// The reason why a run failed.
#[derive(Debug)]
enum RunError {
    /// The server refused the connection or a statement.
    Rejected(String),
    /// The server could not be reached, or did not respond in time.
    Unavailable(String),
    /// Another session holds the lock on the partitions. That session's relay may crash or have crashed before
    /// finishing the work, so this run must be retried.
    Busy,
}

impl From<sqlx::Error> for RunError {
    fn from(error: sqlx::Error) -> Self {
        match error {
            sqlx::Error::Database(error) => Self::Rejected(error.message().to_owned()),
            error => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<QueryError> for RunError {
    fn from(error: QueryError) -> Self {
        error.into_driver_error().into()
    }
}

/// States this relay's retention period, and returns the longest one of all relays.
async fn longest_keep(
    conn: &mut PgConnection,
    schema: &SchemaName,
    rows: Rows,
    keep: Duration,
) -> sqlx::Result<Duration> {
    let (name, turns_history_on) = match rows {
        Rows::History { turns_on } => ("history", turns_on),
        Rows::DeadLetters => ("dead_letters", false),
        Rows::Inbox => ("inbox", false),
    };

    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/retention_state.sql"))))
        .bind(name)
        .bind(keep.min(FOREVER).as_secs().cast_signed())
        .bind(FOREVER.as_secs().cast_signed())
        .bind(turns_history_on);

    let begin = Begin::new(schema, LockWait::Unlimited).sql(STEP_TIMEOUT);
    let mut transaction = conn.begin_with(AssertSqlSafe(begin)).await?;
    let seconds: i64 = transaction.fetch_one(query).await?.try_get(0)?;
    transaction.commit().await?;

    let longest = Duration::from_secs(seconds.unsigned_abs());
    if longest > keep {
        tracing::info!(rows = name, "another relay has had a longer retention within a day, so that applies");
    }
    Ok(longest.max(keep))
}

/// States how long a replica keeps the inbox entries of the consumer whose local queue is in `schema`. Returns the
/// longest period of all replicas.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn longest_inbox_keep(
    conn: &mut PgConnection,
    schema: &SchemaName,
    keep: Duration,
) -> Result<Duration, QueryError> {
    Ok(longest_keep(conn, schema, Rows::Inbox, keep).await?)
}

/// Returns the time before which rows have expired.
fn cutoff(now: SystemTime, keep: Duration) -> SystemTime {
    now.checked_sub(keep).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Runs a step whose server-side timeout is `limit`.
async fn within<T, E: Into<RunError>>(
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, RunError> {
    match timeout(limit + NETWORK_MARGIN, step).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(RunError::Unavailable(format!("no response within {limit:?}"))),
    }
}

async fn commit(conn: &mut PgConnection) -> sqlx::Result<()> {
    conn.execute(sqlx::raw_sql("COMMIT")).await?;
    Ok(())
}

/// Purges one batch of the history, in the caller's transaction.
async fn purge_batch(
    conn: &mut PgConnection,
    schema: &SchemaName,
    before: SystemTime,
    page: i64,
) -> Result<Purged, sqlx::Error> {
    // PostgreSQL page numbers are 32-bit.
    let page = page.clamp(0, u32::MAX.into());

    statement::query_as(AssertSqlSafe(schema.sql(include_str!("sql/history_purge.sql"))))
        .bind(micros(before))
        .bind(page)
        .fetch_one(conn)
        .await
}

/// Deletes one batch of history published before `before`, starting at `page` (initially 0). A partition that spans the
/// cutoff is kept. Writes an audit record if anything was deleted.
///
/// # Errors
/// Returns the database error, with SQLSTATE 55P03 if the history is in use. Nothing was changed, unless the connection
/// was lost during commit.
pub async fn purge(
    conn: &mut PgConnection,
    schema: &SchemaName,
    before: SystemTime,
    operator: &Operator,
    page: i64,
) -> Result<Purged, QueryError> {
    let mut transaction = operator::begin(conn, schema).await?;
    let purged = purge_batch(&mut transaction, schema, before, page).await?;

    if purged.events > 0 || purged.partition.is_some() {
        let selector = Selector { before: Some(before), ..Selector::default() };
        operator::audit(&mut transaction, schema, "purge", &selector, operator, purged.events).await?;
    }

    transaction.commit().await?;
    Ok(purged)
}

/// The result of one [`purge`] step.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Purged {
    /// The name of the dropped partition, if any.
    pub partition: Option<String>,
    /// The number of events deleted, estimated above [`COUNT_LIMIT`].
    #[sqlx(try_from = "i64")]
    pub events: u64,
    /// The `page` argument for the next call to `purge`, or `None` if the purge is complete.
    pub next: Option<i64>,
}

/// Counts what [`purge`] would remove, up to [`COUNT_LIMIT`].
///
/// # Errors
/// Returns the database error.
pub async fn count(conn: &mut PgConnection, schema: &SchemaName, before: SystemTime) -> Result<Count, QueryError> {
    // One row beyond the limit shows that the count is not exact.
    let max_rows = COUNT_LIMIT.cast_signed() + 1;
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/history_count_expired.sql"))))
        .bind(micros(before))
        .bind(max_rows);
    let (rows,) = session::fetch_one(conn, query).await?;
    Ok(capped(rows))
}

/// Returns the statements that give this role the privileges that it lacks for [`Retention::with_history`]. Reads only
/// the catalog.
///
/// # Errors
/// Returns the database error.
pub async fn missing_history_privileges(
    conn: &mut PgConnection,
    schema: &SchemaName,
) -> Result<Vec<String>, QueryError> {
    Ok(missing_privileges(conn, schema, include_str!("sql/history_rights.sql")).await?)
}

/// Returns the statements that give this role the privileges that it lacks for [`Retention::with_dead_letters`].
///
/// # Errors
/// Returns the database error.
pub async fn missing_dead_letter_privileges(
    conn: &mut PgConnection,
    schema: &SchemaName,
) -> Result<Vec<String>, QueryError> {
    Ok(missing_privileges(conn, schema, include_str!("sql/dead_letters_rights.sql")).await?)
}

async fn missing_privileges(
    conn: &mut PgConnection,
    schema: &SchemaName,
    sql: &'static str,
) -> sqlx::Result<Vec<String>> {
    let rows = session::fetch_all(conn, statement::query(sql).bind(schema.as_str())).await?;
    Ok(rows.into_iter().map(|(statement,)| statement).collect())
}
