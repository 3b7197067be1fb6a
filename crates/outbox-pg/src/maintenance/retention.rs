//! How long published events and dead letters are kept. Partitions of the history are made ahead, and dropped when they are
//! old; dead letters are deleted in small batches.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use outbox_core::ConfigError;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};
use tokio::time::{Instant, sleep, timeout};

use crate::admin::dead_letters;
use crate::admin::operator::{self, Operator, Selector, micros};
use crate::admin::status::{COUNT_LIMIT, Count, capped};
use crate::db::config::PgConfig;
use crate::db::connect::Connector;
use crate::db::schema::SchemaName;
use crate::db::session::{self, Begin};

/// Between two rounds. Partitions are made three days ahead.
const INTERVAL: Duration = Duration::from_secs(3600);

/// The first and the longest pause after something stood in the way, such as a long query over the history.
const TRY_AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// So many failures in a row are logged: a short query that holds a lock is no trouble.
const WARN_AFTER: u32 = 3;

/// The longest time for one step, a few megabytes or a partition.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The same where a large default partition has to be looked through: a hundred gigabytes.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// On top of the limits that the server keeps.
const NETWORK_MARGIN: Duration = Duration::from_secs(10);

/// Between two pieces of the default partition or of the dead letters, so that deletions are no burden.
const BATCH_PAUSE: Duration = Duration::from_millis(100);

/// Why dead letters went, as the table `audit` tells it.
const DEAD_LETTERS_REASON: &str = "older than dead_letters.keep";

/// What is dropped at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Partition {
    /// A day, by UTC.
    #[default]
    Day,
    /// A month: fewer tables, kept for up to a month longer.
    Month,
}

/// Removes what is older than it is kept, for all relays: one at a time does it.
///
/// A relay keeps copies of published events with [`PgStore::with_history`](crate::PgStore::with_history). Without partitions
/// they are in the default one, and are deleted from there.
#[derive(Debug)]
pub struct Retention {
    connector: Connector,
    schema: SchemaName,
    history: Option<(Duration, Partition)>,
    dead_letters: Option<Duration>,
    progress: Arc<Progress>,
    begin: Begin,
    failures: u32,
    logged: Option<String>,
}

#[derive(Debug)]
struct Progress {
    done: Mutex<Instant>,
    published: AtomicU64,
    dead_letters: AtomicU64,
}

/// A handle on what a [`Retention`] has done; cheap to clone and to ask, never touches the database.
#[derive(Debug, Clone)]
pub struct RetentionHealth(Arc<Progress>);

impl RetentionHealth {
    /// How long ago its last whole round ended, or it was made. More than some two hours: something stands in the way.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.0.done().elapsed()
    }

    /// Published events that it has removed; of whole partitions above [`COUNT_LIMIT`] the server's estimate.
    #[must_use]
    pub fn published(&self) -> u64 {
        self.0.published.load(Relaxed)
    }

    /// Dead letters that it has removed.
    #[must_use]
    pub fn dead_letters(&self) -> u64 {
        self.0.dead_letters.load(Relaxed)
    }
}

impl Progress {
    fn done(&self) -> MutexGuard<'_, Instant> {
        // A panic while it was locked leaves a time all the same.
        self.done.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one step has removed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Purged {
    /// The partition that was dropped, if it was one.
    pub partition: Option<String>,
    /// So many events; above [`COUNT_LIMIT`] the server's estimate.
    pub events: u64,
    /// Where the next step begins, `None` when nothing is left.
    pub next: Option<i64>,
}

/// What ended a round.
#[derive(Debug)]
enum Failure {
    Rejected(String),
    Unavailable(String),
}

impl Retention {
    /// Removes nothing yet.
    ///
    /// # Errors
    /// [`ConfigError`] when a value can't be used. Nothing is connected yet.
    pub fn new(config: &PgConfig) -> Result<Self, ConfigError> {
        let (connector, schema) = (config.validated_connector()?, config.schema.clone());
        let (published, dead_letters) = (AtomicU64::new(0), AtomicU64::new(0));
        let progress = Arc::new(Progress { done: Mutex::new(Instant::now()), published, dead_letters });
        let begin = Begin::new(&schema);
        Ok(Self { connector, schema, history: None, dead_letters: None, progress, begin, failures: 0, logged: None })
    }

    /// Keeps published events for so long, and up to one partition longer. Default: for ever.
    #[must_use]
    pub const fn with_history(mut self, keep: Duration, partition: Partition) -> Self {
        self.history = Some((keep, partition));
        self
    }

