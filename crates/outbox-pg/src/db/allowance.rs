//! Shares a process's connections fairly among many outboxes, each of which is a schema in some database.
//!
//! Before a store call uses a connection, it waits for semaphore permits at three levels: [`OutboxLimits`],
//! [`DatabaseLimits`] and [`ProcessLimits`]. An ordinary call takes, in this order:
//!
//! 1. One of its outbox's two `calls` permits.
//! 2. The process's one `lock_waiter` permit, but only while the outbox's tables are locked.
//! 3. Its database's one `guaranteed` permit, or else one of the process's `beyond_guarantee` permits.
//! 4. One of the process's `work` permits, each of which stands for a connection.
//!
//! There are fewer `beyond_guarantee` permits than `work` permits. A database whose calls hang can therefore not take
//! every connection, and each other database can still make its guaranteed call.
//!
//! A call that maintains a lease must not queue behind ordinary calls, or the lease could expire. Three things help it:
//!
//! - It skips steps 1 and 2.
//! - In step 3, only the ordinary call that has the `ordinary_waiter` permit can be ahead of it for `beyond_guarantee`.
//! - Instead of steps 3 and 4, it may take its database's one `spare_user` permit, and then one of the process's
//!   `spare` connections. Ordinary calls cannot use those.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::db::deadline;

/// The concurrent ordinary calls of one outbox. With two, a read and a delete can overlap.
const CALLS_PER_OUTBOX: usize = 2;

/// Selects the permits that a call needs, and so the calls that it can queue behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Reading and deleting events, recording failures, and rebalancing.
    Ordinary,
    /// Joining a route, and renewing or ending the relay's lease on it. These have reserved connections, because the
    /// lease could expire while a renewal queues behind slow calls.
    Lease,
}

/// The limits of one outbox. It holds no connection between calls.
#[derive(Debug)]
pub(crate) struct OutboxLimits {
    database: Arc<DatabaseLimits>,
    /// Limits the outbox to [`CALLS_PER_OUTBOX`].
    calls: Semaphore,
    /// A call has found the database unavailable, and none has succeeded since.
    is_failing: AtomicBool,
    /// A call has timed out waiting for a lock, and no ordinary call has succeeded since.
    has_locked_tables: AtomicBool,
}

impl OutboxLimits {
    pub(crate) fn new(database: Arc<DatabaseLimits>) -> Self {
        Self {
            database,
            calls: Semaphore::new(CALLS_PER_OUTBOX),
            is_failing: AtomicBool::new(false),
            has_locked_tables: AtomicBool::new(false),
        }
    }

    /// Records that a call found the database unavailable. Until one succeeds, the outbox's calls cannot take the
    /// database's `guaranteed` permit.
    pub(crate) fn record_outage(&self) {
        self.is_failing.store(true, Relaxed);
    }

    /// Ends the restriction of [`record_outage`](Self::record_outage).
    pub(crate) fn record_success(&self) {
        self.is_failing.store(false, Relaxed);
    }

    /// Records that a call timed out waiting for a lock. From now on, the outbox's ordinary calls also need the
    /// process's `lock_waiter` permit.
    pub(crate) fn record_lock_timeout(&self) {
        self.has_locked_tables.store(true, Relaxed);
    }

    /// Ends the restriction of [`record_lock_timeout`](Self::record_lock_timeout).
    pub(crate) fn record_tables_unlocked(&self) {
        self.has_locked_tables.store(false, Relaxed);
    }

