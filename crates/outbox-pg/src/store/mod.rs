//! The PostgreSQL implementation of [`Store`], through which a relay reads events and records their outcomes.
//! [`PgStore`] holds the connections and statements, and passes each call to a submodule.
//!
//! Every call runs in short `READ COMMITTED` transactions with transaction-local settings, and with unnamed
//! statements or those of `db::prepared`. That makes it safe behind a transaction pooler.
//!
//! # Lock order
//! - Acquiring buckets locks `config_in_force`, then the relay's row in `relays`, then `buckets` with `SKIP LOCKED`.
//! - Releasing a route locks `buckets`, then `relays`. This cannot deadlock with an acquisition, which does not wait
//!   for a bucket unless it releases a printing relay's route, before it locks its own row.
//! - Recording failures locks `buckets` (`FOR SHARE`), then `retries`, then `events`.
//! - Deleting acknowledged events locks `retries`, then `events`. Operator commands use the same order.

mod acquisition;
mod active_config;
pub(crate) mod admissions;
mod buckets;
pub(crate) mod destination;
mod id_arrays;
mod lane_check;
pub(crate) mod liveness;
pub(crate) mod load;
mod locked;
mod ownership;
mod pause_transfer;
mod promote;
mod promote_batch;
mod promote_rejected;
mod promote_start;
mod promote_unseen;
mod relay_row;
mod renewal;
mod reports;
mod role_check;
mod roster;
mod route_overlap;
mod route_sessions;
mod settle;
mod write_back;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Acquisition, Buckets, Condition, ConfigError, Confirmed, EventId, Lane, Ownership, Promotion, Renewal, RetryState,
    RouteReport, Routes, Selection, Store, StoreError, StoreErrorKind, WriteBack, WriteBackStatus,
};
use uuid::Uuid;

use self::admissions::Admissions;
use self::lane_check::LaneCheck;
use self::liveness::{CrashDetector, Liveness};
use self::load::Candidate;
use self::ownership::{OwnershipSql, ThisRelay};
use self::promote::Promoter;
use self::reports::Reports;
use self::route_sessions::{RouteResources, RouteSessions};
use self::settle::{History, Settler};
use self::write_back::WriteBackSql;
use crate::db::config::PgConfig;
use crate::db::fence::ServerFence;
use crate::db::session::{Pool, Sessions};
use crate::queues::{Configured, FIRST_LIVE_ID, Queues};
use crate::reader::lane::PgLane;
use crate::reader::matching::Matching;
use crate::reader::scope::SendScope;
use crate::reader::statements::ReadSql;

/// The PostgreSQL [`Store`] of one relay.
///
/// Connects lazily, so a relay can start while the database is down. Works behind a pooler in transaction mode.
#[derive(Debug)]
pub struct PgStore {
    config: PgConfig,
    relay_name: String,

    // Connections
    pub(crate) pool: Arc<Pool>,
    route_sessions: RouteSessions,

    // Handling of events
    /// The destinations' queues. `None` until `set_destinations`. Such a relay cannot take the routes over from one
    /// that uses queues.
    queues: Option<Arc<Queues>>,
    /// Whether this outbox is itself a destination's queue.
    is_queue: bool,
    /// The routes that may delete an event only on the database server from which they have read it.
    server_fences: HashMap<String, ServerFence>,
    history: History,
    /// Deletes acknowledged events.
    settler: Settler,
    /// Moves scheduled events into the outbox when they are due.
    promoter: Promoter,
    /// Checks that nothing in the database, such as row-level security, can make a lane miss events.
    lane_check: LaneCheck,
    ownership_sql: OwnershipSql,
    read_sql: Arc<ReadSql>,
    write_back_sql: WriteBackSql,

    // Coordination with other relays
    pub(crate) admissions: Admissions,
    /// What this relay tells the others about its health and load.
    reports: Reports,
    /// The lock that shows other relays that this process is alive. It is taken only if there is a `crash_detector`.
    liveness: Arc<Liveness>,
    crash_detector: Option<CrashDetector>,
}

impl PgStore {
    /// Creates a store. `relay_name` identifies this relay in the `relays` table.
    ///
    /// # Errors
    /// Returns [`ConfigError`] for an invalid value. Does not connect.
    pub fn new(config: &PgConfig, relay_name: impl Into<String>) -> Result<Self, ConfigError> {
        let pool = Pool::new(config.validated_connector()?, config.schema.clone());
        Ok(Self::with_pool(pool, config, relay_name.into()))
    }

