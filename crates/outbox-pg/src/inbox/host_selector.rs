//! Begins the transactions of a consumer's handlers on a database server that works.
//!
//! An sqlx pool has one server and one password, so it cannot follow a failover. Transactions therefore begin on the
//! current [`HandlerHost`], which is one server with a pool of connections to it. A host that fails is marked with
//! `report_outage`, and the next transaction selects a new one.
//!
//! After a failover, the old server can keep its connections open. A periodic address check notices that (see
//! `db::primary`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::pool::PoolConnection;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection as _, PgPool, PgTransaction, Postgres};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::host::{HandlerHost, begin_failed};
use crate::db::connect::Connector;
use crate::db::primary::CheckTimer;

/// How long a handler waits for a connection from the consumer's own pool.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection is closed once it has been idle for this long. sqlx also looks for such connections at this interval.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for beginning a transaction, which equals sqlx's default wait for a connection.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A new transaction, and the host on which it runs.
type Begun = (PgTransaction<'static>, Arc<HandlerHost>);

/// Keeps the current host, and replaces it after a failure.
#[derive(Debug)]
pub(super) struct HostSelector {
    origin: PoolOrigin,
    /// The host for new transactions. It stays locked while one is selected, so that the handlers share the result.
    current: Mutex<Option<Arc<HandlerHost>>>,
    /// Says when an address check is due, and makes it.
    address_check: Arc<CheckTimer>,
    /// When the host's pool last had no idle connection.
    last_busy: AtomicInstant,
}

impl HostSelector {
    pub(super) fn new(origin: PoolOrigin) -> Self {
        Self {
            origin,
            current: Mutex::default(),
            address_check: Arc::new(CheckTimer::new()),
            last_busy: AtomicInstant::now(),
        }
    }

    /// Begins a transaction. The server ends a statement, or the idle transaction, after `statement_timeout`.
    pub(super) async fn begin(
        &self,
        connector: &Arc<Connector>,
        statement_timeout: Duration,
    ) -> Result<Begun, StoreError> {
        // `begin_with_retry` records its current host here, so that it can be marked as failed even after a timeout.
        let mut last_tried = None;

        // The futures that connect are large, so this file boxes them.
        let attempts = Box::pin(self.begin_with_retry(connector, statement_timeout, &mut last_tried));
        let error = match timeout(BEGIN_TIMEOUT, attempts).await {
            Ok(Ok(begun)) => return Ok(begun),
            Ok(Err(error)) => error,
            Err(_) => StoreError::new(StoreErrorKind::Unavailable, format!("no response within {BEGIN_TIMEOUT:?}")),
        };

        if let Some(host) = last_tried {
            host.report_outage();
        }
        Err(error)
    }

    /// Tries the current host and, if that fails, a newly selected one. A first failure need not be an outage: the
    /// pool's password may have expired, or its connection may have been closed while idle.
    async fn begin_with_retry(
        &self,
        connector: &Arc<Connector>,
        statement_timeout: Duration,
        last_tried: &mut Option<Arc<HandlerHost>>,
    ) -> Result<Begun, StoreError> {
        let first = self.get_or_open_host(connector).await?;
        *last_tried = Some(Arc::clone(&first));
        match first.unless_replaced(first.begin(statement_timeout)).await {
            Ok(Ok(tx)) => {
                self.close_surplus(&first.pool);
                return Ok((tx, first));
            }
            // `BEGIN` has failed (the inner error), or another server has become the primary (the outer one). Only the
            // second attempt's error is returned.
            Ok(Err(_)) | Err(_) => first.report_outage(),
        }

        // Unlike the first attempt, the second does not watch for a failover, and only the caller's timeout ends it. A
        // newly selected host also has no surplus connections to close.
        let second = self.get_or_open_host(connector).await?;
        *last_tried = Some(Arc::clone(&second));
        let tx = second.begin(statement_timeout).await.map_err(begin_failed)?;
        Ok((tx, second))
    }

    /// Closes one connection if the pool has had idle ones throughout the last [`IDLE_TIMEOUT`].
    ///
    /// sqlx's own idle timeout is not enough. It uses its connections in turn, so after a burst, a trickle of events
    /// would keep all of them open.
    fn close_surplus(&self, pool: &PgPool) {
        if !self.origin.is_own() {
            return;
        }

        if pool.num_idle() == 0 {
            self.last_busy.set_to_now();
            return;
        }

        let has_surplus = self.last_busy.elapsed() >= IDLE_TIMEOUT;
        if has_surplus && let Some(mut spare) = pool.try_acquire() {
            spare.close_on_drop();
        }
    }

    /// Returns a connection to the current host, without beginning a transaction.
    pub(super) async fn acquire(&self, connector: &Arc<Connector>) -> Result<PoolConnection<Postgres>, StoreError> {
        let host = self.get_or_open_host(connector).await?;
        host.pool.acquire().await.map_err(|error| {
            host.report_outage();
            begin_failed(error)
        })
    }

    /// Returns the current host, or opens a new one if there is none or it has failed.
    async fn get_or_open_host(&self, connector: &Arc<Connector>) -> Result<Arc<HandlerHost>, StoreError> {
        let mut current = self.current.lock().await;
        if let Some(host) = &*current {
            self.start_address_check_if_due(connector, host);
            if !host.has_failed() {
                return Ok(Arc::clone(host));
            }
        }

        // Let go of the failed host first, even if no other can be opened.
        *current = None;
        let host = Arc::new(Box::pin(self.open_host(connector)).await?);
        *current = Some(Arc::clone(&host));
        Ok(host)
    }

    /// Marks `host` as failed if the address leads to another server. The check runs in the background, so that no
    /// handler waits for it.
    pub(super) fn start_address_check_if_due(&self, connector: &Arc<Connector>, host: &Arc<HandlerHost>) {
        if !self.origin.is_own() || !self.address_check.take_due() {
            return;
        }

        let connector = Arc::clone(connector);
        let host = Arc::clone(host);
        let address_check = Arc::clone(&self.address_check);
        tokio::spawn(async move {
            // This may open a connection. It returns the server that has replaced `host.server`, if any.
            let new_server = address_check.successor(&connector, host.server).await;
            if new_server.is_some() {
                host.report_outage();
            }
        });
    }

    async fn open_host(&self, connector: &Arc<Connector>) -> Result<HandlerHost, StoreError> {
        let (size, inherited) = match &self.origin {
            PoolOrigin::Application(pool) => return HandlerHost::open(pool.clone()).await,
            PoolOrigin::Own { size, inherited } => (*size, inherited),
        };

        // This connection only shows which server works. The pool opens its own.
        let (connection, options) = connector.select_host().await?;
        connection.close().await.map_err(begin_failed)?;

        let pool_options = match inherited {
            Some(inherited) => without_parent(inherited, size, &options),
            None => PgPoolOptions::new(),
        };

        // A closed connection fails at BEGIN, before the handler runs, so a ping for each event is not needed.
        let pool = pool_options
            .min_connections(0)
            .max_connections(size)
            .test_before_acquire(false)
            .acquire_timeout(ACQUIRE_TIMEOUT)
            .idle_timeout(IDLE_TIMEOUT)
            .connect_lazy_with(options);

        let host = HandlerHost::open(pool).await?;
        Ok(host.with_failover_watch(connector))
    }
}

/// Copies a pool's options, which is the only way to get its hooks.
///
/// The pool of a `#[sqlx::test]` has a parent, whose limit on connections a copy would share with all running tests. A
/// parent cannot be removed, so this replaces it with one that never connects.
fn without_parent(inherited: &PgPoolOptions, size: u32, options: &PgConnectOptions) -> PgPoolOptions {
    let unused = PgPoolOptions::new().max_connections(size).connect_lazy_with(options.clone());
    inherited.clone().parent(unused)
}

/// A point in time that tasks can update without a lock. It is precise to a second.
#[derive(Debug)]
struct AtomicInstant {
    origin: Instant,
    seconds_since_origin: AtomicU64,
}

impl AtomicInstant {
    fn now() -> Self {
        Self { origin: Instant::now(), seconds_since_origin: AtomicU64::new(0) }
    }

    fn set_to_now(&self) {
        self.seconds_since_origin.store(self.origin.elapsed().as_secs(), Relaxed);
    }

    fn elapsed(&self) -> Duration {
        self.origin.elapsed().saturating_sub(Duration::from_secs(self.seconds_since_origin.load(Relaxed)))
    }
}

/// Where the hosts get their pools.
#[derive(Debug)]
pub(super) enum PoolOrigin {
    /// Each host has a new pool with up to `size` connections. It has the hooks of `inherited`, such as
    /// `after_connect`.
    Own { size: u32, inherited: Option<Arc<PgPoolOptions>> },
    /// Every host uses the application's pool. The application decides where that connects, and when it closes
    /// connections.
    Application(PgPool),
}

impl PoolOrigin {
    const fn is_own(&self) -> bool {
        matches!(self, Self::Own { .. })
    }
}
