//! Divides a process's connections among its uses, so that no use can starve another.
//!
//! A [`Budget`] is divided into three parts: `short` for brief queries, `spare` for what must not wait behind
//! deliveries, and `work` for the relays. To use a connection, a caller needs two things:
//!
//! 1. [`Permits`]: one from the part's semaphore, and one for each further limit that applies within that part.
//! 2. A slot in the cache of open connections. Idle connections have slots too, and the cache closes one if it must.
//!
//! A caller that takes its connection from the cache gets the slot with it, and asks here only for the permits. One
//! that opens its own connection asks for a [`Reservation`], which holds both.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::ConfigError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::pollers::PollerCount;
use crate::db::allowance::ProcessLimits;
use crate::db::cache::{Cache, Slot};

/// The valid sizes. The smallest has two short connections, two spare ones and four for work.
const SIZES: RangeInclusive<u32> = 8..=1_000;

/// How long an idle connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A limit on the connections that a process has open, to all databases together. Cheap to clone.
///
/// | Part | Share | Use |
/// |---|---|---|
/// | Short | A fifth, at least 2 | Short queries, for discovery and polling |
/// | Spare | A sixth, at least 2 | Kept free of deliveries, for lease renewals, retention and the admin API |
/// | Work | The rest | Borrowed for each store call of a relay |
///
/// Further limits apply within the parts:
///
/// - Databases that failed last time get at most half of the short connections.
/// - Up to half of the work connections each listen to one database.
/// - Each database is guaranteed one running store call. The further calls and the listening connections of all
///   databases together get at most three quarters of the work connections. A slow database
///   therefore cannot take them all.
#[derive(Debug, Clone)]
pub struct Budget {
    size: usize,
    pub(super) cache: Arc<Cache>,

    short_part: Arc<Semaphore>,
    spare_part: Arc<Semaphore>,
    work_part: Arc<Semaphore>,

    // The further limits, in the order of the list above
    may_hang_limit: Arc<Semaphore>,
    listener_limit: Arc<Semaphore>,
    beyond_guarantee_limit: Arc<Semaphore>,

    /// Grants the relays' store calls their permits, from three of the semaphores above.
    pub(super) store_limits: Arc<ProcessLimits>,
    /// Counts the routes that poll, in all databases of the process.
    pub(super) pollers: PollerCount,
}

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
        let parts = Parts::of(size);

        let spare_part = semaphore(parts.spare);
        let work_part = semaphore(parts.work);
        let beyond_guarantee_limit = semaphore(parts.beyond_guarantee());
        let store_limits = ProcessLimits::new(&work_part, &beyond_guarantee_limit, &spare_part);

        Ok(Self {
            size,
            cache: Cache::new(size),
            short_part: semaphore(parts.short),
            spare_part,
            work_part,
            may_hang_limit: semaphore(parts.may_hang()),
            listener_limit: semaphore(parts.listeners()),
            beyond_guarantee_limit,
            store_limits,
            pollers: PollerCount::default(),
        })
    }

    /// Returns the limit.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.size
    }

    /// Returns the numbers of open connections, as `(in_use, idle)`.
    #[must_use]
    pub fn usage(&self) -> (usize, usize) {
        self.cache.usage()
    }

    /// Returns how many idle connections have been closed to make room for a connection to another database.
    #[doc(hidden)]
    #[must_use]
    pub fn evictions(&self) -> u64 {
        self.cache.evictions()
    }

    /// Returns the smallest size that has a listening connection for each of `databases`, or else the largest size.
    #[doc(hidden)]
    #[must_use]
    pub fn size_for(databases: usize) -> u32 {
        for size in SIZES {
            if Parts::of(size as usize).listeners() >= databases {
                return size;
            }
        }
        *SIZES.end()
    }

    /// Closes the connections that have been idle for 30 s. Call it periodically.
    pub fn expire_idle(&self) {
        self.cache.expire(IDLE_TIMEOUT);
    }

    /// Waits for room in the spare part, for a connection that the caller opens itself. Cancel safe.
    pub async fn reserve(&self) -> Reservation {
        let permits = Permits::Spare { _spare_part: acquire(&self.spare_part).await };
        self.add_slot(permits).await
    }

    /// Like [`reserve`](Self::reserve), in the short part.
    pub(super) async fn reserve_short(&self, expectation: Expectation) -> Reservation {
        let permits = self.short_permits(expectation).await;
        self.add_slot(permits).await
    }

    /// Waits for the permits for a short connection.
    pub(super) async fn short_permits(&self, expectation: Expectation) -> Permits {
        let may_hang_limit = match expectation {
            Expectation::Responsive => None,
            Expectation::MayHang => Some(acquire(&self.may_hang_limit).await),
        };
        Permits::Short { _short_part: acquire(&self.short_part).await, _may_hang_limit: may_hang_limit }
    }

    /// Takes the permits for a listening connection, if all are free.
    pub(super) fn try_listener_permits(&self) -> Option<Permits> {
        Some(Permits::Listener {
            _listener_limit: try_acquire(&self.listener_limit)?,
            _beyond_guarantee_limit: try_acquire(&self.beyond_guarantee_limit)?,
            _work_part: try_acquire(&self.work_part)?,
        })
    }

    /// Waits for a slot in the cache, which turns `permits` into a reservation.
    pub(super) async fn add_slot(&self, permits: Permits) -> Reservation {
        Reservation { _slot: self.cache.reserve().await, _permits: permits }
    }
}

