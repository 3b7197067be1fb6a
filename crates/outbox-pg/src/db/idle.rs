//! Keeps the idle connections of one or several databases, within a limit on all open connections. To make room for a
//! new connection, the [`Cache`] closes the least recently used idle one.
//!
//! A database can hold many outboxes, one in each schema. A connection's server process caches plans and catalog
//! entries for each schema that it has served. Such a connection is warm for that schema, and is reused first.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::Connection as _;
use sqlx::postgres::PgConnection;
use tokio::time::{Instant, timeout};

use crate::db::identity::ServerId;
use crate::db::schema::SchemaName;

/// A connection serves at most this many schemas, which bounds the memory of its server process's caches.
pub(super) const MAX_SCHEMAS: usize = 100;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The idle connections, and a count of those in use. Together they stay within `limit`.
///
/// The cache never makes a caller wait, so callers must themselves use at most `limit` connections at a time.
#[derive(Debug)]
pub(crate) struct Cache {
    limit: usize,
    state: Mutex<State>,
    next_database_key: AtomicU64,
}

impl Cache {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, state: Mutex::default(), next_database_key: AtomicU64::new(0) })
    }

    /// Creates a cache without a limit on the number of connections.
    pub(super) fn unbounded() -> Arc<Self> {
        Self::new(usize::MAX)
    }

    /// Returns a new key, under which one database keeps its connections.
    pub(super) fn register_database(&self) -> DatabaseKey {
        DatabaseKey(self.next_database_key.fetch_add(1, Relaxed))
    }

    /// Returns the numbers of connections, as `(in_use, idle)`.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.in_use, state.idle.len())
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.state.lock().evictions
    }

    /// Makes room for a connection that the caller opens itself.
    pub(crate) async fn reserve(self: &Arc<Self>) -> Slot {
        let (slot, evicted) = {
            let mut state = self.state.lock();
            let slot = Slot::occupy(self, &mut state);
            (slot, state.evict_if_over(self.limit))
        };

        if let Some(evicted) = evicted {
            close_gracefully(evicted.pooled.connection).await;
        }
        slot
    }

    /// Takes an idle connection to `database`. If there is none, makes room for the caller to open one.
    pub(super) async fn take_or_reserve(self: &Arc<Self>, database: DatabaseKey, schema: Option<&SchemaName>) -> Taken {
        let (slot, evicted) = {
            let mut state = self.state.lock();
            let slot = Slot::occupy(self, &mut state);
            if let Some(idle) = state.take_idle(database, schema) {
                return Taken { idle: Some(idle), slot };
            }
            (slot, state.evict_if_over(self.limit))
        };

        if let Some(evicted) = evicted {
            close_gracefully(evicted.pooled.connection).await;
        }
        Taken { idle: None, slot }
    }

    /// Adds a connection to the idle ones.
    pub(super) fn put(&self, database: DatabaseKey, pooled: PooledConnection) {
        self.state.lock().idle.push_back(IdleConnection { database, idle_since: Instant::now(), pooled });
    }

    /// Whether an idle connection to `database` is warm for `schema`.
    pub(super) fn has_idle_warm(&self, database: DatabaseKey, schema: &SchemaName) -> bool {
        self.state.lock().idle.iter().any(|idle| idle.database == database && idle.pooled.warm_schemas.contains(schema))
    }

    /// Drops the connections that have been idle for `age`, without waiting for them to close.
    pub(crate) fn expire(&self, age: Duration) {
        self.state.lock().idle.retain(|idle| idle.idle_since.elapsed() < age);
    }

    /// Drops the idle connections to `database`, without waiting for them to close.
    pub(super) fn discard_all(&self, database: DatabaseKey) {
        self.state.lock().idle.retain(|idle| idle.database != database);
    }

    /// Removes and returns the idle connections to `database`.
    pub(super) fn take_all(&self, database: DatabaseKey) -> VecDeque<IdleConnection> {
        let mut state = self.state.lock();
        let (taken, kept) = std::mem::take(&mut state.idle).into_iter().partition(|idle| idle.database == database);
        state.idle = kept;
        taken
    }

    /// Closes connections that have been idle for `age`, oldest first and in the background, until only `kept` are
    /// idle.
    pub(super) fn close_surplus(&self, kept: usize, age: Duration) {
        let idle = &mut self.state.lock().idle;
        while idle.len() > kept {
            let Some(oldest) = idle.pop_front_if(|oldest| oldest.idle_since.elapsed() >= age) else { break };
            tokio::spawn(close_gracefully(oldest.pooled.connection));
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// The number of [`Slot`]s.
    in_use: usize,
    /// Least recently used first.
    idle: VecDeque<IdleConnection>,
    /// How many idle connections were closed to make room for another.
    evictions: u64,
}

impl State {
    /// Takes a connection to `database` that is warm for `schema`, or else one that may serve another schema. The
    /// search starts at the back, with the most recently used.
    fn take_idle(&mut self, database: DatabaseKey, schema: Option<&SchemaName>) -> Option<IdleConnection> {
        let is_warm = |idle: &IdleConnection| {
            idle.database == database && schema.is_none_or(|schema| idle.pooled.warm_schemas.contains(schema))
        };
        let has_room =
            |idle: &IdleConnection| idle.database == database && idle.pooled.warm_schemas.len() < MAX_SCHEMAS;

        let index = self.idle.iter().rposition(is_warm).or_else(|| self.idle.iter().rposition(has_room))?;
        self.idle.remove(index)
    }

    /// If there are more than `limit` connections, removes the least recently used idle one for the caller to close.
    fn evict_if_over(&mut self, limit: usize) -> Option<IdleConnection> {
        if self.in_use + self.idle.len() <= limit {
            return None;
        }

        // At most `limit` connections are in use, so there is an idle one.
        self.evictions += 1;
        self.idle.pop_front()
    }
}

/// Tells apart the connections of the databases that share a [`Cache`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DatabaseKey(u64);

/// The result of [`Cache::take_or_reserve`].
pub(super) struct Taken {
    /// `None` if the caller must open a new connection.
    pub(super) idle: Option<IdleConnection>,
    pub(super) slot: Slot,
}

/// Counts as one connection in use. Drop it after the connection.
#[derive(Debug)]
pub(crate) struct Slot(Arc<Cache>);

impl Slot {
    /// `state` is that of `cache`, which the caller has locked.
    fn occupy(cache: &Arc<Cache>, state: &mut State) -> Self {
        state.in_use += 1;
        Self(Arc::clone(cache))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.state.lock().in_use -= 1;
    }
}

#[derive(Debug)]
pub(super) struct IdleConnection {
    database: DatabaseKey,
    pub(super) idle_since: Instant,
    pub(super) pooled: PooledConnection,
}

/// An open connection, and what is known about it.
#[derive(Debug)]
pub(crate) struct PooledConnection {
    pub(crate) connection: PgConnection,
    /// A time taken just after the connection was established, so the connection is at least this old.
    pub(super) connected_at: Instant,
    /// The server that the connection reached.
    pub(crate) server_id: ServerId,
    /// The ID of the server process that answered the last read of events. If it changes, the connection leads to a
    /// transaction pooler.
    pub(super) last_backend_pid: Option<i32>,
    /// The schemas for which the connection is warm. `ServedSchemas` has weak references to them, so it notices when
    /// the connection is dropped.
    pub(super) warm_schemas: HashSet<Arc<SchemaName>>,
    /// The names of the statements that the connection has prepared.
    pub(super) prepared: HashSet<String>,
}

impl PooledConnection {
    pub(super) fn new(connection: PgConnection, server_id: ServerId) -> Self {
        Self {
            connection,
            connected_at: Instant::now(),
            server_id,
            last_backend_pid: None,
            warm_schemas: HashSet::new(),
            prepared: HashSet::new(),
        }
    }
}

pub(super) async fn close_gracefully(connection: PgConnection) {
    // If the Terminate message is not delivered, the server still detects the closed socket.
    if let Ok(Err(error)) = timeout(CLOSE_TIMEOUT, connection.close()).await {
        tracing::debug!(%error, "a database connection did not close cleanly");
    }
}
