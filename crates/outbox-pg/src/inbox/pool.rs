//! The database connections of a consumer, which must follow the database through failovers.
//!
//! [`HandlerPool`] is the public face of two parts:
//!
//! - `host_selector` begins the handlers' transactions.
//! - `intake` has the intake's connections.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, StoreError};
use sqlx::pool::PoolConnection;
use sqlx::{PgConnection, PgPool, PgTransaction, Postgres};

use super::host::HandlerHost;
use super::host_selector::{HostSelector, PoolOrigin};
use super::intake::IntakeConnections;
use crate::db::connect::Connector;
use crate::db::dedicated;
use crate::db::error::store_error;
use crate::db::primary::FailoverWatch;
use crate::{PgConfig, PgStore};

/// The statement timeout for the transactions of a pool that is made for an intake.
const INTAKE_STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Begins handlers' transactions. Like the relay, it chooses among the servers of a connection string, uses password
/// sources and detects poolers. Applications use it through the `outbox-consumer` crate.
///
/// An sqlx pool has one server and one password, so it is replaced after a connection fails or the address has moved to
/// another server.
#[derive(Debug)]
pub struct HandlerPool {
    hosts: HostSelector,
    intake: IntakeConnections,
    /// The time after which the server ends a statement or an idle transaction.
    statement_timeout: Duration,
}

impl HandlerPool {
    /// Creates a pool of `size` connections, or wraps `application_pool`, without connecting. The server ends a
    /// statement or an idle transaction after `statement_timeout`.
    ///
    /// # Errors
    /// Fails if the connection string is invalid.
    pub fn new(
        database: &PgConfig,
        application_pool: Option<PgPool>,
        size: u32,
        statement_timeout: Duration,
    ) -> Result<Self, ConfigError> {
        let connector = database.validated_connector()?.with_purpose("handler");
        let origin = match application_pool {
            Some(pool) => PoolOrigin::Application(pool),
            None => PoolOrigin::Own { size, inherited: database.pool_options.clone() },
        };
        Ok(Self::from_parts(connector, origin, statement_timeout))
    }

    /// Like [`new`](Self::new), for the task that receives a consumer's messages, which mostly uses
    /// [`connect`](Self::connect).
    ///
    /// # Errors
    /// Fails if the connection string is invalid.
    pub fn for_intake(database: &PgConfig) -> Result<Self, ConfigError> {
        let connector = database.validated_connector()?.with_purpose("intake");
        Ok(Self::from_parts(connector, PoolOrigin::Own { size: 1, inherited: None }, INTAKE_STATEMENT_TIMEOUT))
    }

    fn from_parts(connector: Connector, origin: PoolOrigin, statement_timeout: Duration) -> Self {
        Self { hosts: HostSelector::new(origin), intake: IntakeConnections::new(connector), statement_timeout }
    }

    /// Returns the connector that both parts use. [`borrow_from`](Self::borrow_from) replaces it.
    fn connector(&self) -> &Arc<Connector> {
        self.intake.connector()
    }

    // The methods for handlers.

    /// Begins a transaction within 30 s. Cancel safe.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn begin(&self) -> Result<(PgTransaction<'static>, Arc<HandlerHost>), StoreError> {
        self.hosts.begin(self.connector(), self.statement_timeout).await
    }

    /// Like [`begin`](Self::begin), with another timeout for statements and idle time.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn begin_limited(
        &self,
        statement_timeout: Duration,
    ) -> Result<(PgTransaction<'static>, Arc<HandlerHost>), StoreError> {
        self.hosts.begin(self.connector(), statement_timeout).await
    }

    /// Returns a connection from the pool without the settings of a handler's transaction.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn acquire(&self) -> Result<PoolConnection<Postgres>, StoreError> {
        self.hosts.acquire(self.connector()).await
    }

    /// Starts a background check for a failover if one is due, and returns whether a new transaction would run on
    /// `host` too. Only later calls see the result of that check.
    #[must_use]
    pub fn is_current(&self, host: &Arc<HandlerHost>) -> bool {
        self.hosts.start_address_check_if_due(self.connector(), host);
        !host.has_failed()
    }

    // The methods for the intake.

    /// Opens a connection outside the pool, starting with the server that last worked.
    ///
    /// # Errors
    /// Fails if no server accepts it.
    pub async fn connect(&self) -> Result<PgConnection, StoreError> {
        self.intake.connect().await
    }

    /// Lets [`briefly`](Self::briefly) borrow the idle connections of `store`, which must have the same settings. New
    /// connections then also prefer the same server as the store. Call it before the pool is used.
    pub fn borrow_from(&self, store: &PgStore) {
        self.intake.attach_relay(store);
    }

    /// Runs `call`, a short periodic task, on a borrowed connection, because opening one would cost the server more
    /// than the task. `call` must leave no session state. Without `borrow_from`, this opens a connection.
    ///
    /// # Errors
    /// Fails if `call` does, or if the database is unavailable or fails over.
    pub async fn briefly<T, E: From<StoreError>>(
        &self,
        call: impl AsyncFnOnce(&mut PgConnection) -> Result<T, E>,
    ) -> Result<T, E> {
        self.intake.with_borrowed_connection(call).await
    }

    /// Checks a connection from [`Self::connect`], and returns whether it must be replaced: it is broken, or the
    /// address has moved to another server.
    ///
    /// A check queries the connection and may open another, so one is made at most every 20 s. The calls in between
    /// return `false`.
    pub async fn is_outdated(&self, connection: &mut PgConnection) -> bool {
        self.intake.check_finds_outdated(connection).await
    }

    /// Identifies the server of a connection from [`Self::connect`]. Returns a watch that aborts the calls on that
    /// connection after a failover.
    ///
    /// If that server is a primary, the store from `borrow_from` also drops its idle connections to any other.
    ///
    /// # Errors
    /// Returns the connection's error.
    pub async fn watch(&self, connection: &mut PgConnection) -> Result<FailoverWatch, StoreError> {
        self.intake.register(connection).await
    }

    /// Whether a connection from [`Self::connect`] bypasses any transaction pooler.
    ///
    /// # Errors
    /// Returns the connection's error.
    pub async fn is_direct(&self, connection: &mut PgConnection) -> Result<bool, StoreError> {
        dedicated::is_direct(connection, self.connector())
            .await
            .map_err(|error| store_error("checking for a pooler", error))
    }
}

#[cfg(test)]
mod on_postgres {
    use outbox_testkit::proxy::{FaultProxy, Mode};
    use outbox_testkit::services::postgres::require_database;

    use super::*;

    #[tokio::test]
    async fn idle_intake_reuses_a_connection_and_does_not_return_to_a_failed_host() {
        let database = require_database("intake_hosts");
        let direct = PgConfig::new(&database.url).connect_options().unwrap();
        let upstream = format!("{}:{}", direct.get_host(), direct.get_port());
        let former = FaultProxy::start(upstream.clone()).await.unwrap();
        let current = FaultProxy::start(upstream.clone()).await.unwrap();
        let config = PgConfig::new(database.url.replace(&upstream, &format!("{},{}", former.addr(), current.addr())));
        let pool = HandlerPool::for_intake(&config).unwrap();
        pool.borrow_from(&PgStore::new(&config, "test").unwrap());

        former.apply(Mode::Refuse).await;
        for _ in 0..3 {
            pool.briefly(async |_| Ok::<_, StoreError>(())).await.unwrap();
        }
        assert_eq!(current.accepted(), 1);

        former.apply(Mode::Pass).await;
        pool.connect().await.unwrap();
        assert_eq!(current.accepted(), 2);
    }
}
