//! The permits that a call needs if its outbox shares a connection budget with others.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

/// The concurrent calls of one outbox, apart from those for its leases. With two, a read and a settle can overlap.
const CALLS_PER_OUTBOX: usize = 2;

/// The permits of one call.
pub(crate) type Borrowed<'a> = [Option<SemaphorePermit<'a>>; 3];

tokio::task_local! {
    /// When the current call's deadline began to run, or `None` while the call waits for the budget.
    static STARTED: Cell<Option<Instant>>;
}

/// Runs a call, or returns `None` once `limit` has passed. The limit starts again when the call gets a connection from a
/// budget. Otherwise, under overload, calls would get one just before their deadline and then close it unused.
pub(crate) async fn limited<T>(limit: Duration, mut call: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    let deadline = move || STARTED.with(Cell::get).unwrap_or_else(Instant::now) + limit;
    let run = async {
        loop {
            let at = deadline();
            match timeout_at(at, call.as_mut()).await {
                Ok(value) => return Some(value),
                Err(_) if deadline() == at => return None,
                Err(_) => {}
            }
        }
    };
    STARTED.scope(Cell::new(Some(Instant::now())), run).await
}

/// The parts of a budget from which outboxes borrow.
#[derive(Debug)]
pub(crate) struct Lender {
    /// Connections for any call, and for listening.
    pub(crate) work: Arc<Semaphore>,
    /// Limits the use of `work` beyond each database's first call, so that a slow database leaves some to the others.
    pub(crate) extra: Arc<Semaphore>,
    /// Connections that lease calls can use however busy `work` is.
    pub(crate) spare: Arc<Semaphore>,
}

/// One database's right to a connection of `work` and one of `spare`.
#[derive(Debug)]
pub(crate) struct DatabaseShare {
    lender: Arc<Lender>,
    first_call: Semaphore,
    lease_call: Semaphore,
}

impl DatabaseShare {
    pub(crate) fn new(lender: Arc<Lender>) -> Arc<Self> {
        Arc::new(Self { lender, first_call: Semaphore::new(1), lease_call: Semaphore::new(1) })
    }
}

/// One outbox's access to the budget. It holds nothing between calls.
#[derive(Debug)]
pub(crate) struct Allowance {
    database: Arc<DatabaseShare>,
    calls: Semaphore,
    /// Its last call found the database unavailable, so it may use only `extra`.
    has_failed: AtomicBool,
    _held: Option<OwnedSemaphorePermit>,
}

impl Allowance {
    pub(crate) fn new(database: Arc<DatabaseShare>) -> Self {
        Self { database, calls: Semaphore::new(CALLS_PER_OUTBOX), has_failed: AtomicBool::new(false), _held: None }
    }

    /// Keeps a permit until the allowance is dropped.
    pub(crate) fn holding(self, permit: OwnedSemaphorePermit) -> Self {
        Self { _held: Some(permit), ..self }
    }

    pub(crate) fn record(&self, has_failed: bool) {
        self.has_failed.store(has_failed, Relaxed);
    }

    /// Waits for the right to use one connection. Cancel safe.
    pub(crate) async fn borrow(&self, is_lease_call: bool) -> Borrowed<'_> {
        // Outside `limited`, there is no deadline to move.
        let _ = STARTED.try_with(|started| started.set(None));
        let borrowed = self.acquire(is_lease_call).await;
        let _ = STARTED.try_with(|started| started.set(Some(Instant::now())));
        borrowed
    }

    async fn acquire(&self, is_lease_call: bool) -> Borrowed<'_> {
        let DatabaseShare { lender, lease_call, .. } = &*self.database;
        if !is_lease_call {
            return self.work(self.calls.acquire().await.ok()).await;
        }
        tokio::select! {
            biased;
            spare = async { [lease_call.acquire().await.ok(), lender.spare.acquire().await.ok(), None] } => spare,
            work = self.work(None) => work,
        }
    }

    /// Acquiring cannot fail, because the semaphores are never closed.
    async fn work<'a>(&'a self, call: Option<SemaphorePermit<'a>>) -> Borrowed<'a> {
        let DatabaseShare { lender, first_call, .. } = &*self.database;
        let share = tokio::select! {
            biased;
            first = first_call.acquire(), if !self.has_failed.load(Relaxed) => first,
            extra = lender.extra.acquire() => extra,
        };
        [call, share.ok(), lender.work.acquire().await.ok()]
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_connection_does_not_use_up_a_deadline() {
        let [work, extra, spare] = [1, 1, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        let database = DatabaseShare::new(Arc::new(Lender { work, extra, spare }));
        let (started, limit) = (Instant::now(), Duration::from_secs(5));
        let hang = async || {
            let tenant = Allowance::new(Arc::clone(&database));
            let call = async {
                let _permits = tenant.borrow(false).await;
                std::future::pending::<()>().await;
            };
            assert_eq!(limited(limit, std::pin::pin!(call)).await, None);
            started.elapsed().as_secs()
        };
        let mut ended: [u64; 3] = tokio::join!(hang(), hang(), hang()).into();
        ended.sort_unstable();
        assert_eq!(ended, [5, 10, 15]);
    }

    #[test]
    fn hanging_database_leaves_connections_for_another_and_for_its_own_leases() {
        let [work, extra, spare] = [13, 10, 3].map(|permits| Arc::new(Semaphore::new(permits)));
        let lender = Arc::new(Lender { work, extra, spare });
        let [slow, healthy] = [(); 2].map(|()| DatabaseShare::new(Arc::clone(&lender)));
        let tenants: Vec<_> = (0..20).map(|_| Allowance::new(Arc::clone(&slow))).collect();
        let calls = tenants.iter().flat_map(|tenant| (0..5).filter_map(move |_| tenant.borrow(false).now_or_never()));
        let hanging: Vec<_> = calls.collect();
        assert_eq!(hanging.len(), 11);
        assert!(tenants[0].borrow(true).now_or_never().is_some());
        let other = Allowance::new(healthy);
        assert!(other.borrow(false).now_or_never().is_some());
        other.record(true);
        assert!(other.borrow(false).now_or_never().is_none(), "failing outboxes share the extra connections");
    }
}
