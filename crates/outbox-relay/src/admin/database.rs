//! The database connection of an admin operation, and the wrappers that give its queries a timeout and classify their
//! errors.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_pg::{PgConfig, SchemaName, operator, outboxes};
use sqlx::PgConnection;

use super::error::{AdminError, ErrorCode, Result};

/// Client-side timeout. Admin queries are cheap, so only a lock or an unresponsive server reaches it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// One connection outside the relay's pool, opened on first use. Do not reuse it after a timeout.
#[derive(Debug)]
pub(super) struct Database {
    /// `None` if no database URL is configured. Every query then fails.
    config: Option<PgConfig>,
    /// The login to use if the one in `config` lacks an operator's privileges.
    pub(super) operator_login: Option<Arc<PgConfig>>,
    connection: Option<PgConnection>,
    pub(super) limits: Limits,
}

impl Database {
    pub(super) const fn new(config: Option<PgConfig>, limits: Limits) -> Self {
        Self { config, operator_login: None, connection: None, limits }
    }

    /// Takes over the connection of `other` if it has the same database and login. That works even if the outboxes
    /// differ, because every query names its schema.
    pub(super) fn reuse_connection(&mut self, other: Self) {
        let own_key = self.config.as_ref().map(outboxes::Database::key);
        let other_key = other.config.as_ref().map(outboxes::Database::key);
        if own_key == other_key {
            self.connection = other.connection;
        }
    }

    /// Returns the connection settings. Fails if no database URL is configured.
    pub(super) fn config(&self) -> Result<&PgConfig> {
        self.config.as_ref().ok_or_else(missing_url)
    }

    /// Returns the connection and the outbox's schema. Connects on the first call.
    pub(super) async fn ensure_open(&mut self) -> Result<(&mut PgConnection, &SchemaName)> {
        let config = self.config.as_ref().ok_or_else(missing_url)?;

        // Taking the connection out and putting it back yields a reference without an `unwrap`.
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Box::pin(connect_as_operator(config, self.operator_login.as_deref())).await?,
        };
        Ok((self.connection.insert(connection), &config.schema))
    }
}

/// Bounds on the time and memory that one caller may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Server-side timeout of a read.
    pub(super) read_timeout: Duration,
    /// Timeout of one scan of the history, which has no index.
    pub(crate) scan_timeout: Duration,
    /// The maximum number of rows that one scan of the history returns.
    pub(crate) scan_rows: u32,
    /// The size limit for the dead letters that one request returns with their payloads.
    pub(super) payload_bytes: u64,
    /// How long an event search may run before it stops and returns a cursor from which to continue.
    pub(super) search_budget: Duration,
    /// Characters shown of an event's payload, and of its headers.
    pub(super) content_length: u32,
}

impl Limits {
    /// The limits of the CLI. They are high because it runs in its own process, where a slow query delays nothing else.
    pub(crate) const CLI: Self = Self {
        read_timeout: TIMEOUT,
        scan_timeout: Duration::from_secs(3_600),
        scan_rows: 500_000,
        payload_bytes: u64::MAX,
        search_budget: Duration::from_secs(20),
        content_length: u32::MAX,
    };

    /// The API shares the relay's memory, so its limits are lower.
    pub(crate) const HTTP: Self = Self {
        read_timeout: Duration::from_secs(10),
        scan_timeout: Duration::from_secs(10),
        scan_rows: 1_000,
        payload_bytes: 8 * 1024 * 1024,
        search_budget: Duration::from_millis(700),
        content_length: 64 * 1024,
    };
}

/// Connects with `config`, and switches to `operator_login` if the first login lacks an operator's privileges.
async fn connect_as_operator(config: &PgConfig, operator_login: Option<&PgConfig>) -> Result<PgConnection> {
    let schema = &config.schema;
    let mut own = connect(config).await?;
    let Some(operator_login) = operator_login else { return Ok(own) };

    let (own_database, own_is_operator) = run_query(schema, operator::login(&mut own, schema)).await?;
    if own_is_operator {
        return Ok(own);
    }

    let mut other = match connect(operator_login).await {
        Ok(other) => other,
        Err(error) => {
            tracing::warn!("admin.database_url: {error}");
            return Ok(own);
        }
    };

    // Use the second login only in the same database. If the user has overridden the first URL, the second may lead
    // elsewhere, and the command would act on the wrong events.
    let (other_database, other_is_operator) = run_query(schema, operator::login(&mut other, schema)).await?;
    if other_is_operator && other_database == own_database { Ok(other) } else { Ok(own) }
}

/// Opens a connection. Errors never include the URL.
pub(super) async fn connect(config: &PgConfig) -> Result<PgConnection> {
    config.connect().await.map_err(|error| unavailable(format!("cannot connect to the database: {error}")))
}

/// Runs a query under [`TIMEOUT`] and classifies its error.
pub(super) async fn run_query<T, E: Error + 'static>(
    schema: &SchemaName,
    query: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    within(TIMEOUT, query).await?.map_err(|error| AdminError::database(&error, schema))
}

/// Like [`run_query`], for a command that scans a whole table.
pub(crate) async fn scan<T, E: Error + 'static>(
    schema: &SchemaName,
    query: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    within(Limits::CLI.scan_timeout, query).await?.map_err(|error| AdminError::database(&error, schema))
}

/// Runs a query under a client-side timeout, and leaves its own error to the caller.
pub(super) async fn within<T>(limit: Duration, query: impl Future<Output = T>) -> Result<T> {
    tokio::time::timeout(limit, Box::pin(query))
        .await
        .map_err(|_| unavailable(format!("the database did not respond within {limit:?}")))
}

fn missing_url() -> AdminError {
    unavailable("database.url: is missing".to_owned())
}

fn unavailable(message: String) -> AdminError {
    AdminError::new(ErrorCode::Unavailable, message)
}

/// Returns a future that calls `function(connection, schema, arguments…)` in a read-only transaction. The transaction
/// has a server-side timeout, so that an abandoned query does not keep running.
macro_rules! read {
    ($database:expr, $function:path $(, $argument:expr)*) => {
        async {
            let timeout = $database.limits.read_timeout;
            let (connection, schema) = $database.ensure_open().await?;

            let mut transaction = run_query(schema, outbox_pg::operator::begin_read_only(connection, timeout)).await?;
            let result = run_query(schema, $function(&mut transaction, schema $(, $argument)*)).await?;
            run_query(schema, transaction.commit()).await?;
            Ok::<_, $crate::admin::AdminError>(result)
        }
    };
}
pub(super) use read;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unanswered_query_times_out() {
        let error = run_query(&SchemaName::default(), std::future::pending::<sqlx::Result<()>>()).await.unwrap_err();
        assert!(error.code == ErrorCode::Unavailable && error.message.contains("within 30s"), "{error}");
    }
}
