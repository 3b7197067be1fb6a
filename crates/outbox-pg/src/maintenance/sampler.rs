//! Samples an outbox's gauges in the background, so that a metrics scrape reads them from memory.
//!
//! Each sample takes one read-only transaction with a query for each gauge. [`Figures`] holds the gauges of one sample.
//! If the server rejects one query, only its gauges are missing. If the connection fails, the sample has the gauges
//! read until then.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::ConfigError;
use sqlx::{AssertSqlSafe, Connection as _, FromRow, PgConnection};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::admin::check;
use crate::admin::operator::Micros;
use crate::admin::routes::{self, Routing};
use crate::admin::status::{self, Count, Pending};
use crate::db::cache::Connections;
use crate::db::config::PgConfig;
use crate::db::connect::Connector;
use crate::db::error::QueryError;
use crate::db::primary::{self, CheckTimer};
use crate::db::schema::SchemaName;
use crate::db::{dedicated, session, statement};
use crate::layout::{self, Layout};

/// The sampling interval, which matches a typical scrape interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);

/// An idle connection that does not respond within this time is replaced.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for one sample, which has about ten queries. Any six of them can reach their 2 s statement timeout and
/// still leave 2 s for the rest.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(14);

/// Every fourth sample counts the pending events from row ID zero.
///
/// The other samples start at the first pending ID of the previous one, to skip deleted rows that are not yet vacuumed.
/// They miss an event that commits late with a lower ID, but a full count finds it within a minute. They also keep the
/// previous counts by type, if [`is_held_up_as_before`].
const FULL_COUNT_EVERY: u32 = 4;

/// The pending events are counted by type only if the oldest of them is older than this.
const NORMAL_AGE: Duration = Duration::from_secs(10);

/// The maximum number of writing transactions that one sample inspects.
const MAX_WRITERS: i64 = 1_000;

/// Samples database gauges every 15 s on a dedicated connection.
#[derive(Debug)]
pub struct Sampler {
    connector: Connector,
    /// Paces the checks of whether the database's address leads to another server.
    address_check: CheckTimer,
    /// The relay's connections. If set, each sample borrows one of them, and there is no dedicated connection.
    shared_connections: Option<Arc<Connections>>,
    schema: SchemaName,
    latest: watch::Sender<Figures>,
    samples_taken: u32,
    /// The row ID above which the next sample counts pending events, unless it makes a full count.
    count_pending_above_id: i64,
    writers: Writers,
    /// The first query error of the previous sample, so that it is not logged again.
    logged_error: Option<String>,
}

impl Sampler {
    /// Creates a sampler.
    ///
    /// # Errors
    /// Returns [`ConfigError`] for an invalid value. Does not connect.
    pub fn new(config: &PgConfig) -> Result<Self, ConfigError> {
        Ok(Self {
            connector: config.validated_connector()?.with_purpose("metrics"),
            address_check: CheckTimer::new(),
            shared_connections: None,
            schema: config.schema.clone(),
            latest: watch::Sender::default(),
            samples_taken: 0,
            count_pending_above_id: 0,
            writers: Writers::default(),
            logged_error: None,
        })
    }

    pub(crate) fn borrowing_from(mut self, shared: Arc<Connections>) -> Self {
        self.shared_connections = Some(shared);
        self
    }

    /// Returns a handle to the latest sample.
    #[must_use]
    pub fn latest(&self) -> LatestFigures {
        LatestFigures(self.latest.subscribe())
    }

    /// Samples until dropped, reconnecting after outages.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection; handles then return empty samples.
    pub async fn run(mut self) -> Infallible {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut connection = None;
        loop {
            ticks.tick().await;

            let mut figures = Figures::default();
            let sampled = match self.shared_connections.clone() {
                Some(shared) => self.sample_shared(&shared, &mut figures).await,
                None => self.sample_dedicated(&mut connection, &mut figures).await,
            };
            if let Err(error) = sampled {
                // Log at debug level, because the routes already warn about database outages.
                tracing::debug!(error, "database sampling failed");
            }

            self.latest.send_replace(figures);
        }
    }

    /// Takes a sample on the dedicated connection, which `idle` keeps between successful samples.
    async fn sample_dedicated(&mut self, idle: &mut Option<PgConnection>, figures: &mut Figures) -> Result<(), String> {
        let mut connection = self.reuse_or_connect(idle.take()).await?;
        with_timeout(self.sample(&mut connection, figures)).await?;
        *idle = Some(connection);
        Ok(())
    }

