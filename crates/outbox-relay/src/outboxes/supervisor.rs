//! Follows the discovered outboxes with one watcher per database, and starts and stops their turns.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Publisher};
use outbox_pg::outboxes::{Database, Notice, Watcher, WatcherOptions};
use outbox_pg::{PgConfig, SchemaName};
use tokio::sync::mpsc;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::discovery::{DatabaseKey, Found, merge};
use super::health::PgOutboxesHealth;
use super::schedule::{End, Id, Schedule};
use super::turn::{Handle, Outcome, Turns};
use crate::RouteConfig;

/// How often turns are reconsidered while an outbox waits.
const TICK: Duration = Duration::from_millis(10);

/// The loop runs at least this often, for the liveness check.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// How long shutdown waits for the watchers' connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

enum Message {
    Found(usize, Result<Vec<Found>, String>),
    Notice(Id, SchemaName, Notice),
}

/// A database with at least one outbox.
struct Site {
    key: DatabaseKey,
    database: Database,
    watcher: Watcher,
    members: HashMap<SchemaName, Id>,
}

struct Member {
    name: Arc<str>,
    site: Id,
    schema: SchemaName,
}

pub(super) struct Supervisor {
    turns: Turns,
    options: WatcherOptions,
    health: PgOutboxesHealth,
    /// Unbounded, because its senders are paced by their own database calls.
    sender: mpsc::UnboundedSender<Message>,
    messages: mpsc::UnboundedReceiver<Message>,
    /// The last successful result of each source.
    found: Vec<Vec<Found>>,
    sites: HashMap<Id, Site>,
    members: HashMap<Id, Member>,
    next_id: Id,
    schedule: Schedule,
    watchers: JoinSet<()>,
    tasks: JoinSet<Outcome>,
    running: HashMap<Id, (task::Id, Handle)>,
}

/// Omits the databases' keys, which contain passwords.
impl std::fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Supervisor").field("turns", &self.turns).field("options", &self.options).finish_non_exhaustive()
    }
}

impl Supervisor {
    pub(super) fn new(turns: Turns, options: WatcherOptions, sources: usize, health: PgOutboxesHealth) -> Self {
        let (sender, messages) = mpsc::unbounded_channel();
        Self {
            turns,
            options,
            health,
            sender,
            messages,
            found: vec![Vec::new(); sources],
            sites: HashMap::new(),
            members: HashMap::new(),
            next_id: 0,
            schedule: Schedule::default(),
            watchers: JoinSet::new(),
            tasks: JoinSet::new(),
            running: HashMap::new(),
        }
    }

    pub(super) fn routes(&self) -> &[(RouteConfig, Arc<dyn Publisher>)] {
        &self.turns.routes
    }

    /// Returns the function to which a source reports its results.
    pub(super) fn on_found(&self, source: usize) -> impl Fn(Result<Vec<Found>, String>) + use<> {
        let sender = self.sender.clone();
        move |result| drop(sender.send(Message::Found(source, result))) // fails only after shutdown
    }

