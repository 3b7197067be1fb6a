//! Watches the sleeping outboxes of one database, with one listening connection or by polling.

mod listener;
mod sleepers;

use std::time::Duration;

use outbox_core::{Backoff, StoreError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use self::listener::Listener;
pub use self::sleepers::Notice;
use self::sleepers::{Ring, Sleepers};
use super::database::{Database, within};
use super::probe::probe;
use crate::SchemaName;

/// The client-side timeout of one probe. It covers a slow query for each of its outboxes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The delay before trying to listen again after a failure.
const LISTEN_RETRY: Duration = Duration::from_secs(5);

/// The delay before checking again whether the connection still goes through a pooler.
const POOLER_RETRY: Duration = Duration::from_secs(600);

/// How a [`Watcher`] finds work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatcherOptions {
    /// Listens for commit notifications if the budget allows, and otherwise polls at this interval.
    Listen(Duration),
    /// Polls at this interval.
    Poll(Duration),
    /// Only reports event counts, and never that an outbox is ready.
    Observe,
}

#[derive(Debug)]
enum Command {
    Add(SchemaName),
    Remove(SchemaName),
    Resume(SchemaName, bool, Instant),
}

/// A handle to the task that watches one database. The task closes its connections and ends when this is dropped.
#[derive(Debug)]
pub struct Watcher {
    /// Unbounded, because there are at most a few commands per outbox at a time.
    commands: mpsc::UnboundedSender<Command>,
}

impl Watcher {
    /// Returns a handle and the task to spawn, which passes what it learns to `notify`.
    pub fn new(
        database: Database,
        options: WatcherOptions,
        notify: impl Fn(SchemaName, Notice) + Send + 'static,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (commands, received) = mpsc::unbounded_channel();
        let now = Instant::now();
        let (interval, listen_at) = match options {
            WatcherOptions::Listen(interval) => (interval, Some(now)),
            WatcherOptions::Poll(interval) => (interval, None),
            WatcherOptions::Observe => (LISTEN_RETRY, None),
        };
        let sleepers = Sleepers::new(interval.max(Duration::from_millis(10)), options != WatcherOptions::Observe, now);
        let task = Task { database, sleepers, listener: None, listen_at, has_listen_failed: false, failures: 0 };
        (Self { commands }, task.run(received, notify))
    }

    /// Starts watching an outbox.
    pub fn add(&self, schema: SchemaName) {
        self.send(Command::Add(schema));
    }

    /// Stops watching an outbox.
    pub fn remove(&self, schema: SchemaName) {
        self.send(Command::Remove(schema));
    }

    /// Reports the end of an outbox's turn, and probes it after `delay`. `is_complete` means that the turn published
    /// everything that could be published, so the remaining events need no turn until something changes.
    pub fn resume(&self, schema: SchemaName, is_complete: bool, delay: Duration) {
        self.send(Command::Resume(schema, is_complete, Instant::now() + delay));
    }

    fn send(&self, command: Command) {
        let _ = self.commands.send(command); // fails only if the task has panicked, which its owner sees
    }
}

#[derive(Debug)]
struct Task {
    database: Database,
    sleepers: Sleepers,
    listener: Option<Listener>,
    /// When to try listening next, or `None` to poll only.
    listen_at: Option<Instant>,
    has_listen_failed: bool,
    /// Consecutive probes that did not reach the database.
    failures: u32,
}

