//! One of the databases of a process that serves many outboxes.
//!
//! The process's `Budget` limits the connections to all databases together. A database uses them in two ways:
//!
//! - The relay of each outbox gets its store from here. Before each call, that store waits until the limits of its
//!   outbox, of this database and of the process all allow another connection.
//! - Other queries, such as those that look for work, run on a connection that is borrowed for a single
//!   call, from the part of the budget that is set aside for that.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::time::timeout;

use super::budget::{Budget, Expectation};
use super::failover::FailoverDetector;
use crate::admin::operator;
use crate::admin::routes::{self, Routing};
use crate::db::allowance::{DatabaseLimits, OutboxLimits};
use crate::db::cache::{Connections, PooledConnection, Slot};
use crate::db::error::{QueryError, store_error};
use crate::db::session::{self, Pool};
use crate::db::statement;
use crate::layout::{self, Layout};
use crate::{PgConfig, PgStore, SchemaName};

/// The timeout for connecting to a database that is expected to respond. It is short because the attempt delays the
/// polling of other databases. A database that may hang gets the usual 10 s, from a limited part of the budget.
pub(super) const QUICK_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a query that inspects outboxes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A database that holds one or more outboxes. They share its connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Database {
    pub(super) config: Arc<PgConfig>,
    pub(super) budget: Budget,
    connections: Arc<Connections>,
    /// Guarantees this database's relays a connection, however busy the other databases are.
    limits: Arc<DatabaseLimits>,
}

impl Database {
    /// Creates a handle without connecting. The schema and `max_connections` of `config` are ignored.
    ///
    /// # Errors
    /// Names the invalid setting.
    pub fn new(config: &PgConfig, budget: &Budget) -> Result<Self, ConfigError> {
        let mut config = config.clone();
        config.max_connections = None;
        config.listen_options()?; // only to validate `listen_url`

        let connections = Connections::new(config.validated_connector()?, &budget.cache);
        let limits = DatabaseLimits::new(Arc::clone(&budget.store_limits));
        Ok(Self { config: Arc::new(config), budget: budget.clone(), connections, limits })
    }

    /// Returns a value that is equal for two configurations if they connect in the same way. Use it only to compare
    /// and hash.
    ///
    /// It consists of the current `url`, `listen_url` and `dbname`. The URLs can contain passwords, so never log it.
    #[must_use]
    pub fn key(config: &PgConfig) -> [Option<String>; 3] {
        let url = match &config.url_source {
            Some(source) => source.current(),
            None => config.url.clone(),
        };
        let listen_url = match &config.listen_url_source {
            Some(source) => Some(source.current()),
            None => config.listen_url.clone(),
        };
        [Some(url), listen_url, config.dbname.clone()]
    }

    /// Returns the settings of one outbox in this database.
    #[must_use]
    pub fn config(&self, schema: &SchemaName) -> PgConfig {
        PgConfig::clone(&self.config).with_schema(schema.clone())
    }

    /// Creates the store of one outbox. It borrows a connection from the budget for each call.
    #[must_use]
    pub fn shared_store(&self, schema: &SchemaName, relay_name: &str) -> PgStore {
        let outbox_limits = OutboxLimits::new(Arc::clone(&self.limits));
        let pool = Pool::with_limits(outbox_limits, Arc::clone(&self.connections), schema.clone());
        PgStore::with_pool(pool, &self.config(schema), relay_name.to_owned())
    }

    /// Returns whether an operator has paused a route of one outbox.
    ///
    /// # Errors
    /// Fails if the outbox cannot be read within 2 s.
    pub async fn is_paused(&self, schema: &SchemaName, route: &str) -> Result<bool, StoreError> {
        let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/route_is_paused.sql")))).bind(route);
        let call = async move |connection: &mut PgConnection| {
            let (is_paused,): (bool,) = session::fetch_one(connection, query)
                .await
                .map_err(|error| store_error("reading paused routes", error))?;
            Ok(is_paused)
        };
        self.with_short_connection(Expectation::Responsive, QUERY_TIMEOUT, call).await
    }