    /// Takes a sample on one of the `shared` connections, which is reused only if the sample succeeds.
    async fn sample_shared(&mut self, shared: &Connections, figures: &mut Figures) -> Result<(), String> {
        // Periodic tasks take turns, so that one idle connection serves them all.
        let _turn = shared.wait_for_turn().await;

        // `_slot` counts the connection as in use.
        let (mut borrowed, _slot) = shared.checkout(Some(&self.schema)).await.map_err(|error| error.to_string())?;

        with_timeout(self.sample(&mut borrowed.connection, figures)).await?;
        shared.keep(borrowed); // makes it an idle connection again
        Ok(())
    }

    /// Reuses the previous connection if it responds and the address still leads to its server. The server or a pooler
    /// may have closed it while idle.
    async fn reuse_or_connect(&self, idle: Option<PgConnection>) -> Result<PgConnection, String> {
        if let Some(mut idle) = idle
            && let Ok(Ok(peer)) = timeout(PING_TIMEOUT, primary::identify(&mut idle)).await
            && !self.address_check.finds_moved(&self.connector, peer.id).await
        {
            return Ok(idle);
        }

        dedicated::connect_lasting(&self.connector).await.map_err(|error| error.to_string())
    }

    /// Takes one sample in a single transaction. Each query on the outbox's tables goes through `db::session`, which
    /// gives it a savepoint, so that a failed one does not abort the others.
    async fn sample(&mut self, conn: &mut PgConnection, figures: &mut Figures) -> Result<(), sqlx::Error> {
        let is_full_count = self.samples_taken.is_multiple_of(FULL_COUNT_EVERY);
        self.samples_taken = self.samples_taken.wrapping_add(1);
        let mut errors = QueryErrors::default();

        let mut tx = conn.begin_with(include_str!("sql/sample_begin.sql")).await?;
        self.read_events(&mut tx, is_full_count, figures, &mut errors).await?;
        self.read_transactions(&mut tx, figures, &mut errors).await?;
        self.read_deployment(&mut tx, figures, &mut errors).await?;
        #[cfg(feature = "wal")]
        self.read_capture(&mut tx, figures, &mut errors).await?;
        tx.rollback().await?;

        self.log_if_changed(errors.first);
        Ok(())
    }

    /// Counts the events in each state. Also sets where the next sample starts to count the pending ones.
    async fn read_events(
        &mut self,
        tx: &mut PgConnection,
        is_full_count: bool,
        figures: &mut Figures,
        errors: &mut QueryErrors,
    ) -> sqlx::Result<()> {
        let above_id = if is_full_count { 0 } else { self.count_pending_above_id };
        figures.pending = errors.tolerate(status::pending(tx, &self.schema, above_id).await)?;
        if let Some(Pending { first: Some(first), .. }) = figures.pending {
            self.count_pending_above_id = first.saturating_sub(1);
        }

        figures.overdue = errors.tolerate(status::overdue(tx, &self.schema).await)?;
        figures.retries = errors.tolerate(status::retries(tx, &self.schema).await)?;
        figures.dead_letters = errors.tolerate(status::dead_letters(tx, &self.schema).await)?;

        let oldest_age = figures.pending.and_then(|pending| pending.oldest_age);
        let is_behind = oldest_age.is_some_and(|age| age > NORMAL_AGE);
        let keeps_backlog = !is_full_count && is_held_up_as_before(figures, &self.latest.borrow());
        if keeps_backlog {
            figures.backlog.clone_from(&self.latest.borrow().backlog);
        } else if is_behind {
            let estimate = errors.tolerate(routes::estimate_backlog(tx, &self.schema).await)?;
            figures.backlog = estimate.map(|(groups, _is_exact)| groups).unwrap_or_default();
        }
        Ok(())
    }

    /// Looks for old transactions that write events or hold back vacuum.
    async fn read_transactions(
        &mut self,
        tx: &mut PgConnection,
        figures: &mut Figures,
        errors: &mut QueryErrors,
    ) -> sqlx::Result<()> {
        if let Some(writers) = errors.tolerate(list_writers(tx, &self.schema).await)? {
            figures.oldest_writer_age = Some(self.writers.observe(writers, Instant::now()));
        }

        if let Some(vacuum) = errors.tolerate(read_vacuum(tx, &self.schema).await)? {
            figures.oldest_xmin_age = Some(vacuum.oldest_xmin_age);
            figures.dead_rows = Some(vacuum.dead_rows);
        }
        Ok(())
    }

    /// Reads the routes, their relays and the layout of the tables.
    async fn read_deployment(
        &self,
        tx: &mut PgConnection,
        figures: &mut Figures,
        errors: &mut QueryErrors,
    ) -> sqlx::Result<()> {
        figures.routing = errors.tolerate(routes::list(tx, &self.schema).await)?;
        figures.published_per_minute = figures.routing.as_ref().map(Routing::published_per_minute);

        if figures.routing.as_ref().is_some_and(Routing::keeps_history) {
            let warnings = errors.tolerate(check::partition_publications(tx, &self.schema).await)?;
            figures.partition_publications = warnings.unwrap_or_default();
        }

        figures.layout = errors.tolerate(layout::read(tx, &self.schema).await)?.unwrap_or_default();
        Ok(())
    }

