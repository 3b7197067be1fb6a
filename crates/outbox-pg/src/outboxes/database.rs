//! One database whose connections count against the process's `Budget`.
//!
//! The relays of its outboxes get their stores from here. Other queries, such as those that look for work, run on a
//! *short connection*: one that is borrowed for a single call, from the part of the budget that is set aside for that.
//!
//! A failover changes the server to which the database's address leads. `check_address_if_due` and `unless_replaced`
//! notice that.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::time::{sleep, timeout};

use super::budget::{Budget, Expectation};
use crate::admin::operator::begin_looking as begin_read_only;
use crate::admin::routes::{self, Routing};
use crate::db::allowance::{Allowance, DatabaseShare};
use crate::db::cache::{PooledConnection, Server, Slot};
use crate::db::error::store_error;
use crate::db::primary::ServerId;
use crate::db::session::{self, FAILOVER_GRACE, Pool};
use crate::db::statement;
use crate::layout::{self, Layout};
use crate::{PgConfig, PgStore, SchemaName};

/// The timeout for connecting to a database that is expected to respond. It is short because the attempt delays the
/// polling of other databases. A database that may hang gets the usual 10 s, from a limited part of the budget.
pub(super) const QUICK_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a query that inspects outboxes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between connections that look for a new primary while a response is late.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A database that holds one or more outboxes. They share its connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Database {
    pub(super) config: Arc<PgConfig>,
    pub(super) budget: Budget,
    /// Opens and reuses the connections, and knows which server the address leads to.
    pub(super) connections: Arc<Server>,
    /// Guarantees this database's relays a connection, however busy the other databases are.
    share: Arc<DatabaseShare>,
}

impl Database {
    /// Creates a handle without connecting. The schema and `max_connections` of `config` are ignored.
    ///
    /// # Errors
    /// Names the invalid setting.
    pub fn new(config: &PgConfig, budget: &Budget) -> Result<Self, ConfigError> {
        let mut config = config.clone();
        config.max_connections = None;
        config.listen_options()?; // only validates the settings

        let connections = Server::new(config.validated_connector()?, &budget.cache);
        let share = DatabaseShare::new(Arc::clone(&budget.lender));
        Ok(Self { config: Arc::new(config), budget: budget.clone(), connections, share })
    }

    /// Returns a value that is equal for two configurations if they connect in the same way. Use it only to compare
    /// and hash. It contains the connection strings, so never log it.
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
        self.store_with(Allowance::new(Arc::clone(&self.share)), schema, relay_name)
    }

    /// Like [`shared_store`](Self::shared_store), and keeps `turn`, the permission to run a relay, until the store and
    /// the readers that it has opened are dropped.
    #[deprecated(since = "0.1.4", note = "use `Database::shared_store`, which needs no turn")]
    #[allow(deprecated, reason = "takes a turn")]
    #[must_use]
    pub fn store(&self, schema: &SchemaName, turn: super::budget::Turn, relay_name: &str) -> PgStore {
        let super::budget::Turn(permit) = turn;
        self.store_with(Allowance::new(Arc::clone(&self.share)).holding(permit), schema, relay_name)
    }

    /// Creates a store whose calls wait for their connections at `allowance`.
    fn store_with(&self, allowance: Allowance, schema: &SchemaName, relay_name: &str) -> PgStore {
        let pool = Pool::within(allowance, Arc::clone(&self.connections), schema.clone());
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

    /// Returns the routes and relays of one outbox, and its pending events by type.
    ///
    /// # Errors
    /// Fails if the outbox cannot be read within 2 s.
    pub async fn inspect(&self, schema: &SchemaName) -> Result<(Routing, Vec<routes::Backlog>), StoreError> {
        let schema = schema.clone();
        let call = async move |connection: &mut PgConnection| {
            read_routes(connection, &schema).await.map_err(|error| store_error("reading the outbox's relays", error))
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

    /// Checks whether the address leads to another server, if that is due. Later calls then connect to that server.
    pub(super) async fn check_address_if_due(&self) {
        // This restarts the timer, so only one caller makes each check.
        let is_due = self.connections.address_check.take_due();
        if is_due {
            let _reservation = self.budget.reserve_short(Expectation::MayHang).await;
            self.connections.check_address().await;
        }
    }

    /// Completes once a new connection has reached another server than `server`.
    pub(super) async fn until_replaced(&self, server: ServerId) {
        self.connections.until_replaced(server).await;
    }

    /// Awaits a response from `server`, and fails as soon as a new connection has reached another server.
    ///
    /// A frozen server neither responds nor closes its connections. While the response is late, this therefore opens
    /// new connections, to find out whether another server has taken over.
    pub(super) async fn unless_replaced<T>(
        &self,
        server: ServerId,
        response: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        // A future that connects is large, so this file boxes them.
        tokio::select! {
            biased;
            response = response => response,
            () = self.until_replaced(server) => Err(replaced_error()),
            never = Box::pin(self.look_for_successor()) => match never {},
        }
    }

    /// Waits until a response counts as late, and then connects periodically. A connection that reaches a new server
    /// completes [`until_replaced`](Self::until_replaced).
    async fn look_for_successor(&self) -> Infallible {
        sleep(FAILOVER_GRACE).await;
        loop {
            let reservation = self.budget.reserve_short(Expectation::MayHang).await;
            self.connections.check_all_hosts().await;
            drop(reservation);

            sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// Runs `call` on a short connection, with `limit` as its timeout. The connection is reused only if it succeeds.
    pub(super) async fn with_short_connection<T>(
        &self,
        expectation: Expectation,
        limit: Duration,
        call: impl AsyncFnOnce(&mut PgConnection) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _permits = self.budget.acquire_short_permits(expectation).await;

        let preferred_schema = None;
        let checkout = Box::pin(self.connections.checkout(preferred_schema));
        let checked_out = match expectation {
            Expectation::Responsive => within(QUICK_CONNECT_TIMEOUT, checkout).await,
            Expectation::MayHang => checkout.await,
        };

        let mut borrowed = match checked_out {
            Ok((pooled, slot)) => Borrowed { pooled, _slot: slot },
            Err(error) => {
                // The idle connections lead to the same server, so they are probably broken too.
                self.connections.discard_idle();
                return Err(error);
            }
        };

        let server = borrowed.pooled.reached;
        let value = self.unless_replaced(server, within(limit, call(&mut borrowed.pooled.connection))).await?;

        self.connections.keep(borrowed.pooled);
        Ok(value)
    }
}

/// A connection that is borrowed for one call. Fields are dropped in order, so it closes before it stops counting.
struct Borrowed {
    pooled: PooledConnection,
    /// Counts the connection against the budget.
    _slot: Slot,
}

async fn read_routes(conn: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<(Routing, Vec<routes::Backlog>)> {
    let mut tx = begin_read_only(conn, QUERY_TIMEOUT).await?;
    let routing = routes::list(&mut tx, schema).await?;
    let backlog = routes::backlog(&mut tx, schema).await?;
    tx.commit().await?;
    Ok((routing, backlog))
}

pub(super) fn replaced_error() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the database's address leads to another server")
}

pub(super) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    match timeout(limit, call).await {
        Ok(result) => result,
        Err(_) => {
            Err(StoreError::new(StoreErrorKind::Unavailable, format!("no response from the database within {limit:?}")))
        }
    }
}
