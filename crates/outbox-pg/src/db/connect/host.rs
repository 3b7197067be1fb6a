//! Connects to a single host. Each function adds one thing to the next: the password source, the timeout, the check
//! that the host accepts writes, and the fallback from TLS.
//!
//! The driver's handshake is a large future. `Box::pin` keeps it out of the futures that await it.

use std::time::Duration;

use outbox_core::{Redactor, StoreError, StoreErrorKind};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::{ConnectOptions as _, Executor as _, PgConnection, Row as _};

use super::tls;
use crate::db::error::{server_error, store_error};
use crate::db::password::{Login, PasswordSource};
use crate::db::sqlstate::LOGIN_REJECTED;

/// A connection, and the options that open another one to the same host.
pub(super) type Connected = (PgConnection, PgConnectOptions);

/// What a host must do to count as usable.
#[derive(Clone, Copy)]
pub(super) struct Requirements {
    /// The time in which it must accept a connection.
    pub(super) timeout: Duration,
    /// Whether it must be the primary and accept writes.
    pub(super) needs_writable: bool,
}

/// Connects to one host. Adds each password from `source` to `redactor`.
pub(super) async fn connect(
    host: &PgConnectOptions,
    requirements: Requirements,
    source: Option<&PasswordSource>,
    redactor: &mut Redactor,
) -> Result<Connected, StoreError> {
    match source {
        Some(source) => Box::pin(connect_with_password_source(host, requirements, source, redactor)).await,
        None => Box::pin(connect_with_timeout(host.clone(), requirements)).await,
    }
}

/// Connects with a password from `source`, and once more if the server rejects it and the source has a newer one.
async fn connect_with_password_source(
    host: &PgConnectOptions,
    requirements: Requirements,
    source: &PasswordSource,
    redactor: &mut Redactor,
) -> Result<Connected, StoreError> {
    let login = Login { host: name(host), port: host.get_port(), user: host.get_username().to_owned() };
    let password = source.current(&login).await?;
    redactor.add(&password);
    let mut result = connect_with_timeout(host.clone().password(&password), requirements).await;

    if result.as_ref().is_err_and(is_rejected) {
        let newer = source.refresh(&login).await?;
        if newer != password {
            redactor.add(&newer);
            result = connect_with_timeout(host.clone().password(&newer), requirements).await;
        }
    }

    match result {
        Err(error) if is_rejected(&error) => {
            Err(StoreError::new(error.kind(), format!("{error}; the password came from {}", source.name())))
        }
        other => other,
    }
}

fn is_rejected(error: &StoreError) -> bool {
    server_error(error).is_some_and(|cause| LOGIN_REJECTED.matches(cause))
}

async fn connect_with_timeout(host: PgConnectOptions, requirements: Requirements) -> Result<Connected, StoreError> {
    let Requirements { timeout, needs_writable } = requirements;
    match tokio::time::timeout(timeout, Box::pin(connect_and_check(host, needs_writable))).await {
        Ok(result) => result,
        Err(_) => Err(unavailable(format!("no connection to the database within {timeout:?}"))),
    }
}

/// Connects, and fails if the host must accept writes but does not.
async fn connect_and_check(host: PgConnectOptions, needs_writable: bool) -> Result<Connected, StoreError> {
    let (mut connection, host) = connect_with_tls_fallback(host).await?;

    if needs_writable && !is_writable(&mut connection).await.map_err(failed)? {
        return Err(unavailable("the server is a replica or read-only; a relay needs the primary"));
    }
    Ok((connection, host))
}

/// Connects. With `sslmode=prefer`, tries again without TLS if the handshake fails.
async fn connect_with_tls_fallback(mut host: PgConnectOptions) -> Result<Connected, StoreError> {
    tls::require_exclusive_ca(&host).map_err(unavailable)?;

    let first = Box::pin(host.connect()).await;
    let connection = match first {
        Err(handshake) if tls::may_fall_back(&handshake, host.get_ssl_mode()) => {
            host = host.ssl_mode(PgSslMode::Disable);
            let operation = format!("TLS failed ({handshake}), and connecting without TLS");
            Box::pin(host.connect()).await.map_err(|error| store_error(&operation, error))?
        }
        other => other.map_err(failed)?,
    };

    Ok((connection, host))
}

async fn is_writable(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    connection.fetch_one(sqlx::raw_sql(include_str!("../sql/is_writable.sql"))).await?.try_get(0)
}

/// Returns the socket directory, or else the host name or IP address.
pub(super) fn name(host: &PgConnectOptions) -> String {
    match host.get_socket() {
        Some(directory) => directory.display().to_string(),
        None => host.get_host().to_owned(),
    }
}

pub(super) fn name_and_port(host: &PgConnectOptions) -> String {
    format!("{}:{}", name(host), host.get_port())
}

fn failed(error: sqlx::Error) -> StoreError {
    store_error("connecting to the database", error)
}

fn unavailable(detail: impl Into<String>) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, detail)
}