    /// Keeps dead letters for so long after they were given up. The relay's role needs rights for that which it has not by
    /// itself: [`missing_rights_to_dead_letters`] tells them. Each batch that is deleted leaves a row in `audit`. Default:
    /// for ever.
    #[must_use]
    pub const fn with_dead_letters(mut self, keep: Duration) -> Self {
        self.dead_letters = Some(keep);
        self
    }

    /// Tells what it has done.
    #[must_use]
    pub fn health(&self) -> RetentionHealth {
        RetentionHealth(Arc::clone(&self.progress))
    }

    /// Does a round each hour for ever, over a connection that it closes in between. Outages of the database don't end it.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection; each step is a transaction.
    pub async fn run(mut self) -> Infallible {
        let (first, longest) = TRY_AGAIN;
        let mut after_failure = first;
        loop {
            let mut pause = after_failure;
            match self.round().await {
                Ok(()) => {
                    *self.progress.done() = Instant::now();
                    (self.failures, self.logged, pause, after_failure) = (0, None, INTERVAL, first);
                }
                Err(failure) => {
                    self.log_failure(failure);
                    after_failure = (2 * after_failure).min(longest);
                }
            }
            // Relays that were started together need not come together.
            sleep(pause.mul_f64(0.8 + 0.2 * fastrand::f64())).await;
        }
    }

    fn log_failure(&mut self, failure: Failure) {
        self.failures = self.failures.saturating_add(1);
        match failure {
            Failure::Rejected(error) if self.failures >= WARN_AFTER && self.logged.as_ref() != Some(&error) => {
                tracing::warn!(error, "retention cleanup or partition maintenance failed; will retry");
                self.logged = Some(error);
            }
            // An outage is told by the routes.
            Failure::Rejected(error) | Failure::Unavailable(error) => {
                tracing::debug!(error, "what is old is not removed");
            }
        }
    }

    async fn round(&self) -> Result<(), Failure> {
        let mut conn = self.connector.connect().await.map_err(|error| match error.kind() {
            outbox_core::StoreErrorKind::Unavailable => Failure::Unavailable(error.to_string()),
            _ => Failure::Rejected(error.to_string()),
        })?;
        let now = within(STEP_TIMEOUT, operator::now(&mut conn)).await?;
        // What stands in the way of one holds up the other no longer than a round.
        let letters = match self.dead_letters {
            Some(keep) => self.dead_letters(&mut conn, now.checked_sub(keep).unwrap_or(SystemTime::UNIX_EPOCH)).await,
            None => Ok(()),
        };
        if let Some((keep, partition)) = self.history {
            while within(SCAN_TIMEOUT, self.extend(&mut conn, partition)).await? {}
            self.published(&mut conn, now.checked_sub(keep).unwrap_or(SystemTime::UNIX_EPOCH)).await?;
        }
        // The server notices the closed socket if the goodbye does not arrive.
        let _ = within(STEP_TIMEOUT, conn.close()).await;
        letters
    }

    async fn dead_letters(&self, conn: &mut PgConnection, before: SystemTime) -> Result<(), Failure> {
        let selector = Selector { before: Some(before), ..Selector::default() };
        let operator = Operator { os_user: None, reason: Some(DEAD_LETTERS_REASON.to_owned()) };
        let mut next = Some(0);
        while let Some(after) = next {
            let discard = dead_letters::discard(conn, &self.schema, &selector, &operator, after);
            let changed = within(STEP_TIMEOUT, discard).await?;
            self.progress.dead_letters.fetch_add(changed.affected, Relaxed);
            if changed.affected > 0 {
                tracing::info!(events = changed.affected, "deleted expired dead letters");
            }
            next = changed.next;
            if next.is_some() {
                sleep(BATCH_PAUSE).await;
            }
        }
        Ok(())
    }

