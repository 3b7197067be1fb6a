//! Connections of a relay: each call has a deadline, and a connection that was in doubt is never used again.
//!
//! A pool would hide why a connection could not be made, and would take back one whose transaction was cut off in the
//! middle. Here a call owns its connection: it goes back only when the call has ended well.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::postgres::{PgArguments, PgConnection, PgRow};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, FromRow, Postgres, Row as _, Transaction};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::db::connect::Connector;
use crate::db::error::store_error;
use crate::db::schema::SchemaName;

/// The longest time to make a connection, login included.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// The longest time until a call has a connection, new or not, when nobody else has it.
pub(crate) const OPEN_DEADLINE: Duration = Duration::from_secs(15);

/// What has rested longer is asked for a sign of life before it is used: the server (`idle_session_timeout`), a pooler or a
/// firewall may have ended it meanwhile, which is no outage.
const FRESH: Duration = Duration::from_secs(1);

/// The longest wait for that sign.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Connections that a route has for its reads, settles and write-backs alone, so that another route whose calls hang
/// costs it nothing. With one, reads and settles would wait for each other.
const OWN: u32 = 2;

/// Connections that each route has for itself: those, and one for its lease.
pub(crate) const PER_ROUTE: u32 = OWN + 1;

/// Connections beyond those of the routes, when nothing is said: what a busy route can use, looking at what waits and
/// writing back failures beside reads and settles.
pub(crate) const SHARED: u32 = 2;

/// The connections of one store, and those of them that no route has for itself.
#[derive(Debug)]
pub(crate) struct Pool {
    connector: Connector,
    idle: Mutex<Vec<Idle>>,
    shared: Semaphore,
    /// A pooler gives one connection several sessions of the server: these keep no plans for us.
    is_pooled: AtomicBool,
}

/// A connection that nobody uses.
#[derive(Debug)]
struct Idle {
    connection: PgConnection,
    made: Instant,
    since: Instant,
    plans: Option<i32>,
}

impl Pool {
    pub(crate) fn new(connector: Connector) -> Arc<Self> {
        let (shared, is_pooled) = (Semaphore::new(0), AtomicBool::new(false));
        Arc::new(Self { connector, idle: Mutex::default(), shared, is_pooled })
    }

    /// Lets so many more connections be opened, by whoever needs one.
    pub(crate) fn share(&self, connections: u32) {
        self.shared.add_permits(usize::try_from(connections).unwrap_or(0));
    }

    /// Says goodbye to the server on all idle connections.
    pub(crate) async fn close(&self) {
        let idle = std::mem::take(&mut *self.lock());
        for rested in idle {
            // The server notices the closed socket if the goodbye does not arrive.
            if let Err(error) = rested.connection.close().await {
                tracing::debug!(%error, "a database connection did not close cleanly");
            }
        }
    }

