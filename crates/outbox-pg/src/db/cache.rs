//! Opens the connections to one database, and reuses them.
//!
//! A database's address is the list of hosts in its connection string. A caller takes one of its [`Connections`] with
//! `checkout`, and returns it with `keep` if its work succeeded. A connection that is dropped instead is closed.
//!
//! The primary is the running PostgreSQL instance to which the address leads, and a `ServerId` identifies it. After a
//! failover, the same address leads to another primary. `Connections` notices that when it opens a connection, and then
//! discards those to the old one.
//!
//! A checkout prefers a connection that is warm for the outbox's schema (see `idle`).
//!
//! Periodic tasks take turns, so that they share one connection instead of each opening its own.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::Connection as _;
use sqlx::postgres::PgConnection;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::db::connect::Connector;
use crate::db::error::{replica, store_error};
use crate::db::identity::{ServerId, identify};
pub(crate) use crate::db::idle::{Cache, PooledConnection, Slot};
use crate::db::idle::{DatabaseKey, IdleConnection, MAX_SCHEMAS, Taken, close_gracefully};
use crate::db::preparing::ModeSelector;
use crate::db::primary::CheckTimer;
use crate::db::schema::SchemaName;
use crate::db::served::ServedSchemas;

/// The timeout for opening a connection, including authentication.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// A connection that has been idle for this long is pinged before use. The server (`idle_session_timeout`), a pooler or
/// a firewall may have closed it, which must not be reported as an outage.
const PING_AFTER_IDLE: Duration = Duration::from_secs(1);

const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest wait in [`Connections::wait_for_turn`].
const TURN_WAIT: Duration = Duration::from_millis(250);

/// How long a checkout waits for a warm connection that is busy. Warming up another one takes about as long.
const WARM_WAIT: Duration = Duration::from_millis(10);

/// Opens and reuses the connections to one address, and tracks the primary to which it leads.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) connector: Connector,
    /// Holds the idle connections. Other databases may share it.
    cache: Arc<Cache>,
    cache_key: DatabaseKey,
    /// Decides whether calls on these connections use prepared statements.
    pub(crate) mode_selector: ModeSelector,
    /// The primary that the newest connection reached, or `None` before the first. Connections to any other are not
    /// reused. Receivers are notified only when one primary replaces another.
    primary: watch::Sender<Option<ServerId>>,
    /// Tells callers when [`check_address`](Self::check_address) is due, and makes that check.
    pub(crate) address_check: CheckTimer,
    /// Held by the periodic task whose turn it is.
    turn_lock: tokio::sync::Mutex<()>,
    /// The schemas for which an open connection is warm, whether it is idle or busy.
    served: ServedSchemas,
    /// Notified when a connection becomes idle.
    returned: Notify,
}

impl Connections {
    pub(crate) fn new(connector: Connector, cache: &Arc<Cache>) -> Arc<Self> {
        Arc::new(Self {
            connector,
            cache: Arc::clone(cache),
            cache_key: cache.register_database(),
            mode_selector: ModeSelector::default(),
            primary: watch::Sender::default(),
            address_check: CheckTimer::new(),
            turn_lock: tokio::sync::Mutex::default(),
            served: ServedSchemas::default(),
            returned: Notify::new(),
        })
    }

    /// Like [`checkout`](Self::checkout), for a caller that prefers no schema.
    pub(crate) fn checkout_any(&self) -> impl Future<Output = Result<(PooledConnection, Slot), StoreError>> {
        self.checkout(None)
    }

