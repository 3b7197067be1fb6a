//! Opens every database connection: resolves the current connection string, selects a host and redacts errors.

mod conninfo;
mod target;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::{SecretSource, StoreError, StoreErrorKind};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Executor as _, PgConnection, Row as _};

pub(crate) use self::target::Target;
use crate::db::error::store_error;

/// Divided among the hosts when `connect_timeout` is not set. Also its maximum, because store calls have deadlines.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

const SELF_SIGNED: &str = "; the driver does not accept a CA certificate as the server's certificate: create it again with \
    `openssl req -x509 -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:<host>` and use that as the root";

#[derive(Debug)]
pub(crate) struct Connector {
    url: SecretSource,
    ca_file: Option<PathBuf>,
    /// The host to try first. It changes only on failure, so a former primary that comes back is not used again.
    preferred: AtomicUsize,
}

impl Connector {
    pub(crate) fn new(url: SecretSource, ca_file: Option<PathBuf>) -> Self {
        Self { url, ca_file, preferred: AtomicUsize::new(0) }
    }

    /// Parses the current connection string.
    pub(crate) fn target(&self) -> Result<Target, String> {
        Target::parse(&self.url.current(), self.ca_file.as_deref())
    }

    pub(crate) async fn connect(&self) -> Result<PgConnection, StoreError> {
        self.select_host().await.map(|(connection, _)| connection)
    }

    /// Connects to the first usable host, and also returns its options. Cancel safe.
    pub(crate) async fn select_host(&self) -> Result<(PgConnection, PgConnectOptions), StoreError> {
        let invalid = |problem| StoreError::new(StoreErrorKind::Unprepared, format!("database URL: {problem}"));
        let target = self.target().map_err(invalid)?;
        let count = target.hosts.len();
        let limit = target.connect_timeout.unwrap_or(DEFAULT_TIMEOUT / u32::try_from(count).unwrap_or(u32::MAX));
        let limit = limit.min(DEFAULT_TIMEOUT);
        let (mut kind, mut failures) = (StoreErrorKind::Unavailable, Vec::new());
        for (index, host) in target.hosts.iter().enumerate().cycle().skip(self.preferred.load(Relaxed)).take(count) {
            let mut next = PreferOnDrop { preferred: &self.preferred, index: index + 1 };
            let error = match tokio::time::timeout(limit, open(host, target.needs_writable)).await {
                Ok(Ok(Some(connection))) => {
                    next.index = index;
                    return Ok((connection, host.clone()));
                }
                Ok(Ok(None)) => unavailable("the server is a replica or read-only; a relay needs the primary"),
                Ok(Err(error)) => store_error("connecting to the database", error),
                Err(_) => unavailable(format!("no connection to the database within {limit:?}")),
            };
            let text = error.to_string();
            let hint = if text.contains("CaUsedAsEndEntity") { SELF_SIGNED } else { "" };
            let explained = target.redactor.redact(&text) + hint;
            if count == 1 && explained == text {
                return Err(error);
            }
            if error.kind() != StoreErrorKind::Unavailable {
                kind = error.kind();
            }
            failures.push(format!("{}: {explained}", address(host)));
        }
        Err(StoreError::new(kind, failures.join("; ")))
    }
}

/// Moves on from an unresponsive host even if the caller's deadline cancels the attempt.
struct PreferOnDrop<'a> {
    preferred: &'a AtomicUsize,
    index: usize,
}

impl Drop for PreferOnDrop<'_> {
    fn drop(&mut self) {
        self.preferred.store(self.index, Relaxed);
    }
}

/// Returns `None` if the server must be writable and is not.
async fn open(host: &PgConnectOptions, needs_writable: bool) -> Result<Option<PgConnection>, sqlx::Error> {
    let mut connection = Box::pin(host.connect()).await?;
    let query = sqlx::raw_sql(include_str!("../sql/is_writable.sql"));
    let usable = !needs_writable || connection.fetch_one(query).await?.try_get(0)?;
    Ok(usable.then_some(connection))
}

fn address(host: &PgConnectOptions) -> String {
    let name = host.get_socket().map_or(host.get_host().into(), |directory| directory.to_string_lossy());
    format!("{name}:{}", host.get_port())
}

fn unavailable(detail: impl Into<String>) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, detail)
}