    /// Waits for the right to use one connection. Cancel safe.
    ///
    /// Each store call runs under a timeout, which a long wait here must not use up. The timeout is therefore suspended
    /// during the wait, and starts again afterwards.
    pub(crate) async fn acquire(&self, kind: CallKind) -> CallPermits<'_> {
        match kind {
            CallKind::Ordinary => deadline::restart_after(self.acquire_for_ordinary_call()).await,
            CallKind::Lease => deadline::restart_after(self.acquire_for_lease_call()).await,
        }
    }

    async fn acquire_for_ordinary_call(&self) -> CallPermits<'_> {
        let process = &self.database.process;
        let call = permit_of(&self.calls).await;
        let lock_waiter =
            if self.has_locked_tables.load(Relaxed) { Some(permit_of(&process.lock_waiter).await) } else { None };
        let connection = self.acquire_work_connection(CallKind::Ordinary).await;

        CallPermits { _call: Some(call), _lock_waiter: lock_waiter, _connection: connection }
    }

    /// Takes a `spare` connection, or a `work` one if that is available sooner.
    async fn acquire_for_lease_call(&self) -> CallPermits<'_> {
        let connection = tokio::select! {
            biased;
            permits = self.acquire_spare_connection() => permits,
            permits = self.acquire_work_connection(CallKind::Lease) => permits,
        };

        CallPermits { _call: None, _lock_waiter: None, _connection: connection }
    }

    async fn acquire_spare_connection(&self) -> ConnectionPermits<'_> {
        let admission = permit_of(&self.database.spare_user).await;
        let connection = permit_of(&self.database.process.spare).await;
        ConnectionPermits { _admission: admission, _connection: connection }
    }

    /// Takes the database's `guaranteed` permit or one of `beyond_guarantee`, whichever is available sooner, and then a
    /// `work` connection.
    async fn acquire_work_connection(&self, kind: CallKind) -> ConnectionPermits<'_> {
        let process = &self.database.process;
        let may_use_guarantee = !self.is_failing.load(Relaxed);
        let admission = tokio::select! {
            biased;
            permit = permit_of(&self.database.guaranteed), if may_use_guarantee => permit,
            permit = process.acquire_beyond_guarantee(kind) => permit,
        };

        let connection = permit_of(&process.work).await;
        ConnectionPermits { _admission: admission, _connection: connection }
    }
}

/// The limits of one database.
#[derive(Debug)]
pub(crate) struct DatabaseLimits {
    process: Arc<ProcessLimits>,
    /// One permit, which lets a call use a `work` connection without a `beyond_guarantee` permit.
    guaranteed: Semaphore,
    /// One permit, so that the database's lease calls use only one `spare` connection at a time.
    spare_user: Semaphore,
}

impl DatabaseLimits {
    pub(crate) fn new(process: Arc<ProcessLimits>) -> Arc<Self> {
        Arc::new(Self { process, guaranteed: Semaphore::new(1), spare_user: Semaphore::new(1) })
    }
}

/// The limits of the process, which all databases share.
#[derive(Debug)]
pub(crate) struct ProcessLimits {
    /// Connections for any call, and for listening to notifications.
    work: Arc<Semaphore>,
    /// Limits how many of `work` are in use besides each database's guaranteed one.
    beyond_guarantee: Arc<Semaphore>,
    /// Connections that lease calls can use however busy `work` is.
    spare: Arc<Semaphore>,
    /// One permit, held by the ordinary call that is waiting for `beyond_guarantee`.
    ordinary_waiter: Semaphore,
    /// One permit for all outboxes whose tables are locked. Their calls only wait, so they share a single connection.
    lock_waiter: Semaphore,
}

impl ProcessLimits {
    /// The process's `Budget` sizes these three semaphores, and also takes permits of them for other uses.
    pub(crate) fn new(work: &Arc<Semaphore>, beyond_guarantee: &Arc<Semaphore>, spare: &Arc<Semaphore>) -> Arc<Self> {
        Arc::new(Self {
            work: Arc::clone(work),
            beyond_guarantee: Arc::clone(beyond_guarantee),
            spare: Arc::clone(spare),
            ordinary_waiter: Semaphore::new(1),
            lock_waiter: Semaphore::new(1),
        })
    }

    /// Ordinary calls join this semaphore's queue one at a time, so a lease call waits behind at most one of them.
    async fn acquire_beyond_guarantee(&self, kind: CallKind) -> SemaphorePermit<'_> {
        let _waiter = match kind {
            CallKind::Ordinary => Some(permit_of(&self.ordinary_waiter).await),
            CallKind::Lease => None,
        };
        permit_of(&self.beyond_guarantee).await
    }
}