    /// Returns an idle connection that responds, or else a new one. `schema` is the one that the caller will query.
    /// The slot counts the connection against the cache's limit. Cancel safe.
    pub(crate) async fn checkout(&self, schema: Option<&SchemaName>) -> Result<(PooledConnection, Slot), StoreError> {
        if let Some(schema) = schema {
            // On timeout, any connection will do.
            let _ = timeout(WARM_WAIT, self.wait_for_warm_connection(schema)).await;
        }

        let Taken { idle, slot } = self.cache.take_or_reserve(self.cache_key, schema).await;
        let reused = match idle {
            Some(idle) => self.reuse_or_discard_all(idle).await,
            None => None,
        };
        let mut pooled = match reused {
            Some(pooled) => pooled,
            None => self.open_new().await?,
        };

        // The schema counts as served until the last connection that holds its registration is dropped.
        if let Some(schema) = schema {
            let registration = self.served.register(schema);
            pooled.warm_schemas.insert(registration);
        }
        Ok((pooled, slot))
    }

    /// Waits while all connections that are warm for `schema` are busy.
    ///
    /// A connection that is warm for [`MAX_SCHEMAS`] schemas is not given to another. With more schemas than that,
    /// taking whichever connection is idle would soon fill them all up, and force new connections to be opened.
    async fn wait_for_warm_connection(&self, schema: &SchemaName) {
        loop {
            // Subscribe before checking, or a connection that is returned between the two would be missed.
            let returned = self.returned.notified();

            let is_crowded = self.served.count() > MAX_SCHEMAS;
            let has_warm_connection = self.served.contains(schema);
            let should_wait = is_crowded && has_warm_connection && !self.cache.has_idle_warm(self.cache_key, schema);
            if !should_wait {
                return;
            }

            returned.await;
        }
    }

    /// Returns the idle connection if it still leads to the primary and responds. If not, discards all idle ones.
    async fn reuse_or_discard_all(&self, idle: IdleConnection) -> Option<PooledConnection> {
        let IdleConnection { idle_since, mut pooled, .. } = idle;

        let is_usable = if self.is_former_primary(pooled.server_id) {
            false
        } else if idle_since.elapsed() >= PING_AFTER_IDLE {
            responds(&mut pooled.connection).await
        } else {
            true
        };
        if is_usable {
            return Some(pooled);
        }

        // The cache prefers the most recently used connection, so the others are probably closed too.
        self.discard_idle();
        None
    }

    async fn open_new(&self) -> Result<PooledConnection, StoreError> {
        let Ok(connected) = timeout(CONNECT_DEADLINE, self.connect_to_primary()).await else {
            let detail = format!("no connection to the database within {CONNECT_DEADLINE:?}");
            return Err(StoreError::new(StoreErrorKind::Unavailable, detail));
        };
        connected
    }

    /// Opens a connection, and records which primary it has reached. Fails if it has reached a replica.
    ///
    /// An address can briefly lead to a replica, where even reads are unsafe because its snapshot may lack committed
    /// events. One check per connection is enough, since a primary cannot become a replica without ending its sessions.
    async fn connect_to_primary(&self) -> Result<PooledConnection, StoreError> {
        let mut connection = self.connector.connect().await?;

        let peer = identify(&mut connection).await.map_err(|error| store_error("connecting to the database", error))?;
        if peer.is_replica {
            return Err(replica());
        }

        self.set_primary(peer.id);
        Ok(PooledConnection::new(connection, peer.id))
    }

    /// Takes a connection back, and keeps it for reuse. It must not be in a transaction.
    pub(crate) fn keep(&self, pooled: PooledConnection) {
        self.cache.put(self.cache_key, pooled);
        self.returned.notify_waiters();
    }

    /// Drops this database's idle connections, without waiting for them to close.
    pub(crate) fn discard_idle(&self) {
        self.cache.discard_all(self.cache_key);
    }

    /// Closes this database's idle connections gracefully.
    pub(crate) async fn close(&self) {
        for idle in self.cache.take_all(self.cache_key) {
            close_gracefully(idle.pooled.connection).await;
        }
    }

    /// Closes connections that have been idle for `age`, until only `kept` are idle. This applies to the whole cache,
    /// including the connections of any other database that shares it.
    pub(crate) fn close_surplus(&self, kept: usize, age: Duration) {
        self.cache.close_surplus(kept, age);
    }

