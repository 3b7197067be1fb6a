//! The event loop of a process that serves many outboxes. It starts a relay on each outbox that has work.
//!
//! The [`Supervisor`] does no I/O itself. It reacts to three kinds of input:
//!
//! 1. A discovery lists outboxes. The supervisor adds the new ones and removes those that are gone.
//! 2. A database's watcher reports that an outbox has work. The supervisor starts a relay on that outbox.
//! 3. A relay stops, usually because it has been idle. The outbox's watcher then looks for work again.
//!
//! To claim an outbox from a busier process, the supervisor starts a relay there too, and the owner hands the outbox
//! over.
//!
//! The supervisor records all of this on the board.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Publisher};
use outbox_pg::outboxes::{Budget, Database, Notice, Watcher, WatcherOptions};
use outbox_pg::{PgConfig, SchemaName};
use tokio::sync::mpsc;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::awake::{BuiltRelay, RelayFactory, WakingOutbox};
use super::claims::ClaimLimiter;
use super::discovery::{DatabaseKey, ListResult, ListedOutbox, SettingsResult, merge};
use super::health::{CauseLog, PgOutboxesHealth};
use super::id::{DatabaseId, Ids, OutboxId};
use super::monitor::{StartReason, StopReason};
use crate::RouteConfig;
use crate::problems::groups;

/// The delay before an outbox whose relay has failed gets a new one.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// The loop runs at least this often, for the liveness check.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// How long shutdown waits for the watchers' connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Turns what discovery and the watchers report into relays that start and stop.
pub(super) struct Supervisor {
    relay_factory: RelayFactory,
    watcher_options: WatcherOptions,
    /// The handle to the board.
    health: PgOutboxesHealth,
    /// The limit on database connections, which all outboxes share.
    budget: Budget,
    /// Logs the outboxes' failures once per cause.
    failure_log: CauseLog,
    /// Unbounded, because its senders are paced by their own database calls.
    sender: mpsc::UnboundedSender<Message>,
    messages: mpsc::UnboundedReceiver<Message>,
    /// The last successful result of each discovery, by the discovery's index.
    listings: Vec<Vec<ListedOutbox>>,
    databases: HashMap<DatabaseId, WatchedDatabase>,
    outboxes: HashMap<OutboxId, ServedOutbox>,
    ids: Ids,
    watcher_tasks: JoinSet<()>,
    relay_tasks: JoinSet<StopReason>,
    /// The relays in `relay_tasks`, by their outbox.
    relays: HashMap<OutboxId, RunningRelay>,
    /// True unless a route was failing at the last [`refresh_can_deliver`](Self::refresh_can_deliver).
    can_deliver: bool,
    claim_limiter: ClaimLimiter,
}

impl Supervisor {
    pub(super) fn new(
        relay_factory: RelayFactory,
        watcher_options: WatcherOptions,
        listers: usize,
        health: PgOutboxesHealth,
    ) -> Self {
        let (sender, messages) = mpsc::unbounded_channel();

        Self {
            relay_factory,
            watcher_options,
            budget: health.budget().clone(),
            health,
            failure_log: CauseLog::default(),
            sender,
            messages,
            listings: vec![Vec::new(); listers],
            databases: HashMap::new(),
            outboxes: HashMap::new(),
            ids: Ids::default(),
            watcher_tasks: JoinSet::new(),
            relay_tasks: JoinSet::new(),
            relays: HashMap::new(),
            can_deliver: true,
            claim_limiter: ClaimLimiter::new(Instant::now()),
        }
    }

    pub(super) fn routes(&self) -> Vec<(RouteConfig, Arc<dyn Publisher>)> {
        self.relay_factory.routes().map(|(config, publisher)| (config.clone(), Arc::clone(publisher))).collect()
    }

    /// Returns the callback through which the discovery with this index sends its results to the supervisor.
    pub(super) fn discovery_callback(&self, lister: usize) -> impl Fn(ListResult) + use<> {
        let sender = self.sender.clone();
        move |result| {
            // Sending fails only after shutdown.
            let _ = sender.send(Message::Listed { lister, result });
        }
    }

    /// Runs until `stop` is cancelled, and then waits for the relays to stop.
    pub(super) async fn run(mut self, stop: &CancellationToken) {
        loop {
            self.do_housekeeping();

            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(ended) = self.relay_tasks.join_next_with_id() => self.on_relay_ended(ended),
                Some(ended) = self.watcher_tasks.join_next() => self.on_watcher_ended(ended),
                Some(message) = self.messages.recv() => match message {
                    Message::Listed { lister, result } => self.on_discovery(lister, result),
                    Message::Notice { database_id, schema, notice } => self.on_notice(database_id, &schema, notice),
                },
                () = sleep(HEARTBEAT) => {}
            }
        }

