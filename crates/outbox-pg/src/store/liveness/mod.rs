//! Ends the leases of crashed relays early. `docs/adr/0013-crash-detection.md` gives the safety argument.

mod lock;
mod suspects;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor as _};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::lock::{LivenessLock, State};
use self::suspects::Suspects;
use crate::db::config::PgConfig;
use crate::db::session::{Begin, CallError, Session};

/// How long a renewal waits for the first attempt to take the liveness lock. This is well below the renewal interval,
/// which is a third of the lease.
const STARTUP_WAIT: Duration = Duration::from_millis(500);

/// The routes of a relay share one check for this long. It is just below the shortest interval between one route's
/// renewals.
const CHECK_INTERVAL: Duration = Duration::from_millis(750);

/// A value that a relay stores with its lease, to show that it has held its liveness lock since the server last
/// started. Only then does a missing lock indicate a crash, so only relays with a marker can be evicted.
#[derive(Debug, Clone)]
pub(super) struct Marker(String);

impl Marker {
    /// Adds the marker to the condition JSON that a relay stores with each lease renewal.
    pub(super) fn added_to(&self, condition: &str) -> String {
        condition.replacen('{', &format!("{{\"liveness\":\"{}\",", self.0), 1)
    }
}

/// A liveness lock, which is held while any detector uses it. The relays of one process can share it, because they crash
/// together.
#[derive(Debug)]
pub(crate) struct Liveness {
    config: PgConfig,
    /// The advisory lock key, chosen at random. A collision makes a crashed relay look alive until its lease expires.
    key: i32,
    lock: Mutex<Weak<LivenessLock>>,
}

impl Liveness {
    pub(crate) fn new(config: &PgConfig) -> Arc<Self> {
        Arc::new(Self { config: config.clone(), key: fastrand::i32(0..), lock: Mutex::default() })
    }

    /// Returns the task that holds the lock, starting it if necessary.
    fn hold(&self) -> Arc<LivenessLock> {
        let mut current = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(lock) = current.upgrade() {
            return lock;
        }
        let lock = Arc::new(LivenessLock::spawn(self.config.listen_connector().for_role("liveness"), self.key));
        *current = Arc::downgrade(&lock);
        lock
    }
}

/// Holds this relay's liveness lock and checks those of the others. Shared by all routes.
#[derive(Debug)]
pub(super) struct CrashDetector {
    liveness: Arc<Liveness>,
    lock: Mutex<Option<Arc<LivenessLock>>>,
    suspects: Mutex<Suspects>,
    /// When the last check that found this relay's lock was sent, and its marker.
    last_check: Mutex<Option<(Instant, Marker)>>,
    check: Arc<str>,
    evict: Arc<str>,
}

impl CrashDetector {
    pub(super) fn new(config: &PgConfig, liveness: Arc<Liveness>) -> Self {
        Self {
            liveness,
            lock: Mutex::default(),
            suspects: Mutex::default(),
            last_check: Mutex::default(),
            check: config.schema.sql(include_str!("../sql/liveness_check.sql")),
            evict: config.schema.sql(include_str!("../sql/liveness_evict.sql")),
        }
    }

    /// Waits briefly for the liveness lock, so that the first lease renewal can already store a [`Marker`].
    pub(super) async fn started(&self) {
        let _ = timeout(STARTUP_WAIT, self.state().wait_for(|state| *state != State::Starting)).await; // on timeout, a later renewal adds the marker
    }

    /// Whether the session may use the driver's prepared statements, which a pooler would mix up. Having held the lock
    /// through the store's own address shows that there is none.
    pub(super) fn is_direct(&self, session: &Session<'_>) -> bool {
        let config = &self.liveness.config;
        let shares_address = config.listen_url.is_none() && config.listen_url_source.is_none();
        shares_address && self.last_check().is_some() && !session.preparing().is_pooled()
    }

    /// Releases the lock. The next renewal or join takes it again.
    pub(super) fn stop(&self) {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Ends the leases of crashed relays and returns the [`Marker`] to store with this relay's lease. Does neither
    /// unless this relay holds its own liveness lock. Repeats a recent check's marker instead of checking again.
    ///
    /// Must be called first in a transaction. After an eviction it commits and begins a new transaction, so that the
    /// caller never waits for a row lock while it holds locks on other relays' rows.
    pub(super) async fn check(
        &self,
        session: &mut Session<'_>,
        begin: &Begin,
        deadline: Duration,
    ) -> Result<Option<Marker>, CallError> {
        let State::Held { reconnected } = *self.state().borrow() else { return Ok(None) };
        let sent = Instant::now();
        if let Some((_, marker)) = self.last_check().as_ref().filter(|(at, _)| sent < *at + CHECK_INTERVAL) {
            return Ok(Some(marker.clone()));
        }
        let check =
            sqlx::query_as(AssertSqlSafe(&*self.check)).persistent(self.is_direct(session)).bind(self.liveness.key);
        let Some((marker, missing)) = check.fetch_optional(session.connection()).await? else { return Ok(None) };
        let crashed = self.suspects.lock().unwrap_or_else(PoisonError::into_inner).observe(
            missing,
            sent,
            Instant::now(),
            reconnected,
        );
        if !crashed.is_empty() {
            let evict = sqlx::query_as(AssertSqlSafe(&*self.evict)).persistent(false).bind(crashed);
            let evicted: Vec<(String, String)> = evict.fetch_all(session.connection()).await?;
            session.connection().execute(sqlx::raw_sql("COMMIT")).await?;
            for (route, relay) in evicted {
                tracing::info!(route, relay, "another relay crashed or disconnected; ended its lease");
            }
            session.begin(begin, deadline).await?;
        }
        Ok(Some(self.last_check().insert((sent, Marker(marker))).1.clone()))
    }

    fn last_check(&self) -> MutexGuard<'_, Option<(Instant, Marker)>> {
        self.last_check.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a receiver for the liveness lock's state. The first call starts the task that holds the lock.
    fn state(&self) -> watch::Receiver<State> {
        let mut lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        lock.get_or_insert_with(|| self.liveness.hold()).state()
    }
}