    async fn published(&self, conn: &mut PgConnection, before: SystemTime) -> Result<(), Failure> {
        let mut next = Some(0);
        while let Some(page) = next {
            let purged = within(STEP_TIMEOUT, self.purge(conn, before, page)).await?;
            self.progress.published.fetch_add(purged.events, Relaxed);
            next = purged.next;
            if let Some(partition) = purged.partition {
                tracing::info!(partition, events = purged.events, "dropped an expired history partition");
            } else if next.is_some() {
                sleep(BATCH_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Whether there may be more to do.
    async fn extend(&self, conn: &mut PgConnection, partition: Partition) -> Result<bool, sqlx::Error> {
        let mut more = false;
        if self.try_lock(conn, SCAN_TIMEOUT).await? {
            let extend = self.schema.sql(include_str!("sql/history_extend.sql"));
            let extend = sqlx::query_scalar(AssertSqlSafe(extend)).persistent(false);
            more = extend.bind(partition == Partition::Month).fetch_one(&mut *conn).await?;
        }
        conn.execute(sqlx::raw_sql("COMMIT")).await?;
        Ok(more)
    }

    async fn purge(&self, conn: &mut PgConnection, before: SystemTime, page: i64) -> Result<Purged, sqlx::Error> {
        let mut purged = Purged { partition: None, events: 0, next: None };
        if self.try_lock(conn, STEP_TIMEOUT).await? {
            purged = remove(conn, &self.schema, before, page).await?;
        }
        conn.execute(sqlx::raw_sql("COMMIT")).await?;
        Ok(purged)
    }

    /// Begins a transaction and returns whether it got the maintenance lock.
    async fn try_lock(&self, conn: &mut PgConnection, limit: Duration) -> Result<bool, sqlx::Error> {
        conn.execute(sqlx::raw_sql(AssertSqlSafe(self.begin.sql(limit)))).await?;
        let turn = sqlx::query_scalar(include_str!("sql/history_turn.sql")).persistent(false);
        turn.bind(self.schema.as_str()).fetch_one(conn).await
    }
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, sqlx::Error>>) -> Result<T, Failure> {
    match timeout(limit + NETWORK_MARGIN, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(sqlx::Error::Database(error))) => Err(Failure::Rejected(error.message().to_owned())),
        Ok(Err(error)) => Err(Failure::Unavailable(error.to_string())),
        Err(_) => Err(Failure::Unavailable(format!("no answer within {limit:?}"))),
    }
}

async fn remove(
    conn: &mut PgConnection,
    schema: &SchemaName,
    before: SystemTime,
    page: i64,
) -> Result<Purged, sqlx::Error> {
    // Nothing lies beyond: PostgreSQL numbers a table's pages with 32 bits.
    let page = page.clamp(0, u32::MAX.into());
    let sql = schema.sql(include_str!("sql/history_purge.sql"));
    let removing = sqlx::query_as(AssertSqlSafe(sql)).persistent(false).bind(micros(before)).bind(page);
    let (partition, events, next): (Option<String>, i64, Option<i64>) = removing.fetch_one(conn).await?;
    Ok(Purged { partition, events: events.unsigned_abs(), next })
}

/// As an operator: removes a piece of what was published before a time, from page 0 on. Of a partition that only began
/// before it nothing is removed. Writes a row of `audit` if there was something.
///
/// # Errors
/// What the database said; then nothing was changed, unless the connection was lost. SQLSTATE 55P03: somebody reads it.
pub async fn purge(
    conn: &mut PgConnection,
    schema: &SchemaName,
    before: SystemTime,
    operator: &Operator,
    page: i64,
) -> Result<Purged, sqlx::Error> {
    let mut transaction = operator::begin(conn, schema).await?;
    let purged = remove(&mut transaction, schema, before, page).await?;
    if purged.events > 0 || purged.partition.is_some() {
        let selector = Selector { before: Some(before), ..Selector::default() };
        operator::audit(&mut transaction, schema, "purge", &selector, operator, purged.events).await?;
    }
    transaction.commit().await?;
    Ok(purged)
}

/// Counts what [`purge`] would remove, up to [`COUNT_LIMIT`].
///
/// # Errors
/// What the database said.
pub async fn count(conn: &mut PgConnection, schema: &SchemaName, before: SystemTime) -> Result<Count, sqlx::Error> {
    let sql = schema.sql(include_str!("sql/history_old.sql"));
    let query = sqlx::query(AssertSqlSafe(sql)).bind(micros(before)).bind(COUNT_LIMIT.cast_signed() + 1);
    session::fetch_one(conn, query).await.map(|(rows,)| capped(rows))
}

/// The statements that give this role what [`Retention::with_history`] needs and it lacks. Reads the catalog only.
///
/// # Errors
/// What the database said.
pub async fn missing_rights(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<String>, sqlx::Error> {
    missing(conn, schema, include_str!("sql/history_rights.sql")).await
}

/// The same for [`Retention::with_dead_letters`].
///
/// # Errors
/// What the database said.
pub async fn missing_rights_to_dead_letters(
    conn: &mut PgConnection,
    schema: &SchemaName,
) -> Result<Vec<String>, sqlx::Error> {
    missing(conn, schema, include_str!("sql/dead_letters_rights.sql")).await
}

async fn missing(conn: &mut PgConnection, schema: &SchemaName, sql: &'static str) -> Result<Vec<String>, sqlx::Error> {
    let rows = session::fetch_all(conn, sqlx::query(sql).bind(schema.as_str())).await?;
    Ok(rows.into_iter().map(|(grant,)| grant).collect())
}
