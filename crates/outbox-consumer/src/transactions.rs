//! Begins and commits the handlers' transactions.
//!
//! Returning a connection to the pool and beginning the next transaction cost a round trip each. While events follow
//! each other closely, a commit therefore begins a spare transaction in the same message, for the next handler.
//!
//! PostgreSQL's `now()` is the start of the transaction, so a spare's is slightly early. Two rules limit the effect: a
//! spare expires quickly, and it is used only if it began after every transaction that has committed. Otherwise an
//! event could see an earlier `now()` than its predecessor. The server's exact start time is unknown here. It lies
//! between sending `BEGIN` (`requested_at`) and getting the response (`begun_by`).

use std::sync::Arc;
use std::time::Duration;

use outbox_core::StoreError;
use outbox_pg::unstable::{HandlerHost, HandlerPool};
use parking_lot::Mutex;
use sqlx::PgTransaction;
use tokio::time::{Instant, sleep};

/// A spare that is this old is rolled back, which bounds how early a handler's `now()` can be.
const SPARE_LIFETIME: Duration = Duration::from_millis(20);

/// If a transaction is wanted this soon after a commit, the consumer is busy, and another will probably follow.
const BUSY_INTERVAL: Duration = Duration::from_millis(5);

/// The handlers' pool, and the spare transactions on its connections.
pub(crate) struct Transactions {
    pub(crate) pool: HandlerPool,
    state: Arc<Mutex<State>>,
}

impl Transactions {
    pub(crate) fn new(pool: HandlerPool) -> Self {
        Self { pool, state: Arc::default() }
    }

    /// Returns a spare, or else begins a transaction. The server ends it if a statement runs, or it stays idle, for
    /// `server_timeout`.
    pub(crate) async fn begin(&self, server_timeout: Duration) -> Result<(PgTransaction<'static>, TxInfo), StoreError> {
        let is_busy = {
            let mut state = self.state.lock();

            // An unsuitable spare is dropped, which frees its connection.
            if let Some(spare) = state.spares.pop()
                && self.is_suitable(&spare, server_timeout, &state)
            {
                return Ok((spare.tx, spare.info));
            }

            state.committed_at.is_some_and(|at| at.elapsed() < BUSY_INTERVAL)
        };

        let (tx, host) = self.pool.begin_limited(server_timeout).await?;
        Ok((tx, TxInfo { host, server_timeout, begun_by: Instant::now(), is_busy }))
    }

    fn is_suitable(&self, spare: &Spare, server_timeout: Duration, state: &State) -> bool {
        let began_after_committed = state.latest_committed_start.is_none_or(|start| spare.requested_at >= start);

        spare.info.server_timeout == server_timeout
            && spare.is_fresh()
            && began_after_committed
            && self.pool.is_current(&spare.info.host)
    }

    /// Commits, and begins a spare if another transaction will probably follow.
    pub(crate) async fn commit(&self, mut tx: PgTransaction<'static>, info: &TxInfo) -> sqlx::Result<()> {
        let TxInfo { host, server_timeout, begun_by, is_busy } = info;
        let requested_at = Instant::now();

        // A connection of the application's own pool, or of a pooler, may not be kept, because other clients need it.
        let spare = if *is_busy && host.may_keep_connections() {
            host.commit_and_begin(&mut tx, *server_timeout).await?;
            let info = TxInfo {
                host: Arc::clone(host),
                server_timeout: *server_timeout,
                begun_by: Instant::now(),
                is_busy: true,
            };
            Some(Spare { tx, info, requested_at })
        } else {
            tx.commit().await?;
            None
        };

        self.on_commit(*begun_by, spare);
        Ok(())
    }

    /// Records a commit and keeps its spare. Starts the task that drops expired spares, unless that is running.
    fn on_commit(&self, begun_by: Instant, spare: Option<Spare>) {
        let mut state = self.state.lock();
        state.committed_at = Some(Instant::now());
        state.latest_committed_start = state.latest_committed_start.max(Some(begun_by));
        state.spares.extend(spare);

        if !state.spares.is_empty() && !state.is_reaping {
            state.is_reaping = true;
            tokio::spawn(reap(Arc::clone(&self.state)));
        }
    }
}

/// Returns the database server's timeout for the transaction of a handler with this timeout. It is longer, so that it
/// ends only a statement that outlives its handler.
pub(crate) fn server_timeout_for(handler_timeout: Duration) -> Duration {
    2 * handler_timeout
}

/// What [`Transactions::commit`] needs to know about a transaction.
pub(crate) struct TxInfo {
    /// The database server on which it runs.
    pub(crate) host: Arc<HandlerHost>,
    /// The server's timeout for a statement or an idle time.
    server_timeout: Duration,
    /// When the response to its `BEGIN` arrived.
    begun_by: Instant,
    /// Whether it was wanted soon after a commit.
    is_busy: bool,
}

/// A transaction that has begun, and that no handler has used yet.
struct Spare {
    tx: PgTransaction<'static>,
    info: TxInfo,
    /// When its `BEGIN` was about to be sent.
    requested_at: Instant,
}

impl Spare {
    fn is_fresh(&self) -> bool {
        self.info.begun_by.elapsed() < SPARE_LIFETIME
    }
}

#[derive(Default)]
struct State {
    /// The oldest first.
    spares: Vec<Spare>,
    /// When the last commit ended.
    committed_at: Option<Instant>,
    /// The latest `begun_by` of any committed transaction.
    latest_committed_start: Option<Instant>,
    /// Whether a [`reap`] task is running.
    is_reaping: bool,
}

/// Drops old spares until none is left.
async fn reap(state: Arc<Mutex<State>>) {
    loop {
        sleep(SPARE_LIFETIME).await;

        let mut state = state.lock();
        state.spares.retain(Spare::is_fresh);
        if state.spares.is_empty() {
            state.is_reaping = false;
            return;
        }
    }
}
