//! Ends the leases of crashed relays early, so that others take over within seconds.
//!
//! 1. Each relay shows its liveness with an advisory lock on a dedicated connection. PostgreSQL releases the lock
//!    when the process dies.
//! 2. When a relay renews its lease or joins a route, it also runs a check, which lists the liveness locks.
//! 3. If the check finds the relay's own lock, the relay stores a marker with its lease, which names the lock
//!    and the current run of the server. A lease without a marker can only expire.
//! 4. If another relay has a marker but its lock stays missing for a grace period, the checking relay evicts it: it
//!    deletes that relay's lease.
//!
//! # Correctness
//!
//! - If only the lock's connection is lost, the relay has 1.5 s to lock again or to renew.
//! - After a database restart or failover, the markers name an earlier run of the server, and are ignored.
//! - An outage can disconnect all relays. A relay therefore evicts others only while it holds its own lock, and not
//!   within 15 s of reconnecting.
//! - Behind a transaction pooler there is no marker, and a frozen process keeps its lock. The lease then applies.
//!
//! A live relay that cannot reconnect in time is evicted, and may publish alongside its successor. Order does not
//! depend on exclusive ownership. A false eviction counts as a crash, so two in a row start crash isolation.
//!
//! A takeover needs the grace period plus up to two renewal intervals. After a host failure or silent partition, the
//! lease or the 25 s TCP keepalive limit applies, whichever is shorter.

mod census;
mod lock;
mod own_lock;
mod shared_lock;
mod suspects;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::postgres::PgRow;
use sqlx::{FromRow as _, Row as _};
use tokio::time::{Instant, timeout};

use self::census::{Census, LeaseVersion};
use self::lock::State;
use self::own_lock::OwnLock;
pub(crate) use self::shared_lock::Liveness;
use self::suspects::{CheckTimes, Suspects};
use crate::db::config::PgConfig;
use crate::db::prepared::{self, Call, Prepared, Settings};
use crate::db::schema::array_literal;
use crate::db::session::Session;

/// How long a renewal waits for the first attempt to take the liveness lock. This is well below the renewal interval,
/// which is a third of the lease.
const STARTUP_WAIT: Duration = Duration::from_millis(500);

/// The minimum time between checks, so that a relay with many routes does not check at every renewal. It is just below
/// 800 ms, the shortest interval between one route's renewals.
const CHECK_INTERVAL: Duration = Duration::from_millis(750);

/// Holds this relay's liveness lock and checks those of the others. All routes of a relay share one detector.
///
/// A process with several relays has a detector for each, and those can share one lock.
#[derive(Debug)]
pub(super) struct CrashDetector {
    /// A handle to the background task that holds the lock. The first use starts that task.
    own_lock: OwnLock,
    /// The relays whose locks are missing, and since when.
    suspects: Mutex<Suspects>,
    /// `None` unless the last check found this relay's own lock.
    own_lock_seen: Mutex<Option<OwnLockSeen>>,
    check_sql: Prepared,
    evict_sql: Prepared,
}

impl CrashDetector {
    /// `liveness` identifies the lock. Detectors with the same one share it.
    pub(super) fn new(config: &PgConfig, liveness: Arc<Liveness>) -> Self {
        Self {
            own_lock: OwnLock::new(liveness),
            suspects: Mutex::default(),
            own_lock_seen: Mutex::default(),
            check_sql: Prepared::in_schema(&config.schema, include_str!("../sql/liveness_check.sql")),
            evict_sql: Prepared::in_schema(&config.schema, include_str!("../sql/liveness_evict.sql")),
        }
    }

    /// Waits briefly for the first attempt to take the lock, so that the first lease renewal can already store a
    /// marker.
    pub(super) async fn wait_for_liveness_lock(&self) {
        let mut state = self.own_lock.ensure_started();
        // On timeout, a later renewal adds the marker.
        let _ = timeout(STARTUP_WAIT, state.wait_for(|state| *state != State::Starting)).await;
    }

    /// Returns the marker to store with this relay's lease, if the lock is held and a check has confirmed that.
    pub(super) fn marker(&self) -> Option<String> {
        match self.own_lock.start_and_get_state() {
            State::Held { .. } => self.own_lock_seen.lock().as_ref().map(|seen| seen.marker.clone()),
            State::Starting | State::Unavailable => None,
        }
    }

    /// Stops holding the lock until this detector is next used. It is released unless another detector shares it.
    pub(super) fn stop(&self) {
        self.own_lock.stop();
    }

    /// Runs a check and evicts crashed relays, if a check is due and this relay holds its own lock.
    pub(super) async fn check(&self, session: &mut Session<'_>, settings: Settings<'_>) -> sqlx::Result<()> {
        self.check_with(session, settings, &[]).await?;
        Ok(())
    }