    /// Returns one outbox's routes and their relays, and its pending events by type.
    ///
    /// # Errors
    /// Fails if the outbox cannot be read within 2 s.
    pub async fn inspect(&self, schema: &SchemaName) -> Result<(Routing, Vec<routes::Backlog>), StoreError> {
        let schema = schema.clone();
        let call = async move |connection: &mut PgConnection| {
            read_routing_and_backlog(connection, &schema)
                .await
                .map_err(|error| store_error("reading the outbox's relays", error.into_driver_error()))
        };
        self.with_short_connection(Expectation::Responsive, QUERY_TIMEOUT, call).await
    }

    /// Returns the layout of each of these outboxes.
    ///
    /// # Errors
    /// Fails if the database does not respond within 2 s.
    #[doc(hidden)]
    pub async fn layouts(&self, schemas: Vec<SchemaName>) -> Result<Vec<Layout>, StoreError> {
        let call = async move |connection: &mut PgConnection| {
            layout::read_all(connection, &schemas).await.map_err(|error| store_error("reading the catalogs", error))
        };
        self.with_short_connection(Expectation::Responsive, QUERY_TIMEOUT, call).await
    }

    /// Closes the idle connections gracefully.
    pub async fn close(&self) {
        self.connections.close().await;
    }

    pub(super) fn failover(&self) -> FailoverDetector<'_> {
        FailoverDetector::new(&self.connections, &self.budget)
    }

    /// Runs `call` on a connection for brief queries, with `limit` as its timeout. The connection is reused only if it
    /// succeeds.
    ///
    /// `expectation` says whether the database may hang.
    pub(super) async fn with_short_connection<T>(
        &self,
        expectation: Expectation,
        limit: Duration,
        call: impl AsyncFnOnce(&mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _permits = self.budget.short_permits(expectation).await;
        let mut borrowed = self.borrow_connection(expectation).await?;

        let server_id = borrowed.pooled.server_id;
        let timed_call = with_timeout(limit, call(&mut borrowed.pooled.connection));
        let value = self.failover().abort_on_failover(server_id, timed_call).await?;

        self.connections.keep(borrowed.pooled);
        Ok(value)
    }

    /// Takes an idle connection, or else opens one.
    async fn borrow_connection(&self, expectation: Expectation) -> Result<Borrowed, StoreError> {
        // A future that connects is large, so it is boxed.
        let checkout = Box::pin(self.connections.checkout_any());
        let result = match expectation {
            Expectation::Responsive => with_timeout(QUICK_CONNECT_TIMEOUT, checkout).await,
            Expectation::MayHang => checkout.await,
        };

        match result {
            Ok((pooled, slot)) => Ok(Borrowed { pooled, _slot: slot }),
            Err(error) => {
                // The idle connections lead to the same server, so they are probably broken too.
                self.connections.discard_idle();
                Err(error)
            }
        }
    }
}

/// A connection that is borrowed for one call. Fields are dropped in order, so it closes before it stops counting.
struct Borrowed {
    pooled: PooledConnection,
    /// Counts the connection against the budget.
    _slot: Slot,
}

async fn read_routing_and_backlog(
    conn: &mut PgConnection,
    schema: &SchemaName,
) -> Result<(Routing, Vec<routes::Backlog>), QueryError> {
    let mut read_only_tx = operator::begin_read_only(conn, QUERY_TIMEOUT).await?;
    let routing = routes::list(&mut read_only_tx, schema).await?;
    let backlog = routes::backlog(&mut read_only_tx, schema).await?;
    read_only_tx.commit().await?;
    Ok((routing, backlog))
}

pub(super) async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    timeout(limit, call).await.map_err(|_| {
        StoreError::new(StoreErrorKind::Unavailable, format!("no response from the database within {limit:?}"))
    })?
}