    pub(crate) fn with_pool(pool: Arc<Pool>, config: &PgConfig, relay_name: String) -> Self {
        let lock_wait = pool.lock_wait();

        Self {
            config: config.clone(),
            relay_name,

            route_sessions: RouteSessions::new(&pool),
            pool,

            queues: None,
            is_queue: false,
            server_fences: HashMap::new(),
            history: History::Off,
            settler: Settler::new(&config.schema, lock_wait),
            promoter: Promoter::new(&config.schema, lock_wait),
            lane_check: LaneCheck::new(&config.schema, lock_wait),
            ownership_sql: OwnershipSql::new(&config.schema, lock_wait.for_leases()),
            read_sql: Arc::new(ReadSql::new(&config.schema, lock_wait)),
            write_back_sql: WriteBackSql::new(&config.schema, lock_wait),

            admissions: Admissions::default(),
            reports: Reports::default(),
            liveness: Liveness::new(config),
            crash_detector: None,
        }
    }

    /// Shares the liveness lock of other stores. A later [`with_crash_detection`](Self::with_crash_detection) uses it.
    pub(crate) fn with_liveness(mut self, liveness: Arc<Liveness>) -> Self {
        self.liveness = liveness;
        self
    }

    /// Copies each published event to the `history` table when it is deleted. [`Retention`](crate::Retention) deletes
    /// expired copies.
    ///
    /// The outbox's other relays then copy theirs too, until a day after this store last joined a route or a
    /// `Retention` with a history last ran.
    #[must_use]
    pub const fn with_history(mut self) -> Self {
        self.history = History::Kept;
        self
    }

    /// Lets other relays with this option take over within seconds if this process dies, instead of waiting for its
    /// lease to expire.
    ///
    /// Holds an advisory lock on one connection to [`PgConfig::listen_url`], outside `max_connections`, until the store
    /// is closed or dropped. Has no effect if that URL leads to a transaction pooler.
    #[must_use]
    pub fn with_crash_detection(mut self) -> Self {
        self.crash_detector = Some(CrashDetector::new(&self.config, Arc::clone(&self.liveness)));
        self
    }

    /// Makes a route's deletions fail with [`StoreErrorKind::Restarted`] on any server but the one that it has read
    /// from.
    ///
    /// A consumer needs this. A failover can lose a handler's changes, and deleting the event on the new server would
    /// then lose the event too.
    #[doc(hidden)]
    #[must_use]
    pub fn with_server_fence(mut self, route: impl Into<String>, fence: ServerFence) -> Self {
        self.server_fences.insert(route.into(), fence);
        self
    }

    /// Enables load balancing, so that the outbox can move to a process that has fewer busy outboxes.
    ///
    /// `candidate` describes this process as a candidate for serving the outbox: it has the current load. The relay
    /// reports that to the others when it renews its leases.
    #[doc(hidden)]
    #[must_use]
    pub fn with_candidate(mut self, candidate: Arc<Candidate>) -> Self {
        self.reports.set_candidate(candidate);
        self
    }

    /// Declares that this outbox is a destination's queue, which an operator can backfill.
    #[doc(hidden)]
    pub const fn mark_as_queue(&mut self) {
        self.is_queue = true;
    }

    /// Enables queues, and returns the object that manages them. `all` must list every destination of the relay, with
    /// or without a queue, so that the store can keep events in order when a queue is turned on or off.
    ///
    /// # Errors
    /// Fails if a queued destination has an invalid name.
    #[doc(hidden)]
    pub fn set_destinations(&mut self, all: Vec<Configured>) -> Result<Arc<Queues>, ConfigError> {
        let queues = Arc::new(Queues::new(&self.config.schema, &self.pool, all)?);
        self.queues = Some(Arc::clone(&queues));
        Ok(queues)
    }

    /// Closes idle connections, and stops crash detection. Later calls reconnect and restart it.
    pub async fn close(&self) {
        if let Some(detector) = &self.crash_detector {
            detector.stop();
        }
        self.pool.close().await;
    }

    /// Returns the source of a route's database sessions.
    fn sessions(&self, route: &str) -> Arc<Sessions> {
        self.route_sessions.get_or_create(route).sessions
    }