        self.stop_relays().await;
        self.stop_watchers().await;
    }

    /// Does the periodic work, which needs no timer of its own because the loop runs at least once per [`HEARTBEAT`].
    fn do_housekeeping(&mut self) {
        self.log_changed_failures();
        self.health.lock_board().record_heartbeat();
        self.maintain_connections();
        self.refresh_can_deliver();
    }

    fn log_changed_failures(&mut self) {
        // The log looks at the failures only periodically, and calls this when it does.
        let failures_by_cause = || groups::by_cause(&self.health.problems());
        self.failure_log.observe(Instant::now(), failures_by_cause);
    }

    /// Warns if there are too few connections for the databases, and closes those that have been idle for long.
    fn maintain_connections(&self) {
        self.health.lock_board().check_connection_shortage(&self.budget, self.databases.len());
        self.budget.expire_idle();
    }

    async fn stop_relays(&mut self) {
        for relay in self.relays.values() {
            relay.stop.cancel();
        }

        while let Some(ended) = self.relay_tasks.join_next_with_id().await {
            self.on_relay_ended(ended);
        }
    }

    async fn stop_watchers(&mut self) {
        // A watcher's task ends when its handle is dropped.
        self.databases.clear();

        // If a connection does not close in time, the server releases its locks when the process exits.
        let all_ended = async { while self.watcher_tasks.join_next().await.is_some() {} };
        let _ = timeout(CLOSE_TIMEOUT, all_ended).await;
    }

    /// Updates `can_deliver` from the board. A process that cannot deliver must take no outbox from another, so this
    /// pauses its claims, and tells its watchers not to replace failing owners.
    fn refresh_can_deliver(&mut self) {
        let can_deliver = self.health.lock_board().can_deliver();
        if !can_deliver {
            self.claim_limiter.pause(Instant::now());
        }

        if self.can_deliver != can_deliver {
            self.can_deliver = can_deliver;
            for watched in self.databases.values() {
                watched.watcher.replace_failing_owners(can_deliver);
            }
        }
    }

    /// Handles the result of one discovery. A discovery that fails keeps its previous outboxes.
    fn on_discovery(&mut self, lister: usize, result: ListResult) {
        match result {
            Ok(outboxes) => {
                let count = outboxes.len();
                self.listings[lister] = outboxes;
                self.reconcile();
                self.health.lock_board().record_listing(lister, Ok(count));
            }
            Err(error) => self.health.lock_board().record_listing(lister, Err(error)),
        }
    }

    /// Makes the served outboxes equal to the listed ones. One that has moved is removed, and then added again.
    fn reconcile(&mut self) {
        // If an outbox is listed under two names, `merge` keeps the one under which it is served.
        let served_names = self.served_names();
        let listed = merge(self.listings.iter().flatten(), |name| served_names.contains(name));

        for id in self.find_outdated(&listed) {
            self.remove(id);
        }

        let remaining_names = self.served_names();
        let new_or_moved = listed.into_iter().filter(|(name, _)| !remaining_names.contains(name.as_str()));
        self.add_all(new_or_moved);

        // Stop the watchers that have no outbox left.
        self.databases.retain(|_, watched| !watched.outboxes.is_empty());
    }

    fn served_names(&self) -> HashSet<Arc<str>> {
        self.outboxes.values().map(|outbox| Arc::clone(&outbox.name)).collect()
    }

    /// Returns the served outboxes that are no longer listed, now have invalid settings, or have moved.
    fn find_outdated(&self, listed: &BTreeMap<String, SettingsResult>) -> Vec<OutboxId> {
        let mut outdated = Vec::new();
        for (&id, outbox) in &self.outboxes {
            let is_current = match listed.get(outbox.name.as_ref()) {
                Some(Ok(config)) => self.is_served_at(outbox, config),
                Some(Err(_)) | None => false,
            };
            if !is_current {
                outdated.push(id);
            }
        }
        outdated
    }

    /// Whether a served outbox is in the database and schema that `config` names.
    fn is_served_at(&self, outbox: &ServedOutbox, config: &PgConfig) -> bool {
        outbox.schema == config.schema && self.databases[&outbox.database_id].key == Database::key(config)
    }

    /// Starts to serve the valid outboxes, and reports the others.
    fn add_all(&mut self, outboxes: impl Iterator<Item = (String, SettingsResult)>) {
        let served_before = self.outboxes.len();
        let mut invalid = Vec::new();

        for (name, settings) in outboxes {
            let result = match settings {
                Ok(config) => self.add(name.as_str().into(), &config).map_err(|error| error.to_string()),
                Err(problem) => Err(problem),
            };
            if let Err(problem) = result {
                invalid.push((name, problem));
            }
        }

        let added = self.outboxes.len() - served_before;
        if added > 0 {
            tracing::info!(added, outboxes = self.outboxes.len(), "discovered outboxes");
        }
        self.health.lock_board().set_invalid(invalid);
    }

    /// Starts to watch an outbox. The first outbox of a database also starts that database's watcher.
    fn add(&mut self, name: Arc<str>, config: &PgConfig) -> Result<(), ConfigError> {
        let database_id = match self.find_database(&Database::key(config)) {
            Some(database_id) => database_id,
            None => self.watch_database(&name, config)?,
        };

        let id = self.ids.next_outbox();
        let schema = &config.schema;
        if let Some(watched) = self.databases.get_mut(&database_id) {
            watched.outboxes.insert(schema.clone(), id);
            watched.watcher.add(schema.clone());
            self.health.lock_board().add(id, &name, &watched.database, schema);
        }

        self.outboxes.insert(id, ServedOutbox { name, database_id, schema: schema.clone() });
        Ok(())
    }

    /// Starts the watcher of the database in `config`. Its log messages name the database after its `first_outbox`.
    fn watch_database(&mut self, first_outbox: &str, config: &PgConfig) -> Result<DatabaseId, ConfigError> {
        let database_id = self.ids.next_database();
        let database = Database::new(config, &self.budget)?;

        let notify = forward_notices(self.sender.clone(), database_id);
        let (watcher, task) = Watcher::new(database.clone(), self.watcher_options, notify);
        let watched = WatchedDatabase { key: Database::key(config), database, watcher, outboxes: HashMap::new() };
        watched.watcher.replace_failing_owners(self.can_deliver);

        self.watcher_tasks.spawn(task.instrument(tracing::error_span!("database", of_outbox = first_outbox)));
        self.databases.insert(database_id, watched);
        Ok(database_id)
    }

    fn find_database(&self, key: &DatabaseKey) -> Option<DatabaseId> {
        let (id, _) = self.databases.iter().find(|(_, watched)| watched.key == *key)?;
        Some(*id)
    }

    /// Stops watching an outbox, and tells its relay to stop.
    fn remove(&mut self, id: OutboxId) {
        let Some(ServedOutbox { name, database_id, schema }) = self.outboxes.remove(&id) else { return };
        tracing::info!(outbox = &*name, "the outbox was removed or its settings changed");

        if let Some(watched) = self.databases.get_mut(&database_id) {
            watched.outboxes.remove(&schema);
            watched.watcher.remove(schema);
        }

        if let Some(relay) = self.relays.get(&id) {
            relay.stop.cancel();
        }

        self.health.lock_board().remove(id);
    }

    /// Handles what a watcher has learned about one outbox, unless that has been removed since.
    fn on_notice(&mut self, database_id: DatabaseId, schema: &SchemaName, notice: Notice) {
        let Some(watched) = self.databases.get(&database_id) else { return };
        let Some(&id) = watched.outboxes.get(schema) else { return };

        match &notice {
            Notice::Ready => self.on_work(id),
            Notice::Seen { backlog, is_leased: true } => {
                // `rank` is the load of the outbox's owner. It is reported only for a busy outbox, and no other is
                // worth claiming.
                if let Some(owner_load) = backlog.rank {
                    self.consider_claim(id, owner_load);
                }
            }
            Notice::Seen { is_leased: false, .. } | Notice::Failed(_) => {}
        }

        self.health.lock_board().record_notice(id, notice);
    }

    /// Starts a relay on an outbox that has work. It does so even if this process cannot deliver, as a last resort,
    /// because there may be no other process.
    fn on_work(&mut self, id: OutboxId) {
        self.refresh_can_deliver();
        let reason = if self.can_deliver { StartReason::Work } else { StartReason::LastResort };
        self.start_relay(id, reason);
    }

    /// Claims a busy outbox if its owner, which has `owner_load` other busy outboxes, is busier than this process.
    fn consider_claim(&mut self, id: OutboxId, owner_load: u32) {
        if self.relays.contains_key(&id) {
            return;
        }

        let own_load = self.relay_factory.busy_outbox_count();
        let pending_claims = self.relay_factory.pending_claim_count();
        if !self.claim_limiter.should_claim(owner_load, own_load, pending_claims, Instant::now()) {
            return;
        }

        // A process without routes only observes.
        if !self.relay_factory.has_routes() {
            return;
        }
        // A process that has just started does not know yet whether it can deliver.
        if !self.health.lock_board().has_checked_destinations() {
            return;
        }

        tracing::debug!(outbox = &*self.outboxes[&id].name, "claiming the outbox from a busier process");
        self.start_relay(id, StartReason::Claim);
    }

    /// Starts a relay on an outbox, unless it has one.
    fn start_relay(&mut self, id: OutboxId, reason: StartReason) {
        if self.relays.contains_key(&id) {
            return;
        }

        let ServedOutbox { name, database_id, schema } = &self.outboxes[&id];
        let WatchedDatabase { database, watcher, .. } = &self.databases[database_id];
        let commit_signal = watcher.attach(schema.clone());
        let outbox = WakingOutbox { name, database, schema, commit_signal: &commit_signal };
        let stop = CancellationToken::new();

        match self.relay_factory.build(outbox, reason, stop.clone()) {
            Ok(BuiltRelay { health: relay_health, run }) => {
                self.health.lock_board().record_relay_started(id, relay_health);
                let task_id = self.relay_tasks.spawn(run).id();
                self.relays.insert(id, RunningRelay { task_id, stop });
            }
            Err(problem) => self.return_to_watcher(id, StopReason::Failed(problem)),
        }
    }

    fn on_relay_ended(&mut self, ended: Result<(task::Id, StopReason), JoinError>) {
        let (task_id, reason) = match ended {
            Ok(ended) => ended,
            Err(error) => (error.id(), StopReason::Failed(error.to_string())),
        };
        let Some((&id, _)) = self.relays.iter().find(|(_, relay)| relay.task_id == task_id) else { return };
        self.relays.remove(&id);

        // The relay had claimed the outbox and got no answer, for example because the owner has other routes. Further
        // claims would probably fare no better.
        if reason == StopReason::Unanswered {
            self.claim_limiter.pause(Instant::now());
        }

        self.return_to_watcher(id, reason);
    }

    /// Lets an outbox's watcher look for work again, once its relay has stopped or has failed to start.
    fn return_to_watcher(&mut self, id: OutboxId, reason: StopReason) {
        if let Some(ServedOutbox { name, database_id, schema }) = self.outboxes.get(&id) {
            tracing::debug!(outbox = &**name, end = ?reason, "the outbox's relay has stopped");

            // An idle relay may leave events behind, such as blocked ones. Another relay could not publish them either,
            // so the watcher must not report them as work until something changes.
            let has_published_all_it_could = reason == StopReason::Idle;
            let delay = if matches!(reason, StopReason::Failed(_)) { RESTART_DELAY } else { Duration::ZERO };

            let watcher = &self.databases[database_id].watcher;
            watcher.resume(schema.clone(), has_published_all_it_could, delay);
        }

        let failure = if let StopReason::Failed(cause) = reason { Some(cause) } else { None };
        self.health.lock_board().record_relay_stopped(id, failure);
    }

    fn on_watcher_ended(&self, ended: Result<(), JoinError>) {
        if let Err(error) = ended {
            tracing::error!(%error, "the task that watches a database failed; restart the relay");
            self.health.lock_board().record_watcher_crash();
        }
    }
}

/// Omits the databases' keys, which contain passwords.
impl std::fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Supervisor")
            .field("relay_factory", &self.relay_factory)
            .field("options", &self.watcher_options)
            .finish_non_exhaustive()
    }
}

/// What other tasks tell the supervisor.
enum Message {
    /// A discovery has answered or failed.
    Listed { lister: usize, result: ListResult },
    /// A database's watcher has learned something about one of its outboxes.
    Notice { database_id: DatabaseId, schema: SchemaName, notice: Notice },
}

/// A database with at least one outbox.
struct WatchedDatabase {
    key: DatabaseKey,
    database: Database,
    watcher: Watcher,
    outboxes: HashMap<SchemaName, OutboxId>,
}

struct ServedOutbox {
    name: Arc<str>,
    database_id: DatabaseId,
    schema: SchemaName,
}

struct RunningRelay {
    task_id: task::Id,
    stop: CancellationToken,
}

/// Returns the function to which a database's watcher reports.
fn forward_notices(sender: mpsc::UnboundedSender<Message>, database_id: DatabaseId) -> impl Fn(SchemaName, Notice) {
    move |schema, notice| {
        // Sending fails only after shutdown.
        let _ = sender.send(Message::Notice { database_id, schema, notice });
    }
}