/// Room for one connection that the holder opens itself. Drop it after the connection.
#[derive(Debug)]
pub struct Reservation {
    _slot: Slot,
    _permits: Permits,
}

/// The permits for one connection, by its use. They are held only to be dropped.
#[derive(Debug)]
pub(super) enum Permits {
    Spare {
        _spare_part: OwnedSemaphorePermit,
    },
    Short {
        _short_part: OwnedSemaphorePermit,
        _may_hang_limit: Option<OwnedSemaphorePermit>,
    },
    Listener {
        _listener_limit: OwnedSemaphorePermit,
        _beyond_guarantee_limit: OwnedSemaphorePermit,
        _work_part: OwnedSemaphorePermit,
    },
}

/// What the caller expects of a database, which decides how many of the short connections it may draw on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expectation {
    Responsive,
    /// The attempt may hang, for example because the previous one has failed.
    MayHang,
}

/// The sizes of a budget's parts.
struct Parts {
    short: usize,
    spare: usize,
    work: usize,
}

impl Parts {
    fn of(size: usize) -> Self {
        let short = (size / 5).max(2);
        let spare = (size / 6).max(2);
        Self { short, spare, work: size - short - spare }
    }

    /// Returns how many of the short connections may go to databases that may hang.
    const fn may_hang(&self) -> usize {
        self.short / 2
    }

    /// Returns how many of the work connections may listen, or serve a database that already has a call running.
    const fn beyond_guarantee(&self) -> usize {
        self.work - self.work / 4
    }

    /// Returns how many of the work connections may listen.
    const fn listeners(&self) -> usize {
        self.work / 2
    }
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits))
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    // Acquiring fails only if the semaphore has been closed.
    Arc::clone(semaphore).acquire_owned().await.expect("a budget's semaphores are never closed")
}

fn try_acquire(semaphore: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    Arc::clone(semaphore).try_acquire_owned().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_to_the_limit_and_listeners_leave_half_of_the_work_connections() {
        for size in SIZES {
            let budget = Budget::new(size).unwrap();
            let parts =
                [&budget.short_part, &budget.spare_part, &budget.work_part].map(|part| part.available_permits());
            assert_eq!(parts.iter().sum::<usize>(), budget.size());
            let listeners: Vec<_> = std::iter::from_fn(|| budget.try_listener_permits()).collect();
            let [work, extra] =
                [&budget.work_part, &budget.beyond_guarantee_limit].map(|part| part.available_permits());
            assert!(work >= listeners.len() && listeners.len() >= 2 && (1..work).contains(&extra), "{size}");
        }
        assert_eq!(Budget::new(7).unwrap_err().to_string(), "max_connections: must be 8 to 1000, got 7");
    }
}