/// The permits of one call, with `None` for each that it does not need. Dropping this returns them.
#[derive(Debug)]
pub(crate) struct CallPermits<'a> {
    _call: Option<SemaphorePermit<'a>>,
    _lock_waiter: Option<SemaphorePermit<'a>>,
    _connection: ConnectionPermits<'a>,
}

/// The permits for one connection.
#[derive(Debug)]
struct ConnectionPermits<'a> {
    /// A permit of `guaranteed`, `beyond_guarantee` or `spare_user`.
    _admission: SemaphorePermit<'a>,
    /// A permit of `work` or `spare`.
    _connection: SemaphorePermit<'a>,
}

async fn permit_of(semaphore: &Semaphore) -> SemaphorePermit<'_> {
    // Acquiring fails only if the semaphore has been closed.
    semaphore.acquire().await.expect("the connection limits are never closed")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    fn process_limits(work: usize, beyond_guarantee: usize, spare: usize) -> Arc<ProcessLimits> {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        ProcessLimits::new(&semaphore(work), &semaphore(beyond_guarantee), &semaphore(spare))
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_connection_does_not_use_up_a_deadline() {
        let database = DatabaseLimits::new(process_limits(1, 1, 1));
        let (started, limit) = (Instant::now(), Duration::from_secs(5));
        let hang = async || {
            let tenant = OutboxLimits::new(Arc::clone(&database));
            let call = async {
                let _permits = tenant.acquire(CallKind::Ordinary).await;
                std::future::pending::<()>().await;
            };
            assert_eq!(deadline::run(limit, std::pin::pin!(call)).await, Err(deadline::TimedOut));
            started.elapsed().as_secs()
        };
        let mut ended: [u64; 3] = tokio::join!(hang(), hang(), hang()).into();
        ended.sort_unstable();
        assert_eq!(ended, [5, 10, 15]);
    }

    #[test]
    fn hanging_database_leaves_connections_for_another_and_for_its_own_leases() {
        let process = process_limits(13, 10, 3);
        let [slow, healthy] = [(); 2].map(|()| DatabaseLimits::new(Arc::clone(&process)));
        let tenants: Vec<_> = (0..20).map(|_| OutboxLimits::new(Arc::clone(&slow))).collect();
        let calls = tenants
            .iter()
            .flat_map(|tenant| (0..5).filter_map(move |_| tenant.acquire(CallKind::Ordinary).now_or_never()));
        let hanging: Vec<_> = calls.collect();
        assert_eq!(hanging.len(), 11);
        assert!(tenants[0].acquire(CallKind::Lease).now_or_never().is_some());
        let other = OutboxLimits::new(healthy);
        assert!(other.acquire(CallKind::Ordinary).now_or_never().is_some());
        other.record_outage();
        assert!(
            other.acquire(CallKind::Ordinary).now_or_never().is_none(),
            "failing outboxes share the extra connections"
        );
    }

    #[test]
    fn outboxes_with_locked_tables_share_one_connection() {
        let database = DatabaseLimits::new(process_limits(4, 3, 2));
        let tenants: Vec<_> = (0..5).map(|_| OutboxLimits::new(Arc::clone(&database))).collect();
        tenants.iter().for_each(|tenant| tenant.record_lock_timeout());
        let waiting: Vec<_> =
            tenants.iter().filter_map(|tenant| tenant.acquire(CallKind::Ordinary).now_or_never()).collect();
        assert_eq!(waiting.len(), 1);
        assert!(tenants[4].acquire(CallKind::Lease).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn lease_call_does_not_queue_behind_other_work() {
        let database = DatabaseLimits::new(process_limits(2, 1, 0));
        let started = Instant::now();
        let call = async |kind| {
            let tenant = OutboxLimits::new(Arc::clone(&database));
            let _permits = tenant.acquire(kind).await;
            let waited = started.elapsed().as_secs();
            // tidy: the clock is paused, and this is the call's duration
            tokio::time::sleep(Duration::from_secs(1)).await;
            waited
        };
        let work = futures_util::future::join_all((0..20).map(|_| call(CallKind::Ordinary)));
        let (work, lease) = tokio::join!(work, call(CallKind::Lease));
        assert!(lease <= 2 && work.iter().any(|waited| *waited >= 9), "{lease} s, against {work:?}");
    }
}