    /// The connection that has rested shortest, if there is one and it still works.
    async fn rested(&self) -> Option<Idle> {
        let mut last = self.lock().pop()?;
        if last.since.elapsed() < FRESH || matches!(timeout(PING_TIMEOUT, last.connection.ping()).await, Ok(Ok(()))) {
            return Some(last);
        }
        // The others have rested longer.
        self.lock().clear();
        None
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Idle>> {
        // A panic while the list was locked leaves a list of connections all the same.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one route may open of a pool.
#[derive(Debug)]
pub(crate) struct Sessions {
    pool: Arc<Pool>,
    own: Semaphore,
    ownership: Semaphore,
}

/// What a call is for, which decides for whom it may have to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Reads, settles, write-backs.
    Work,
    /// Leases: one connection is theirs alone, since a renewal that waits behind slow work loses the route.
    Ownership,
}

/// The start of a transaction whose statements the server itself ends in time. A call that is only given up here leaves
/// a backend behind for as long as it waits for a lock: called again and again, they would fill the server.
#[derive(Debug)]
pub(crate) struct Begin(Arc<str>);

/// How long a transaction may say nothing: the server takes its locks back then.
const MAX_IDLE: Duration = Duration::from_secs(15);

impl Begin {
    pub(crate) fn new(schema: &SchemaName) -> Self {
        Self(schema.sql(include_str!("sql/begin_write.sql")))
    }

    pub(crate) fn sql(&self, limit: Duration) -> String {
        // Zero would mean no limit.
        let text = |limit: Duration| limit.as_millis().max(1).to_string();
        self.0.replace("{limit_ms}", &text(limit)).replace("{idle_ms}", &text(limit.min(MAX_IDLE)))
    }
}

/// What went wrong inside a call.
#[derive(Debug)]
pub(crate) enum CallError {
    Sql(sqlx::Error),
    Store(StoreError),
}

impl From<sqlx::Error> for CallError {
    fn from(error: sqlx::Error) -> Self {
        Self::Sql(error)
    }
}

impl From<StoreError> for CallError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl Sessions {
    /// Those of a route.
    pub(crate) fn of_route(pool: &Arc<Pool>) -> Arc<Self> {
        Self::with(pool, OWN)
    }

    /// Those of a reader that belongs to no route: one.
    pub(crate) fn of_reader(pool: &Arc<Pool>) -> Arc<Self> {
        Self::with(pool, 1)
    }

    fn with(pool: &Arc<Pool>, own: u32) -> Arc<Self> {
        let own = Semaphore::new(usize::try_from(own).unwrap_or(1));
        Arc::new(Self { pool: Arc::clone(pool), own, ownership: Semaphore::new(1) })
    }

    /// Bounds a call in time and gives its errors their meaning. `doing` names it in errors.
    pub(crate) async fn within<T>(
        &self,
        doing: &'static str,
        deadline: Duration,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, StoreError> {
        let error = match timeout(deadline, call).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(CallError::Sql(error))) => store_error(doing, error),
            Ok(Err(CallError::Store(error))) => error,
            Err(_) => unavailable(format!("{doing}: no response from the database within {deadline:?}")),
        };
        if error.kind() == StoreErrorKind::Unavailable {
            // The other connections were made to the same server and are likely to be as dead.
            self.pool.lock().clear();
        }
        Err(error)
    }

    /// A connection for one call.
    ///
    /// Cancel safe: when the session is dropped before [`Session::keep`], so is the connection, and the server rolls
    /// back what was open on it.
    pub(crate) async fn open(&self) -> Result<Session<'_>, CallError> {
        self.open_for(Purpose::Work).await
    }

    /// As [`Sessions::open`], for a purpose.
    pub(crate) async fn open_for(&self, purpose: Purpose) -> Result<Session<'_>, CallError> {
        let closed = |_| unavailable("the store is closed".to_owned());
        let permit = match purpose {
            Purpose::Ownership => self.ownership.acquire().await,
            // Its own first: whoever has none left may need what is shared.
            Purpose::Work => tokio::select! {
                biased;
                own = self.own.acquire() => own,
                shared = self.pool.shared.acquire() => shared,
            },
        };
        let permit = permit.map_err(closed)?;
        let (connection, made, plans) = match self.pool.rested().await {
            Some(Idle { connection, made, plans, .. }) => (connection, made, plans),
            None => {
                let connected = timeout(CONNECT_DEADLINE, self.connect()).await;
                let late = |_| unavailable(format!("no connection to the database within {CONNECT_DEADLINE:?}"));
                (connected.map_err(late)??, Instant::now(), None)
            }
        };
        Ok(Session { connection, made, plans, sessions: self, _permit: permit })
    }

    /// A new connection, to a primary: where an address leads to a replica for a while, also what only reads would be
    /// told of a past in which events are missing. A primary does not become a replica while its sessions live.
    async fn connect(&self) -> Result<PgConnection, CallError> {
        let wrong = |error| store_error("connecting to the database", error);
        let mut connection = self.pool.connector.connect().await?;
        let row = connection.fetch_one(sqlx::raw_sql(include_str!("sql/is_replica.sql"))).await.map_err(wrong)?;
        if row.try_get(0)? { Err(replica().into()) } else { Ok(connection) }
    }
}