    #[cfg(feature = "wal")]
    async fn read_capture(
        &self,
        tx: &mut PgConnection,
        figures: &mut Figures,
        errors: &mut QueryErrors,
    ) -> sqlx::Result<()> {
        let may_read = errors.tolerate(may_read_capture(tx, &self.schema).await)?.unwrap_or(false);
        if !may_read {
            return Ok(());
        }

        // `tolerate` takes only sqlx errors. This is the last query, so even a failed connection is only recorded.
        match crate::wal::status(tx, &self.schema).await {
            Ok(status) => figures.capture = Some(status),
            Err(error) => errors.record(&error),
        }
        Ok(())
    }

    fn log_if_changed(&mut self, first_error: Option<String>) {
        if first_error == self.logged_error {
            return;
        }

        if let Some(error) = &first_error {
            tracing::warn!(error, "metrics query failed; some gauges are omitted");
        }
        self.logged_error = first_error;
    }
}

/// Whether a large backlog has probably been waiting behind a failing event since the `previous` sample, which has
/// counted it by type. That count reads 10,000 rows, and the wait can last for days.
fn is_held_up_as_before(current: &Figures, previous: &Figures) -> bool {
    let (Some(pending), Some(previous_pending)) = (current.pending, previous.pending) else { return false };

    let has_failing_events = current.retries.is_some_and(|(failing, _)| failing.rows > 0);
    let is_large = !pending.count.exact;
    has_failing_events && is_large && pending.first == previous_pending.first && !previous.backlog.is_empty()
}

/// The latest sample. A field is `None` if its query failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Figures {
    /// Events of all routes that are committed but not yet acknowledged by the broker.
    pub pending: Option<Pending>,
    /// The pending events by type. Empty unless the first of them has waited for 10 s. Up to a minute old if more than
    /// 10,000 are pending and some event is failing.
    pub backlog: Vec<routes::Backlog>,
    /// For how long the first scheduled event has been due, or zero.
    pub overdue: Option<Duration>,
    /// `(failing_events, blocked_aggregates)`. An event is failing if it waits for a retry or is blocked.
    pub retries: Option<(Count, Count)>,
    /// The number of dead letters.
    pub dead_letters: Option<Count>,
    /// The age of the oldest open transaction writing to `events`, or zero. For sessions that this role cannot inspect,
    /// it is measured from when they were first seen.
    pub oldest_writer_age: Option<Duration>,
    /// The age, in transactions, of the oldest snapshot that blocks vacuum.
    pub oldest_xmin_age: Option<u64>,
    /// Dead rows in `events`, from PostgreSQL statistics.
    pub dead_rows: Option<u64>,
    /// The events per minute published by all live relays together, as of their last lease renewals.
    pub published_per_minute: Option<u64>,
    /// The active routes, their pauses and the reports of their relays.
    pub routing: Option<Routing>,
    /// The warnings of [`check::partition_publications`]. Empty unless a relay keeps a history.
    pub partition_publications: Vec<String>,
    /// Where the outbox's tables are.
    #[doc(hidden)]
    pub layout: Layout,
    /// The capture position and its replication slot, even if this process does not capture.
    #[cfg(feature = "wal")]
    pub capture: Option<crate::wal::CaptureStatus>,
}

/// A handle to the latest sample. Cheap to clone; never queries the database.
#[derive(Debug, Clone)]
pub struct LatestFigures(watch::Receiver<Figures>);

impl LatestFigures {
    /// Returns the latest sample, at most about 30 s old. It is empty if sampling failed or has stopped.
    #[must_use]
    pub fn get(&self) -> Figures {
        // `has_changed` fails only if the sender is gone.
        let has_sampler_stopped = self.0.has_changed().is_err();
        if has_sampler_stopped {
            return Figures::default();
        }
        self.0.borrow().clone()
    }
}

/// The failed queries of one sample.
#[derive(Default)]
struct QueryErrors {
    first: Option<String>,
}