    pub(super) async fn run(mut self, stop: &CancellationToken) {
        loop {
            self.health.board().beat();
            self.health.budget().expire_idle();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(ended) = self.tasks.join_next_with_id() => self.on_ended(ended),
                Some(ended) = self.watchers.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "the task that watches a database failed; restart the relay");
                        self.health.board().has_crashed = true;
                    }
                }
                Some(message) = self.messages.recv() => self.handle(message),
                () = sleep(if self.schedule.has_waiting() { TICK } else { HEARTBEAT }) => {}
            }
            while let Ok(message) = self.messages.try_recv() {
                self.handle(message);
            }
            self.give_turns();
        }
        self.running.values().for_each(|(_, turn)| turn.stop.cancel());
        while let Some(ended) = self.tasks.join_next_with_id().await {
            self.on_ended(ended);
        }
        self.sites.clear();
        // The server releases the locks of a connection that does not close in time when the process exits.
        let _ = timeout(CLOSE_TIMEOUT, async { while self.watchers.join_next().await.is_some() {} }).await;
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Found(source, result) => {
                let problem = result.as_ref().err().cloned();
                if let Ok(found) = result {
                    self.found[source] = found;
                    self.reconcile();
                }
                self.health.board().set_discovery(source, problem);
            }
            Message::Notice(site, schema, notice) => {
                let Some(id) = self.sites.get(&site).and_then(|site| site.members.get(&schema)) else { return };
                if notice != Notice::Ready || self.schedule.ready(*id, Instant::now()) {
                    self.health.board().on_notice(*id, notice);
                }
            }
        }
    }

    /// Makes the served outboxes equal to the discovered ones.
    fn reconcile(&mut self) {
        let served: HashMap<Arc<str>, Id> =
            self.members.iter().map(|(id, member)| (Arc::clone(&member.name), *id)).collect();
        let mut wanted = merge(self.found.iter().flatten(), |name| served.contains_key(name));
        for (name, id) in served {
            let is_same = |config: &PgConfig| {
                let member = &self.members[&id];
                member.schema == config.schema && self.sites[&member.site].key == Database::key(config)
            };
            if wanted.get(&*name).is_some_and(|config| config.as_ref().is_ok_and(is_same)) {
                wanted.remove(&*name);
            } else {
                self.remove(id);
            }
        }
        let (before, mut invalid) = (self.members.len(), Vec::new());
        for (name, config) in wanted {
            let added =
                config.and_then(|config| self.add(name.as_str().into(), &config).map_err(|error| error.to_string()));
            invalid.extend(added.err().map(|problem| (name, problem)));
        }
        if self.members.len() > before {
            tracing::info!(added = self.members.len() - before, outboxes = self.members.len(), "discovered outboxes");
        }
        self.health.board().set_invalid(invalid);
        self.sites.retain(|_, site| !site.members.is_empty());
    }

    fn add(&mut self, name: Arc<str>, config: &PgConfig) -> Result<(), ConfigError> {
        let (id, key) = (self.next_id, Database::key(config));
        self.next_id += 1;
        let site_id = self.sites.iter().find(|(_, site)| site.key == key).map_or(id, |(id, _)| *id);
        let site = match self.sites.entry(site_id) {
            std::collections::hash_map::Entry::Occupied(site) => site.into_mut(),
            std::collections::hash_map::Entry::Vacant(vacant) => {
                let (database, sender) = (Database::new(config, self.health.budget())?, self.sender.clone());
                // Sending fails only after shutdown.
                let notify = move |schema, notice| drop(sender.send(Message::Notice(site_id, schema, notice)));
                let (watcher, task) = Watcher::new(database.clone(), self.options, notify);
                self.watchers.spawn(task.instrument(tracing::error_span!("database", of_outbox = &*name)));
                vacant.insert(Site { key, database, watcher, members: HashMap::new() })
            }
        };
        site.members.insert(config.schema.clone(), id);
        site.watcher.add(config.schema.clone());
        self.health.board().add(id, &name, &site.database, &config.schema);
        self.members.insert(id, Member { name, site: site_id, schema: config.schema.clone() });
        Ok(())
    }

    fn remove(&mut self, id: Id) {
        let Some(Member { name, site, schema }) = self.members.remove(&id) else { return };
        tracing::info!(outbox = &*name, "the outbox was removed or its settings changed");
        if let Some(site) = self.sites.get_mut(&site) {
            site.members.remove(&schema);
            site.watcher.remove(schema);
        }
        if let Some((_, turn)) = self.running.get(&id) {
            turn.stop.cancel();
        }
        self.schedule.remove(id);
        self.health.board().remove(id);
    }

    fn give_turns(&mut self) {
        let (budget, now) = (self.health.budget().clone(), Instant::now());
        while let Some((id, turn)) = self.schedule.start(budget.max_turns(), now, || budget.try_turn()) {
            let Member { name, site, schema } = &self.members[&id];
            match self.turns.start(name, &self.sites[site].database, schema, turn) {
                Ok((handle, task)) => {
                    self.health.board().on_started(id, handle.health.clone());
                    self.running.insert(id, (self.tasks.spawn(task).id(), handle));
                }
                Err(problem) => self.finish(id, (End::Stalled, Some(problem))),
            }
        }
        if self.schedule.has_waiting() {
            let is_idle = |id| self.running.get(&id).is_some_and(|(_, turn)| turn.idle.rest().is_some());
            for id in self.schedule.preempt(budget.max_turns(), now, is_idle) {
                self.running.get(&id).inspect(|(_, turn)| turn.stop.cancel());
            }
        }
    }

    fn on_ended(&mut self, ended: Result<(task::Id, Outcome), JoinError>) {
        let (task, outcome) = ended.unwrap_or_else(|error| (error.id(), (End::Stalled, Some(error.to_string()))));
        if let Some(id) = self.running.iter().find_map(|(id, (running, _))| (*running == task).then_some(*id)) {
            self.running.remove(&id);
            self.finish(id, outcome);
        }
    }

    fn finish(&mut self, id: Id, (end, problem): Outcome) {
        let delay = self.schedule.ended(id, end);
        self.health.board().on_ended(id, end, problem);
        if let Some(Member { name, site, schema }) = self.members.get(&id) {
            tracing::debug!(outbox = &**name, ?end, "the turn has ended");
            self.sites[site].watcher.resume(schema.clone(), end == End::Complete, delay);
        }
    }
}