    /// `standby_id` identifies the relay on one route while it has no lease there, because it waits for relays with
    /// different routes or another address to stop.
    fn this_relay(&self, standby_id: Uuid) -> ThisRelay<'_> {
        ThisRelay {
            name: &self.relay_name,
            standby_id,
            keeps_history: self.history == History::Kept,
            queues: self.queues.as_deref(),
            reports: &self.reports,
            detector: self.crash_detector.as_ref(),
        }
    }

    /// Keeps a route's latest report, with the fields that only the store knows.
    fn record_report(&self, route: &str, report: &RouteReport) {
        let mut report = report.clone();
        report.keeps_history = self.history == History::Kept;
        report.refused_scheduled = self.promoter.refused_events();
        self.reports.set(route, report);
    }

    /// Fails if `max_connections` is too low for these routes.
    fn check_max_connections(&self, routes: &Routes) -> Result<(), StoreError> {
        self.config.check_routes(routes).map_err(|error| StoreError::new(StoreErrorKind::Unprepared, error.to_string()))
    }

    /// Opens a lane for the events that `matching` and `buckets` select.
    async fn new_lane(
        &self,
        sessions: Arc<Sessions>,
        matching: Matching,
        buckets: Buckets,
        fence: Option<ServerFence>,
    ) -> Result<Box<dyn Lane>, StoreError> {
        self.lane_check.run(&sessions).await?;

        let send_scope = SendScope::new(self.config.schema.clone(), self.is_queue.then_some(FIRST_LIVE_ID));
        Ok(Box::new(PgLane::new(sessions, Arc::clone(&self.read_sql), matching, buckets, fence, send_scope)))
    }
}

#[async_trait]
impl Store for PgStore {
    /// Joins the route: creates a lease, and takes buckets.
    async fn acquire(
        &self,
        selection: &Selection,
        lease: Duration,
        report: &RouteReport,
    ) -> Result<Acquisition, StoreError> {
        self.record_report(selection.name(), report);

        let all_routes = selection.routes();
        self.check_max_connections(all_routes)?;

        // All routes share the connections that none of them reserves.
        self.route_sessions.share_spare_connections_once(&self.config, all_routes);

        let RouteResources { sessions, standby_id } = self.route_sessions.get_or_create(selection.name());
        let relay = self.this_relay(standby_id);
        let joined = acquisition::join(&sessions, &self.ownership_sql, relay, selection, lease).await?;

        self.admissions.record(selection.name(), &joined);
        Ok(joined)
    }

    async fn take_more(&self, owned: &Ownership) -> Result<Acquisition, StoreError> {
        let RouteResources { sessions, standby_id } = self.route_sessions.get_or_create(owned.route());
        let relay = self.this_relay(standby_id);
        acquisition::take_more(&sessions, &self.ownership_sql, relay, owned).await
    }

    /// Gives some buckets back, and keeps the lease.
    async fn give_back(&self, owned: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        ownership::give_back_buckets(&self.sessions(owned.route()), &self.ownership_sql, owned, buckets).await
    }

    async fn renew(
        &self,
        owned: &Ownership,
        condition: &Condition,
        report: &RouteReport,
    ) -> Result<Renewal, StoreError> {
        self.record_report(owned.route(), report);

        let RouteResources { sessions, standby_id } = self.route_sessions.get_or_create(owned.route());
        renewal::renew(&sessions, &self.ownership_sql, owned, condition, self.this_relay(standby_id)).await
    }

    /// Releases the whole route: ends the lease, which frees all of its buckets.
    async fn release(&self, owned: &Ownership) -> Result<(), StoreError> {
        ownership::release_route(&self.sessions(owned.route()), &self.ownership_sql, owned).await
    }

    async fn open_lane(&self, owned: &Ownership) -> Result<Box<dyn Lane>, StoreError> {
        let sessions = self.sessions(owned.route());
        let fence = self.server_fences.get(owned.route()).cloned();
        self.new_lane(sessions, Matching::of(&owned.selection), owned.buckets(), fence).await
    }

    async fn open_unrouted_lane(&self, routes: &Routes) -> Result<Box<dyn Lane>, StoreError> {
        self.new_lane(self.route_sessions.unrouted(), Matching::left_over(routes), Buckets::ALL, None).await
    }

    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError> {
        // If the route copies events into queues, a failover may have lost some of those copies. Copy them again before
        // the originals are deleted.
        if let Some(queues) = &self.queues {
            queues.restore_lost_copies(route).await?;
        }

        self.settler.settle(&self.sessions(route), confirmed, self.history, self.server_fences.get(route)).await
    }

    async fn promote(&self, route: &str) -> Result<Promotion, StoreError> {
        self.promoter.run(&self.sessions(route)).await
    }

    async fn write_back(&self, owned: &Ownership, changes: &[WriteBack]) -> Result<Vec<WriteBackStatus>, StoreError> {
        write_back::write_back(&self.sessions(owned.route()), &self.write_back_sql, owned, changes).await
    }

    /// Resets each bucket's count of owners that have crashed in a row.
    async fn forget_deaths(&self, owned: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        ownership::forget_deaths(&self.sessions(owned.route()), &self.ownership_sql, owned, buckets).await
    }

    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> Result<Vec<RetryState>, StoreError> {
        write_back::retry_states(&self.sessions(route), &self.write_back_sql, waiting).await
    }

    async fn operator_mark(&self, route: &str) -> Result<u64, StoreError> {
        write_back::operator_mark(&self.sessions(route), &self.write_back_sql).await
    }
}