    /// Like [`check`](Self::check), but sends the calls of a lease renewal together with the check, to save a round
    /// trip. They must be safe to repeat. The result says what became of them.
    pub(super) async fn check_with(
        &self,
        session: &mut Session<'_>,
        settings: Settings<'_>,
        piggybacked: &[Call<'_>],
    ) -> sqlx::Result<Piggybacked> {
        let State::Held { reconnected_at } = self.own_lock.start_and_get_state() else {
            return Ok(Piggybacked::NotSent);
        };

        let sent_at = Instant::now();
        if !self.is_check_due(sent_at) {
            return Ok(Piggybacked::NotSent);
        }

        let previous_marker = self.marker();
        let (census, piggybacked_rows) = self.send_check(session, settings, piggybacked).await?;

        let confirmed_marker = census.marker(self.own_lock.key());
        self.record_own_lock(confirmed_marker.clone(), sent_at);
        let has_marker_changed = confirmed_marker != previous_marker;

        // If this relay's own lock is missing, an outage may have hit the others too, so none counts as crashed.
        let crashed_leases =
            if confirmed_marker.is_some() { self.find_crashed(&census, sent_at, reconnected_at) } else { Vec::new() };
        if !crashed_leases.is_empty() {
            self.evict(session, settings, &crashed_leases).await?;
        }

        // The renewal has stored the previous marker, and has listed the other relays before any eviction.
        let is_outdated = has_marker_changed || !crashed_leases.is_empty();
        Ok(if is_outdated { Piggybacked::Outdated } else { Piggybacked::Rows(piggybacked_rows) })
    }

    /// Records whose locks the `census` lacks, and returns the leases of those that have been missing for too long.
    ///
    /// `reconnected_at` is when this relay last retook its own lock after a failure. Shortly after that, the others may
    /// not have retaken theirs yet, so none is suspected.
    fn find_crashed(&self, census: &Census, sent_at: Instant, reconnected_at: Option<Instant>) -> Vec<LeaseVersion> {
        let times = CheckTimes { sent: sent_at, received: Instant::now(), reconnected_at };
        self.suspects.lock().observe(census.missing(), times)
    }

    /// Records the `marker` from a check, which is `None` if that has not found this relay's own lock.
    fn record_own_lock(&self, marker: Option<String>, sent_at: Instant) {
        *self.own_lock_seen.lock() = marker.map(|marker| OwnLockSeen { sent_at, marker });
    }

    /// [`CHECK_INTERVAL`] applies only after a check that found this relay's own lock. Until then the relay has no
    /// marker, and checks at every opportunity.
    fn is_check_due(&self, now: Instant) -> bool {
        self.own_lock_seen.lock().as_ref().is_none_or(|seen| now >= seen.sent_at + CHECK_INTERVAL)
    }

    /// Sends the check, followed by `calls`. Returns the `Census` of all locks and leases, and the rows of `calls`.
    async fn send_check(
        &self,
        session: &mut Session<'_>,
        settings: Settings<'_>,
        calls: &[Call<'_>],
    ) -> sqlx::Result<(Census, Vec<PgRow>)> {
        let mut all_calls = vec![Call::without_arguments(&self.check_sql)];
        all_calls.extend_from_slice(calls);
        let mut rows = prepared::transaction(session, settings, &all_calls).await?.into_iter();

        let check_row = rows.next().ok_or(sqlx::Error::RowNotFound)?;
        Ok((Census::from_row(&check_row)?, rows.collect()))
    }

    /// Deletes the `leases`, except for those that have been renewed since the check.
    async fn evict(
        &self,
        session: &mut Session<'_>,
        settings: Settings<'_>,
        leases: &[LeaseVersion],
    ) -> sqlx::Result<()> {
        let arguments = [array_literal(leases)];
        let evicted = prepared::transaction(session, settings, &[Call::new(&self.evict_sql, &arguments)]).await?;

        for row in evicted {
            let route: &str = row.try_get("route")?;
            let relay: &str = row.try_get("name")?;
            tracing::info!(route, relay, "another relay crashed or disconnected; ended its lease");
        }
        Ok(())
    }
}

/// What became of the calls that were piggybacked on [`CrashDetector::check_with`].
pub(super) enum Piggybacked {
    /// They ran, and returned these rows.
    Rows(Vec<PgRow>),
    /// No check was made, so the caller must run them itself.
    NotSent,
    /// They ran, but the caller must run them again. Their rows still list a relay that was then evicted, or their
    /// arguments had a marker that has changed.
    Outdated,
}

/// A check that found this relay's own lock.
#[derive(Debug)]
struct OwnLockSeen {
    sent_at: Instant,
    marker: String,
}
