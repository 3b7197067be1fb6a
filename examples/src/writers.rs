//! Concurrent writers whose workload exposes lost or reordered events.
//!
//! Each transaction inserts its event, pauses and only then locks its order, as an ORM may do. Even the events of one
//! order therefore commit in another order than they were inserted. Some transactions roll back, and a few stay open
//! for seconds.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use fastrand::Rng;
use outbox_core::EventId;
use outbox_pg::Outbox;
use sqlx::PgPool;
use tokio::task::JoinSet;

use crate::legacy_outbox;
use crate::orders::{OrderError, update_order};

/// The percentage of transactions that roll back.
const ROLLED_BACK_PERCENT: u8 = 5;

/// The percentage of transactions that stay open for [`LONG_PAUSE_MS`].
const LONG_PERCENT: u8 = 1;

/// How long a transaction stays open after its event was written.
const PAUSE_MS: Range<u64> = 0..21;

/// How long a long-running transaction stays open.
const LONG_PAUSE_MS: Range<u64> = 1000..2000;

/// The writers' event. It lacks the order's version, which is known only under the order's lock.
#[derive(serde::Serialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "order.changed")]
struct OrderChanged {
    #[event(aggregate_id)]
    order: i64,
    cents: i64,
}

/// The workload parameters.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// The total number of events to commit.
    pub events: usize,
    /// The number of writers, each with its own connection.
    pub writers: usize,
    /// The number of orders. Fewer orders cause more lock contention.
    pub orders: i64,
    /// Seeds each writer's actions. Their interleaving remains nondeterministic.
    pub seed: u64,
}

/// The table that writers insert events into.
#[derive(Debug, Clone, Copy)]
pub enum Table {
    /// `outbox.events`.
    Events,
    /// The table of [`legacy_outbox`].
    Legacy,
}

/// An event whose transaction was committed.
#[derive(Debug, Clone, Copy)]
pub struct Committed {
    /// The event ID.
    pub event: EventId,
    /// The order ID.
    pub order: i64,
    /// The version that the writer gave the order under its lock, which is the event's true position.
    pub version: i64,
    /// When the writer began the transaction.
    pub began_at: Instant,
    /// When the commit returned.
    pub committed_at: Instant,
}

/// The result of a workload.
#[derive(Debug, Default)]
pub struct Journal {
    /// The committed events.
    pub committed: Vec<Committed>,
    /// The events whose transactions were rolled back.
    pub rolled_back: Vec<EventId>,
}

/// Runs all writers to completion, reporting progress in `committed`.
///
/// # Errors
/// Returns the first writer error and stops the other writers.
///
/// # Cancel safety
/// Dropping the future stops the writers. Do not reuse the pool afterwards: it may hold open transactions.
pub async fn run(pool: PgPool, load: Load, committed: Arc<AtomicUsize>) -> Result<Journal, OrderError> {
    run_on(Table::Events, pool, load, committed).await
}

/// Like [`run`], with a choice of table.
///
/// # Errors
/// As for [`run`].
pub async fn run_on(
    table: Table,
    pool: PgPool,
    load: Load,
    committed: Arc<AtomicUsize>,
) -> Result<Journal, OrderError> {
    // Writers claim one event at a time, so a paused writer does not hold up the remaining work.
    let to_do = Arc::new(AtomicUsize::new(load.events));
    let mut writers = JoinSet::new();
    for number in 0..load.writers {
        let seed = load.seed.wrapping_mul(1_000_003).wrapping_add(number as u64);
        let rng = Rng::with_seed(seed);
        writers.spawn(write(table, pool.clone(), rng, load.orders, Arc::clone(&to_do), Arc::clone(&committed)));
    }
    let mut all = Journal::default();
    while let Some(ended) = writers.join_next().await {
        let journal = match ended {
            Ok(journal) => journal?,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_cancelled) => continue, // writers are only cancelled together
        };
        all.committed.extend(journal.committed);
        all.rolled_back.extend(journal.rolled_back);
    }
    Ok(all)
}

async fn write(
    table: Table,
    pool: PgPool,
    mut rng: Rng,
    orders: i64,
    to_do: Arc<AtomicUsize>,
    committed: Arc<AtomicUsize>,
) -> Result<Journal, OrderError> {
    let outbox = Outbox::default();
    let mut journal = Journal::default();
    let take = || to_do.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
    let mut has_one = take();
    while has_one {
        let order = rng.i64(0..orders);
        let cents = rng.i64(1..10_000);
        let is_long = rng.u8(0..100) < LONG_PERCENT;
        let pause = rng.u64(if is_long { LONG_PAUSE_MS } else { PAUSE_MS });
        let keep = rng.u8(0..100) >= ROLLED_BACK_PERCENT;

        let began_at = Instant::now();
        let mut tx = pool.begin().await?;
        let changed = OrderChanged { order, cents };
        let event = match table {
            Table::Events => outbox.in_transaction(&mut tx).enqueue(&changed).await?,
            Table::Legacy => legacy_outbox::enqueue(&mut tx, &changed).await?,
        };
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let added = update_order(&mut tx, order, cents).await?;

        if keep {
            tx.commit().await?;
            let committed_at = Instant::now();
            journal.committed.push(Committed { event, order, version: added.version, began_at, committed_at });
            committed.fetch_add(1, Relaxed);
            has_one = take();
        } else {
            tx.rollback().await?;
            journal.rolled_back.push(event);
        }
    }
    Ok(journal)
}