impl QueryErrors {
    /// Turns a server error into a missing value, and records it. Any other error ends the sample.
    fn tolerate<T>(&mut self, result: Result<T, impl Into<QueryError>>) -> sqlx::Result<Option<T>> {
        match result.map_err(Into::into).map_err(QueryError::into_driver_error) {
            Ok(value) => Ok(Some(value)),
            // The count of pending events returns `RowNotFound` if the table `events` is not in the catalog.
            Err(error @ (sqlx::Error::Database(_) | sqlx::Error::RowNotFound)) => {
                self.record(&error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn record(&mut self, error: &impl ToString) {
        if self.first.is_none() {
            self.first = Some(error.to_string());
        }
    }
}

async fn with_timeout(sample: impl Future<Output = sqlx::Result<()>>) -> Result<(), String> {
    // The future is large, so it is boxed.
    match timeout(SAMPLE_TIMEOUT, Box::pin(sample)).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {SAMPLE_TIMEOUT:?}")),
    }
}

/// How far vacuum is behind.
#[derive(FromRow)]
struct Vacuum {
    /// The age of the oldest snapshot, in transactions.
    #[sqlx(try_from = "i64")]
    oldest_xmin_age: u64,
    /// The dead rows in `events`.
    #[sqlx(try_from = "i64")]
    dead_rows: u64,
}

async fn read_vacuum(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Vacuum> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/sample_vacuum.sql"))));
    session::fetch_one(conn, query).await
}

/// Whether this role can read the capture position. Roles set up before the capture migration cannot, which is not an
/// error. This reads only the catalogs, and has no savepoint.
#[cfg(feature = "wal")]
async fn may_read_capture(conn: &mut PgConnection, schema: &SchemaName) -> Result<bool, sqlx::Error> {
    statement::query_scalar(include_str!("sql/sample_capture.sql")).bind(schema.as_str()).fetch_one(conn).await
}

/// An open transaction that writes to `events`.
#[derive(FromRow)]
struct Writer {
    /// Its virtual transaction ID.
    transaction: String,
    /// Zero if this role cannot inspect its session.
    #[sqlx(try_from = "Micros")]
    reported_age: Duration,
}

async fn list_writers(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<Writer>, sqlx::Error> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/sample_writers.sql"))));
    session::fetch_all(conn, query.bind(MAX_WRITERS)).await
}

/// The writing transactions of the previous sample, and when each was first seen. That time gives an age to those whose
/// start this role may not see.
#[derive(Debug, Default)]
struct Writers {
    seen: HashMap<String, Instant>,
}

impl Writers {
    /// Remembers the current writers, and returns the age of the oldest.
    fn observe(&mut self, writers: Vec<Writer>, now: Instant) -> Duration {
        let mut oldest = Duration::ZERO;
        let mut seen = HashMap::with_capacity(writers.len());

        for Writer { transaction, reported_age } in writers {
            let first_seen = self.seen.get(&transaction).copied().unwrap_or(now);
            let observed_age = now.saturating_duration_since(first_seen);
            oldest = oldest.max(reported_age).max(observed_age);
            seen.insert(transaction, first_seen);
        }

        self.seen = seen;
        oldest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_by_type_are_kept_only_for_a_large_backlog_that_waits_behind_a_failing_event() {
        let sample = |first: i64, pending: i64, failing: i64| Figures {
            pending: Some(Pending { count: status::capped(pending), first: Some(first), oldest_age: None }),
            retries: Some((status::capped(failing), status::capped(failing))),
            backlog: vec![routes::Backlog::default()],
            ..Figures::default()
        };
        let held_up = sample(7, 300_000, 1);

        assert!(is_held_up_as_before(&held_up, &held_up));
        assert!(!is_held_up_as_before(&sample(8, 300_000, 1), &held_up), "the first event is gone");
        assert!(!is_held_up_as_before(&sample(7, 10_000, 1), &held_up), "the backlog is small");
        assert!(!is_held_up_as_before(&sample(7, 300_000, 0), &held_up), "no event is failing");
        assert!(!is_held_up_as_before(&held_up, &Figures { backlog: Vec::new(), ..held_up.clone() }), "not counted");
    }

    #[test]
    fn age_of_transaction_with_hidden_start_time_counts_from_when_it_was_first_seen() {
        let second = Duration::from_secs(1);
        let (begun, mut writers) = (Instant::now(), Writers::default());
        let writer = |name: &str, reported_age| Writer { transaction: name.to_owned(), reported_age };
        let all = |names: &[&str]| names.iter().map(|name| writer(name, Duration::ZERO)).collect::<Vec<_>>();
        assert_eq!(writers.observe(all(&["3/1"]), begun), Duration::ZERO);
        assert_eq!(writers.observe(all(&["3/1", "4/1"]), begun + 15 * second), 15 * second);
        assert_eq!(writers.observe(vec![writer("4/1", 40 * second)], begun + 30 * second), 40 * second);
        assert_eq!(writers.observe(Vec::new(), begun + 45 * second), Duration::ZERO);
        assert_eq!(writers.observe(all(&["3/1"]), begun + 60 * second), Duration::ZERO, "reused ID");
        assert_eq!(writers.seen.len(), 1);
    }
}