    /// Makes periodic tasks take turns with one connection. Their timers start together, so each would otherwise open
    /// its own. A task holds the result while it uses the connection.
    ///
    /// Returns `None` if another task's turn outlasts [`TURN_WAIT`]. The caller then goes ahead without a turn.
    pub(crate) async fn wait_for_turn(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        timeout(TURN_WAIT, self.turn_lock.lock()).await.ok()
    }

    /// Returns a future that completes when the primary changes. It sees every change after this call, even before it
    /// is first polled.
    pub(crate) fn next_primary_change(&self) -> impl Future<Output = ()> {
        let mut primary = self.primary.subscribe();
        async move {
            let _ = primary.changed().await; // cannot fail, because `self` has the sender
        }
    }

    /// Waits until a connection has reached another primary than `id`.
    pub(crate) async fn until_replaced(&self, id: ServerId) {
        loop {
            // Subscribe before checking, or a change between the two would be missed.
            let changed = self.next_primary_change();
            if self.is_former_primary(id) {
                return;
            }
            changed.await;
        }
    }

    fn is_former_primary(&self, id: ServerId) -> bool {
        self.primary.borrow().is_some_and(|primary| primary != id)
    }

    /// Finds out whether the address now leads to another primary, and records it. This connects to the host that
    /// worked last, and to the others only if that one is read-only. It reuses a recent check by the same process.
    pub(crate) async fn check_address(&self) {
        let Some(known) = *self.primary.borrow() else { return };
        if let Some(new_primary) = self.address_check.successor(&self.connector, known).await {
            self.set_primary(new_primary);
        }
    }

    /// Opens and closes a connection, only to record which primary it reaches. Unlike
    /// [`check_address`](Self::check_address), this tries every host of the address.
    pub(crate) async fn check_all_hosts(&self) {
        if let Ok(pooled) = self.open_new().await {
            close_gracefully(pooled.connection).await;
        }
    }

    /// Records the primary that a connection from outside the cache has reached, but only if none is known yet.
    pub(crate) fn assume_primary(&self, id: ServerId) {
        if self.primary.borrow().is_none() {
            self.set_primary(id);
        }
    }

    /// Records the primary that a new connection has reached.
    pub(crate) fn set_primary(&self, id: ServerId) {
        // The closure always stores `id`. Its result decides only whether receivers are notified, and the first primary
        // replaces none.
        let is_replaced = self.primary.send_if_modified(|primary| {
            let previous = primary.replace(id);
            previous.is_some_and(|previous| previous != id)
        });

        if is_replaced {
            self.discard_idle();
        }
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        self.discard_idle();
    }
}

async fn responds(connection: &mut PgConnection) -> bool {
    matches!(timeout(PING_TIMEOUT, connection.ping()).await, Ok(Ok(())))
}

#[cfg(test)]
mod on_postgres {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use outbox_testkit::services::postgres::require_database;

    use super::*;
    use crate::db::config::PgConfig;

    #[tokio::test]
    async fn call_waits_for_the_connection_of_its_outbox_only_among_many() {
        let database = require_database("cache_warm");
        let server = Connections::new(PgConfig::new(&database.url).connector(), &Cache::new(4));
        let own = SchemaName::default();
        let (busy, _slot) = server.checkout(Some(&own)).await.unwrap();
        assert!(server.wait_for_warm_connection(&own).now_or_never().is_some());

        for tenant in 0..MAX_SCHEMAS {
            let schema = SchemaName::new(format!("tenant_{tenant}")).unwrap();
            server.keep(server.checkout(Some(&schema)).await.unwrap().0);
        }
        let mut waiting = pin!(server.wait_for_warm_connection(&own));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(server.checkout(Some(&own)).await.expect("the wait is bounded"));
        server.keep(busy);
        assert!(waiting.now_or_never().is_some());
    }
}
