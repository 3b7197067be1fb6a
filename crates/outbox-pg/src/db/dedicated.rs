//! Long-lived connections that keep session state, such as advisory locks. Callers apply timeouts.
//!
//! Such state lives in the connection's backend, its server process. A transaction pooler shares backends among its
//! clients, so the state would be lost or would affect another client. This file therefore also detects a pooler.

use std::time::Duration;

use outbox_core::StoreError;
use sqlx::postgres::{PgConnectOptions, PgConnection, PgListener, PgPoolOptions};
use sqlx::{Connection as _, Executor as _, Row as _};

use crate::db::connect::Connector;
use crate::db::error::store_error;
use crate::db::primary::{self, ServerId};

/// How many times [`is_pooled`] samples the backends of its two connections.
const SAMPLES: usize = 10;

/// The timeout for the statements with which [`connect_lasting`] prepares a connection.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Opens an ordinary connection that may stay idle for long, and exempts it from the role's `idle_session_timeout`.
/// Behind a pooler the setting would affect other clients, and the pooler replaces closed sessions itself.
pub(crate) async fn connect_lasting(connector: &Connector) -> Result<PgConnection, StoreError> {
    let mut connection = Box::pin(connector.connect()).await?;

    let setup = Box::pin(disable_idle_timeout(&mut connection, connector));
    let result =
        tokio::time::timeout(SETUP_TIMEOUT, setup).await.unwrap_or_else(|elapsed| Err(sqlx::Error::Io(elapsed.into())));
    result.map_err(|error| store_error("connecting to the database", error))?;

    Ok(connection)
}

/// Disables `idle_session_timeout`, if it is set and the connection is not pooled.
async fn disable_idle_timeout(connection: &mut PgConnection, connector: &Connector) -> Result<(), sqlx::Error> {
    let row = connection.fetch_one(sqlx::raw_sql(include_str!("sql/has_idle_timeout.sql"))).await?;
    let has_idle_timeout: bool = row.try_get(0)?;

    if has_idle_timeout && is_direct(connection, connector).await? {
        connection.execute(sqlx::raw_sql(include_str!("sql/no_idle_timeout.sql"))).await?;
    }
    Ok(())
}

/// Opens a dedicated connection as a `PgListener` that reports a lost connection instead of silently reconnecting.
pub(crate) async fn connect(host: PgConnectOptions) -> Result<PgListener, sqlx::Error> {
    let pool = PgPoolOptions::new().max_connections(1).max_lifetime(None).idle_timeout(None).connect_with(host).await?;

    let mut listener = PgListener::connect_with(&pool).await?;
    listener.ignore_pool_close_event(true);
    listener.eager_reconnect(false);
    Ok(listener)
}

/// Enables keepalives and disables the idle timeout. The session must not be pooled.
pub(crate) async fn configure(listener: &mut PgListener) -> Result<(), sqlx::Error> {
    listener.execute(sqlx::raw_sql(include_str!("sql/dedicated_settings.sql"))).await.map(drop)
}

/// Returns the server that the session is connected to.
pub(crate) async fn server(listener: &mut PgListener) -> Result<ServerId, sqlx::Error> {
    let connection = sqlx::Acquire::acquire(listener).await?;
    Ok(primary::identify(connection).await?.id)
}

/// Detects a transaction pooler: two connections reach the same backend, or one reaches several. `other` is a second
/// connection to the same host, which the test uses up.
pub(crate) async fn is_pooled(listener: &mut PgListener, other: PgConnection) -> Result<bool, sqlx::Error> {
    share_backends(sqlx::Acquire::acquire(listener).await?, other).await
}

/// Like [`is_pooled`], for any connection.
pub(crate) async fn share_backends(one: &mut PgConnection, mut other: PgConnection) -> Result<bool, sqlx::Error> {
    let mut previous = None;
    for sample in 0..SAMPLES {
        // Alternate which connection queries first, or a round-robin pooler could give each the same backend every
        // time. Fields are evaluated in the order in which they are written.
        let backends = if sample.is_multiple_of(2) {
            Backends { one: backend_pid(one).await?, other: backend_pid(&mut other).await? }
        } else {
            Backends { other: backend_pid(&mut other).await?, one: backend_pid(one).await? }
        };

        let has_changed = previous.is_some_and(|previous| previous != backends);
        if backends.one == backends.other || has_changed {
            return Ok(true);
        }
        previous = Some(backends);
    }

    other.close().await?;
    Ok(false)
}

/// Whether `connection` has a backend of its own, which makes named statements safe. The test needs a second
/// connection, so the answer is `false` if the role has none to spare.
pub(crate) async fn is_direct(connection: &mut PgConnection, connector: &Connector) -> Result<bool, sqlx::Error> {
    match Box::pin(connector.connect()).await {
        Ok(other) => Ok(!share_backends(connection, other).await?),
        Err(_) => Ok(false),
    }
}

/// The process IDs of the backends that answered two connections.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Backends {
    one: i32,
    other: i32,
}

async fn backend_pid(connection: &mut PgConnection) -> Result<i32, sqlx::Error> {
    connection.fetch_one(sqlx::raw_sql(include_str!("sql/backend_pid.sql"))).await?.try_get(0)
}
