//! Divides a process's connections among its uses, so that no use can starve another.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::ConfigError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::db::cache::{Cache, Slot};
use crate::db::session::Allowance;

/// The valid sizes. The smallest gives each use two connections, and turns twice that.
const SIZES: RangeInclusive<u32> = 8..=1_000;

/// How long an idle connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A limit on the connections that a process has open, to all databases together. Cheap to clone.
///
/// | Part | Share | Use |
/// |---|---|---|
/// | Short | A fifth, at least 2 | Discovery and polling. Databases that failed last time get half of them at most |
/// | Spare | A sixth, at least 2 | Borrowed by turns, retention and the admin API |
/// | Long | The rest | One per turn, and one per database that is listened to, up to half of them |
#[derive(Debug, Clone)]
pub struct Budget {
    size: usize,
    long_size: usize,
    pub(super) cache: Arc<Cache>,
    short: Arc<Semaphore>,
    failing: Arc<Semaphore>,
    spare: Arc<Semaphore>,
    long: Arc<Semaphore>,
    listeners: Arc<Semaphore>,
}

/// The right to run a relay on one outbox. It includes one connection.
#[derive(Debug)]
pub struct Turn(pub(super) Allowance);

/// Room for one connection that the holder opens itself. Drop it after the connection.
#[derive(Debug)]
pub struct Reservation {
    _slot: Slot,
    _permits: Permits,
}

/// A permit of one part of the budget, and one of the limit within that part if it applies.
pub(super) type Permits = (Option<OwnedSemaphorePermit>, Option<OwnedSemaphorePermit>);

impl Budget {
    /// Creates a budget of 8 to 1,000 connections.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for any other number.
    pub fn new(max_connections: u32) -> Result<Self, ConfigError> {
        if !SIZES.contains(&max_connections) {
            let problem = format!("must be {} to {}, got {max_connections}", SIZES.start(), SIZES.end());
            return Err(ConfigError::new("max_connections", problem));
        }
        let size = max_connections as usize;
        let (short, spare) = ((size / 5).max(2), (size / 6).max(2));
        let long_size = size - short - spare;
        let [short, failing, spare, long, listeners] =
            [short, short / 2, spare, long_size, long_size / 2].map(|permits| Arc::new(Semaphore::new(permits)));
        Ok(Self { size, long_size, cache: Cache::new(size), short, failing, spare, long, listeners })
    }

    /// Returns the limit.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.size
    }

    /// Returns the number of connections in use and the number that are idle.
    #[must_use]
    pub fn usage(&self) -> (usize, usize) {
        self.cache.usage()
    }

    /// Returns how many turns can run at once, beside the listening connections that are open now.
    #[must_use]
    pub fn max_turns(&self) -> usize {
        self.long_size - (self.long_size / 2 - self.listeners.available_permits())
    }

    /// Starts a turn if a connection is free for it.
    #[must_use]
    pub fn try_turn(&self) -> Option<Turn> {
        let reserved = Arc::clone(&self.long).try_acquire_owned().ok()?;
        Some(Turn(Allowance::new(reserved, Arc::clone(&self.spare))))
    }

    /// Waits for a spare connection. Cancel safe.
    pub async fn reserve(&self) -> Reservation {
        self.reservation((acquire(&self.spare).await, None)).await
    }

    /// Closes the connections that have been idle for 30 s. Call it periodically.
    pub fn expire_idle(&self) {
        self.cache.expire(IDLE_TIMEOUT);
    }

    /// Waits for the right to use a short connection.
    pub(super) async fn short(&self, has_failed: bool) -> Permits {
        let failing = if has_failed { acquire(&self.failing).await } else { None };
        (acquire(&self.short).await, failing)
    }

    /// Takes the right to keep a listening connection, if one is free.
    pub(super) fn try_listener(&self) -> Option<Permits> {
        let listener = Arc::clone(&self.listeners).try_acquire_owned().ok()?;
        Some((Some(Arc::clone(&self.long).try_acquire_owned().ok()?), Some(listener)))
    }

    pub(super) async fn reservation(&self, permits: Permits) -> Reservation {
        Reservation { _slot: self.cache.reserve().await, _permits: permits }
    }
}

/// Always returns a permit, because the budget never closes its semaphores.
async fn acquire(semaphore: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    Arc::clone(semaphore).acquire_owned().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_to_the_limit_and_listeners_leave_half_of_the_turns() {
        for size in SIZES {
            let budget = Budget::new(size).unwrap();
            let parts = [&budget.short, &budget.spare, &budget.long].map(|part| part.available_permits());
            assert_eq!(parts.iter().sum::<usize>(), budget.size());
            let listeners: Vec<_> = std::iter::from_fn(|| budget.try_listener()).collect();
            let turns: Vec<_> = std::iter::from_fn(|| budget.try_turn()).collect();
            assert_eq!(turns.len(), budget.max_turns());
            assert!(turns.len() >= listeners.len() && listeners.len() >= 2, "{size}");
        }
        assert_eq!(Budget::new(7).unwrap_err().to_string(), "max_connections: must be 8 to 1000, got 7");
    }
}