impl Task {
    async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Command>, notify: impl Fn(SchemaName, Notice)) {
        loop {
            let due = self.sleepers.next_due();
            let result = tokio::select! {
                biased;
                command = commands.recv() => {
                    let Some(command) = command else { break };
                    self.apply(command);
                    Ok(())
                }
                ring = recv(&mut self.listener) => {
                    ring.map(|(doorbell, ring)| self.sleepers.on_ring(doorbell, ring, Instant::now()))
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Box::pin(self.probe()).await,
            };
            self.sleepers.notices.drain(..).for_each(|(schema, notice)| notify(schema, notice));
            let result = match result {
                Ok(()) => self.release().await,
                failed => failed,
            };
            if let (Err(error), Some(listener)) = (&result, self.listener.take_if(|_| result.is_err())) {
                listener.close().await;
                self.listen_failed(error);
                self.sleepers.set_listening(0, Instant::now());
            }
        }
        if let Some(listener) = self.listener {
            listener.close().await;
        }
        self.database.close().await;
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Add(schema) => self.sleepers.add(schema, Instant::now()),
            Command::Remove(schema) => self.sleepers.remove(&schema),
            Command::Resume(schema, is_complete, at) => self.sleepers.resume(&schema, is_complete, at),
        }
    }

    /// Probes the outboxes that are due. Fails only if the listening connection has failed.
    async fn probe(&mut self) -> Result<(), StoreError> {
        self.try_listening().await;
        let targets = self.sleepers.due(Instant::now());
        let Some(listener) = &mut self.listener else {
            let call = async |connection: &mut sqlx::PgConnection| probe(connection, &targets).await;
            match self.database.call(self.failures > 0, PROBE_TIMEOUT, call).await {
                Ok(results) => {
                    self.failures = 0;
                    self.sleepers.on_probed(targets, results, Instant::now());
                }
                Err(error) => {
                    self.failures = self.failures.saturating_add(1);
                    let delay = RECONNECT_BACKOFF.delay(self.failures).mul_f64(0.5 + fastrand::f64() / 2.0);
                    self.sleepers.on_unreachable(&error.to_string(), Instant::now() + delay);
                }
            }
            return Ok(());
        };
        let results = within(PROBE_TIMEOUT, probe(listener.connection().await?, &targets)).await?;
        let doorbells = self.sleepers.on_probed(targets, results, Instant::now());
        // Session locks stack, so a pending release must come before the next attempt.
        self.release().await?;
        if let Some(listener) = self.listener.as_mut().filter(|_| !doorbells.is_empty()) {
            let covers = listener.lock(&doorbells).await?;
            self.sleepers.on_locked(&covers, Instant::now());
        }
        Ok(())
    }

    async fn release(&mut self) -> Result<(), StoreError> {
        let (unlock, forget) = (std::mem::take(&mut self.sleepers.unlock), self.sleepers.take_forgotten());
        let Some(listener) = &mut self.listener else { return Ok(()) };
        if !unlock.is_empty() {
            listener.unlock(&unlock).await?;
        }
        for doorbell in forget {
            listener.forget(doorbell).await?;
        }
        Ok(())
    }

    async fn try_listening(&mut self) {
        if self.listener.is_some() || self.failures > 0 || self.listen_at.is_none_or(|at| at > Instant::now()) {
            return;
        }
        let Some(permits) = self.database.budget.try_listener() else { return };
        match Listener::open(&self.database, permits, self.has_listen_failed).await {
            Ok(Some(listener)) => {
                tracing::debug!("listening for commit notifications");
                self.sleepers.set_listening(listener.max_locks, Instant::now());
                (self.listener, self.has_listen_failed) = (Some(listener), false);
            }
            Ok(None) => {
                tracing::warn!(
                    "polling, because a pooler in transaction mode hides commit notifications; set database.listen_url"
                );
                self.listen_at = Some(Instant::now() + POOLER_RETRY);
            }
            Err(error) => self.listen_failed(&error),
        }
    }

    fn listen_failed(&mut self, error: &StoreError) {
        if !std::mem::replace(&mut self.has_listen_failed, true) {
            tracing::warn!(%error, "commit notifications are unavailable; polling");
        }
        self.listen_at = Some(Instant::now() + LISTEN_RETRY.mul_f64(0.5 + fastrand::f64()));
    }
}

async fn recv(listener: &mut Option<Listener>) -> Result<(i64, Ring), StoreError> {
    match listener {
        Some(listener) => listener.recv().await,
        None => std::future::pending().await,
    }
}