/// A connection that one call owns.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    connection: PgConnection,
    /// When it was connected, at the latest.
    made: Instant,
    /// The server's session that keeps plans for this connection.
    plans: Option<i32>,
    sessions: &'a Sessions,
    _permit: SemaphorePermit<'a>,
}

impl Session<'_> {
    pub(crate) fn connection(&mut self) -> &mut PgConnection {
        &mut self.connection
    }

    /// Begins a transaction in which the server ends each statement after `limit`.
    pub(crate) async fn begin(&mut self, begin: &Begin, limit: Duration) -> Result<(), CallError> {
        self.connection.execute(sqlx::raw_sql(AssertSqlSafe(begin.sql(limit)))).await?;
        Ok(())
    }

    /// Commits, and gives the connection back.
    pub(crate) async fn commit(mut self) -> Result<(), CallError> {
        self.connection.execute(sqlx::raw_sql("COMMIT")).await?;
        self.keep();
        Ok(())
    }

    /// Rolls back, and gives the connection back.
    pub(crate) async fn roll_back(mut self) -> Result<(), CallError> {
        self.connection.execute(sqlx::raw_sql("ROLLBACK")).await?;
        self.keep();
        Ok(())
    }

    /// The call has ended well and left nothing open: the connection may serve another.
    pub(crate) fn keep(self) {
        let Self { connection, made, plans, sessions, .. } = self;
        sessions.pool.lock().push(Idle { connection, made, since: Instant::now(), plans });
    }

    /// Whether it was connected before this moment: the server has not crashed since, which ends all sessions.
    pub(crate) fn is_older_than(&self, moment: Instant) -> bool {
        self.made <= moment
    }

    /// The server's session that keeps plans for this connection, if one does.
    pub(crate) fn plans(&self) -> Option<i32> {
        self.plans
    }

    /// Notes which session has answered by a plan that it keeps.
    pub(crate) fn met(&mut self, pid: i32) {
        if self.plans.replace(pid).is_some_and(|before| before != pid) {
            self.found_pooled();
        }
    }

    /// Whether a pooler is known to lead a connection to one session after another.
    pub(crate) fn is_pooled(&self) -> bool {
        self.sessions.pool.is_pooled.load(Ordering::Relaxed)
    }

    pub(crate) fn found_pooled(&self) {
        self.sessions.pool.is_pooled.store(true, Ordering::Relaxed);
    }
}

/// Begins a transaction, or a savepoint inside an open one. The driver sends parse and bind separately; outside a
/// transaction, a pooler could route them to different sessions.
pub(crate) async fn looking(conn: &mut PgConnection) -> Result<Transaction<'_, Postgres>, sqlx::Error> {
    if conn.is_in_transaction() { conn.begin().await } else { conn.begin_with(include_str!("sql/look.sql")).await }
}

/// Runs one query as an unnamed statement inside [`looking`], which makes it safe behind a pooler.
pub(crate) async fn fetch_all<T: for<'r> FromRow<'r, PgRow>>(
    conn: &mut PgConnection,
    query: Query<'_>,
) -> sqlx::Result<Vec<T>> {
    let mut transaction = looking(conn).await?;
    let rows = query.persistent(false).fetch_all(&mut *transaction).await?;
    transaction.commit().await?;
    rows.iter().map(|row| T::from_row(row)).collect()
}

/// Like [`fetch_all`], for a query that returns one row.
pub(crate) async fn fetch_one<T: for<'r> FromRow<'r, PgRow>>(
    conn: &mut PgConnection,
    query: Query<'_>,
) -> sqlx::Result<T> {
    fetch_all(conn, query).await?.pop().ok_or(sqlx::Error::RowNotFound)
}

type Query<'q> = sqlx::query::Query<'q, Postgres, PgArguments>;

/// A replica's view of events and locks is stale. It counts as unavailable, since a failover resolves it.
pub(crate) fn replica() -> StoreError {
    unavailable("the server is a replica; a relay needs the primary".to_owned())
}

fn unavailable(detail: String) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, detail)
}

#[cfg(test)]
mod tests;
