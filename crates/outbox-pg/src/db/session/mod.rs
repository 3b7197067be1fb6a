//! The relay's connection pool. Every call has a deadline, and a connection in an unknown state is never reused.
//!
//! Each call to the store, such as a read or a lease renewal, runs inside [`Sessions::within`], checks out a
//! [`Session`], and returns the connection only on success. A general-purpose pool would hide the cause of a failed
//! connection attempt, and would reuse a connection whose transaction was interrupted.
//!
//! A store has one [`Pool`]. Each of its routes has [`Sessions`], a quota of the pool's connections, so that a
//! stalled route cannot starve another.

mod begin;
mod checkout;
mod error;
mod pool;
mod query;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use tokio::sync::{Semaphore, SemaphorePermit};

pub(crate) use self::begin::Begin;
pub(crate) use self::checkout::Session;
pub(crate) use self::error::CallError;
pub(crate) use self::pool::Pool;
pub(crate) use self::query::{begin_query, fetch_all, fetch_one, fetch_rows};
use crate::db::allowance::CallKind;
use crate::db::deadline::{self, TimedOut};

/// The timeout for obtaining an idle or new connection. It covers a ping and a connection attempt, but not a long wait
/// for another call to return its connection.
pub(crate) const OPEN_DEADLINE: Duration = Duration::from_secs(15);

/// A call that has run for this long is abandoned once the primary has changed. It may be waiting for a frozen server.
pub(crate) const FAILOVER_GRACE: Duration = Duration::from_secs(3);

/// Connections reserved for one route's reads and writes. With only one, reading new events and deleting published ones
/// would block each other.
const ORDINARY_PER_ROUTE: u32 = 2;

/// All connections reserved for one route: [`ORDINARY_PER_ROUTE`] plus one for its lease.
pub(crate) const PER_ROUTE: u32 = ORDINARY_PER_ROUTE + 1;

/// The default number of connections that all routes share. They let a busy route poll retry state and record failures
/// while it reads and deletes.
pub(crate) const SHARED: u32 = 2;

/// One route's quota of connections from a [`Pool`].
#[derive(Debug)]
pub(crate) struct Sessions {
    pool: Arc<Pool>,
    /// The connections that are reserved for the route's ordinary calls.
    ordinary: Semaphore,
    /// The connection that is reserved for the calls that maintain its lease.
    lease: Semaphore,
}

impl Sessions {
    /// Creates the quota of a route.
    pub(crate) fn of_route(pool: &Arc<Pool>) -> Arc<Self> {
        Self::new(pool, ORDINARY_PER_ROUTE)
    }

    /// Creates a quota of one connection, for work outside any route, such as reading the events that match none. Such
    /// work has no lease, so it never uses the connection for one.
    pub(crate) fn of_reader(pool: &Arc<Pool>) -> Arc<Self> {
        Self::new(pool, 1)
    }

    fn new(pool: &Arc<Pool>, ordinary_connections: u32) -> Arc<Self> {
        let ordinary = Semaphore::new(ordinary_connections as usize);
        Arc::new(Self { pool: Arc::clone(pool), ordinary, lease: Semaphore::new(1) })
    }

    /// Runs a call within the time `limit`, and classifies its errors. `operation` names the call in error messages.
    ///
    /// After [`FAILOVER_GRACE`], the call also fails as soon as another primary is found.
    pub(crate) async fn within<T>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, StoreError> {
        // `deadline::run` polls the call through a pinned reference.
        let call = std::pin::pin!(call);

        // Subscribe now, so that a change of primary during the grace period is not missed.
        let primary_changed = self.pool.connections.next_primary_change();
        let failed_over = async {
            tokio::time::sleep(FAILOVER_GRACE).await;
            primary_changed.await;
        };

        let outcome = tokio::select! {
            biased;
            outcome = deadline::run(limit, call) => outcome,
            // This is not recorded as an outage. A connection has reached the new primary, and the idle connections to
            // the old one are already discarded.
            () = failed_over => {
                let detail = format!("{operation}: no response, and the database has restarted or failed over");
                return Err(unavailable(detail));
            }
        };

        let result = match outcome {
            Ok(finished) => finished.map_err(|error| error.into_store_error(operation)),
            Err(TimedOut) => Err(unavailable(format!("{operation}: no response from the database within {limit:?}"))),
        };

        match &result {
            Ok(_) => self.pool.record_success(),
            Err(error) => self.pool.record_failure(error),
        }
        result
    }

    /// Checks out a connection for one ordinary call.
    ///
    /// Cancel safe: dropping the session closes the connection, and the server rolls back any open transaction.
    pub(crate) async fn open(&self) -> Result<Session<'_>, CallError> {
        self.open_for(CallKind::Ordinary).await
    }

    /// Like [`Sessions::open`], for any kind of call.
    pub(crate) async fn open_for(&self, kind: CallKind) -> Result<Session<'_>, CallError> {
        let permit = self.acquire_permit(kind).await?;
        Session::check_out(&self.pool, kind, permit).await
    }

    /// Waits until the route may use another connection for this kind of call.
    async fn acquire_permit(&self, kind: CallKind) -> Result<SemaphorePermit<'_>, StoreError> {
        let permit = match kind {
            CallKind::Lease => self.lease.acquire().await,
            // Prefer a reserved connection, to leave the shared ones to routes that have used up theirs.
            CallKind::Ordinary => tokio::select! {
                biased;
                permit = self.ordinary.acquire() => permit,
                permit = self.pool.shared.acquire() => permit,
            },
        };

        permit.map_err(|_| unavailable("the store is closed".to_owned()))
    }
}

fn unavailable(detail: String) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, detail)
}

#[cfg(test)]
mod tests;
