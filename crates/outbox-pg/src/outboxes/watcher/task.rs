//! The task behind a [`Watcher`](super::Watcher), which finds the outboxes of one database that have work.
//!
//! The [`Scheduler`] has the state of every outbox and makes the decisions. This task does the I/O, in one of two ways:
//!
//! - With a listening session, it takes each outbox's doorbell lock. It also runs its probes on that session.
//! - Without one, it only probes, on a connection that it borrows briefly. It falls back to this if the session fails,
//!   a pooler hides the notifications, or the process has no connection to spare.
//!
//! A `Notification` comes from the database. A `Notice` is what the task reports to its process.

use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::time::Duration;

use outbox_core::{Backoff, StoreError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::bell::Bell;
use super::listener::{Listener, Opened};
use super::sleepers::{Notice, Notification, RelayEnd, Releases, Scheduler};
use crate::SchemaName;
use crate::db::primary::{CHECK_INTERVAL, ServerId};
use crate::doorbell::NotifyRate;
use crate::outboxes::budget::Expectation;
use crate::outboxes::channel::Channel;
use crate::outboxes::database::{Database, with_timeout};
use crate::outboxes::failover::failover_error;
use crate::outboxes::probe::{ProbeResult, Target, probe};

/// The client-side timeout of one probe. It covers a slow query for each of its outboxes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The delay before trying to listen again after a failure.
const LISTEN_RETRY: Duration = Duration::from_secs(5);

/// The delay before checking again whether the connection still goes through a pooler.
const POOLER_RETRY: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Task {
    database: Database,
    scheduler: Scheduler,
    session: Session,
    /// Consecutive probes on a borrowed connection that did not reach the database.
    probe_failures: u32,
    /// The rate of the commit notifications of all outboxes together.
    rate: NotifyRate,
}

impl Task {
    /// Creates a task that first tries to listen at `listen_at`. With `None`, it only polls.
    pub(super) fn new(database: Database, scheduler: Scheduler, listen_at: Option<Instant>) -> Self {
        let session = match listen_at {
            Some(open_at) => Session::Closed { open_at, has_failed: false },
            None => Session::Disabled,
        };
        Self { database, scheduler, session, probe_failures: 0, rate: NotifyRate::default() }
    }

    /// Runs until the sender of `commands` is dropped. Passes what it learns about each outbox to `report`.
    pub(super) async fn run(self, commands: mpsc::UnboundedReceiver<Command>, report: impl Fn(SchemaName, Notice)) {
        let database = self.database.clone();

        // The futures that query the database are large, so this file boxes them.
        tokio::select! {
            () = Box::pin(self.handle_inputs(commands, report)) => {}
            never = follow_address(&database) => match never {},
        }
    }

    /// Handles one input at a time.
    async fn handle_inputs(
        mut self,
        mut commands: mpsc::UnboundedReceiver<Command>,
        report: impl Fn(SchemaName, Notice),
    ) {
        while let Some(input) = self.next_input(&mut commands).await {
            let result = self.handle(input).await;

            // Any input can leave the scheduler with something to report, or with locks and channels to release.
            for (schema, notice) in self.scheduler.take_notices() {
                report(schema, notice);
            }

            if let Err(error) = result {
                self.stop_listening(&error);
                continue;
            }
            if let Err(error) = self.release_unneeded().await {
                self.stop_listening(&error);
            }
        }

        self.shut_down().await;
    }

    /// Waits for the next input. Returns `None` once the sender of `commands` has been dropped.
    async fn next_input(&mut self, commands: &mut mpsc::UnboundedReceiver<Command>) -> Option<Input> {
        let next_probe = self.scheduler.next_probe_at();
        let session_server = self.session.listener().map(|listener| listener.server);

        tokio::select! {
            biased;
            command = commands.recv() => command.map(Input::Command),
            () = wait_for_failover(&self.database, session_server) => Some(Input::SessionFailed(failover_error())),
            received = self.session.recv() => match received {
                Ok((channel, notification)) => Some(Input::Notification(channel, notification)),
                Err(error) => Some(Input::SessionFailed(error)),
            },
            () = until(next_probe) => Some(Input::ProbeDue),
        }
    }

    /// An error means that the listening session is no longer usable.
    async fn handle(&mut self, input: Input) -> Result<(), StoreError> {
        match input {
            Input::Command(command) => {
                self.apply(command);
                Ok(())
            }
            Input::Notification(channel, notification) => self.on_notification(channel, notification).await,
            Input::ProbeDue => Box::pin(self.on_probe_due()).await,
            Input::SessionFailed(error) => Err(error),
        }
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Add(schema) => self.scheduler.add(schema, Instant::now()),
            Command::Remove(schema) => self.scheduler.remove(&schema),
            Command::RelayStarted { schema, bell } => self.scheduler.on_relay_started(&schema, bell),
            Command::RelayStopped { schema, end, probe_at } => self.scheduler.on_relay_stopped(&schema, end, probe_at),
            Command::AllowTakeover(is_allowed) => self.scheduler.allow_takeover(is_allowed),
        }
    }

    async fn on_notification(&mut self, channel: Channel, notification: Notification) -> Result<(), StoreError> {
        let now = Instant::now();
        self.scheduler.on_notification(channel, notification, now);

        match notification {
            Notification::Commit => self.limit_notification_rate(channel, now).await,
            Notification::Handoff => Ok(()),
        }
    }

    /// Keeps notifications from slowing producers down, after one has arrived on `channel` at `arrived`.
    ///
    /// The server serializes the commits that notify. If they are frequent or wait for each other, the channel's lock
    /// is released for a while. Its outbox then stops notifying, and is polled instead.
    async fn limit_notification_rate(&mut self, channel: Channel, arrived: Instant) -> Result<(), StoreError> {
        let Some(listener) = self.session.listener() else { return Ok(()) };

        self.rate.record_commit(arrived);

        if self.rate.is_contention_check_due(arrived) {
            let failover = self.database.failover();
            let is_contended = failover.abort_on_failover(listener.server, listener.has_notify_contention()).await?;
            if is_contended {
                self.rate.assume_high_rate();
            } else {
                let finished = Instant::now();
                self.rate.record_no_contention(arrived, finished);
            }
        }

        if !self.rate.is_low() {
            self.scheduler.suspend_notifications(channel, arrived);
        }
        Ok(())
    }

    /// Opens the listening session if possible, probes the outboxes that are due, and tries their locks.
    async fn on_probe_due(&mut self) -> Result<(), StoreError> {
        self.open_session_if_due().await;

        let targets = self.scheduler.next_batch(Instant::now());
        let Some(listener) = self.session.listener() else {
            self.probe_on_borrowed_connection(targets).await;
            return Ok(());
        };

        let results = probe_on_session(&self.database, listener, &targets).await?;
        let to_lock = self.scheduler.on_probed(targets, results, Instant::now());

        // A session that takes an advisory lock twice must release it twice. A pending release must therefore come
        // before the next attempt on the same lock.
        self.release_unneeded().await?;
        self.try_locks(&to_lock).await
    }

    /// Tries the doorbell locks of these channels, and tells the scheduler which process holds each.
    async fn try_locks(&mut self, channels: &[Channel]) -> Result<(), StoreError> {
        let Some(listener) = self.session.listener() else { return Ok(()) };
        if channels.is_empty() {
            return Ok(());
        }

        let failover = self.database.failover();
        let holders = failover.abort_on_failover(listener.server, listener.listen_and_try_locks(channels)).await?;
        self.scheduler.on_lock_attempts(&holders, Instant::now());
        Ok(())
    }

    /// Probes without a listening session. Only that session can hold locks, so the outboxes stay polled.
    async fn probe_on_borrowed_connection(&mut self, targets: Vec<Target>) {
        let expectation = if self.is_unreachable() { Expectation::MayHang } else { Expectation::Responsive };
        let call = async |connection: &mut sqlx::PgConnection| probe(connection, &targets).await;

        match self.database.with_short_connection(expectation, PROBE_TIMEOUT, call).await {
            Ok(results) => {
                self.probe_failures = 0;
                let _no_locks_to_try = self.scheduler.on_probed(targets, results, Instant::now());
            }
            Err(error) => {
                self.probe_failures = self.probe_failures.saturating_add(1);
                let delay = jittered(RECONNECT_BACKOFF.delay(self.probe_failures), 0.5..1.0);
                self.scheduler.on_database_unreachable(&error.to_string(), Instant::now() + delay);
            }
        }
    }

    /// Whether the last probe on a borrowed connection has failed.
    const fn is_unreachable(&self) -> bool {
        self.probe_failures > 0
    }

    /// Releases the locks and leaves the channels that the scheduler no longer needs.
    async fn release_unneeded(&mut self) -> Result<(), StoreError> {
        let Releases { to_unlock, to_unlisten } = self.scheduler.take_releases();
        let Some(listener) = self.session.listener() else { return Ok(()) };
        let failover = self.database.failover();

        if !to_unlock.is_empty() {
            failover.abort_on_failover(listener.server, listener.unlock(&to_unlock)).await?;
        }
        for channel in to_unlisten {
            failover.abort_on_failover(listener.server, listener.unlisten(channel)).await?;
        }
        Ok(())
    }

    /// Opens the listening session if an attempt is due, the database is reachable and the process's connection budget
    /// has room for it.
    async fn open_session_if_due(&mut self) {
        let Session::Closed { open_at, has_failed } = self.session else { return };
        if Instant::now() < open_at || self.is_unreachable() {
            return;
        }
        let Some(permits) = self.database.budget.try_listener_permits() else { return };

        let expectation = if has_failed { Expectation::MayHang } else { Expectation::Responsive };
        match Listener::open(&self.database, permits, expectation).await {
            Ok(Opened::Listening(listener)) => {
                tracing::debug!("listening for commit notifications");
                self.scheduler.on_session_opened(listener.max_locks, Instant::now());
                self.session = Session::Open(listener);
            }
            Ok(Opened::BehindPooler) => {
                tracing::warn!(
                    "polling, because a pooler in transaction mode hides commit notifications; set database.listen_url"
                );
                self.session = Session::Closed { open_at: Instant::now() + POOLER_RETRY, has_failed };
            }
            Err(error) => {
                // Only the first of consecutive failures is logged.
                if !has_failed {
                    warn_of_listen_failure(&error);
                }
                self.session = Session::after_failure();
            }
        }
    }

    /// Falls back to polling, after the listening session has failed.
    fn stop_listening(&mut self, error: &StoreError) {
        self.session = Session::after_failure();
        warn_of_listen_failure(error);

        self.scheduler.on_session_closed(Instant::now());
    }

    /// Hands the locks over to other processes, and closes the connections.
    async fn shut_down(&mut self) {
        if let Some(listener) = self.session.listener()
            && let Err(error) = listener.hand_over().await
        {
            tracing::debug!(%error, "other processes will take over at their next probe");
        }

        self.session = Session::Disabled;
        self.database.close().await;
    }
}

/// What the task reacts to.
enum Input {
    Command(Command),
    Notification(Channel, Notification),
    ProbeDue,
    /// The listening session has closed, or a failover has replaced its server.
    SessionFailed(StoreError),
}

/// A call on the [`Watcher`](super::Watcher).
#[derive(Debug)]
pub(super) enum Command {
    /// Starts watching an outbox.
    Add(SchemaName),
    /// Stops watching an outbox.
    Remove(SchemaName),
    /// The process has started a relay for an outbox. Through `bell`, the task can make that relay read.
    RelayStarted { schema: SchemaName, bell: Bell },
    /// An outbox's relay has stopped, so the task must look for its work again, from `probe_at` on.
    RelayStopped { schema: SchemaName, end: RelayEnd, probe_at: Instant },
    /// Sets whether an outbox also gets a relay here while its relay in another process cannot deliver.
    AllowTakeover(bool),
}

/// The state of the listening session.
#[derive(Debug)]
enum Session {
    /// The task does not try to listen.
    Disabled,
    Closed {
        /// The earliest time for the next attempt to open it.
        open_at: Instant,
        /// Whether there has been a failure since the session was last opened.
        has_failed: bool,
    },
    Open(Box<Listener>),
}

impl Session {
    fn after_failure() -> Self {
        Self::Closed { open_at: Instant::now() + jittered(LISTEN_RETRY, 0.5..1.5), has_failed: true }
    }

    fn listener(&mut self) -> Option<&mut Listener> {
        match self {
            Self::Open(listener) => Some(listener),
            Self::Disabled | Self::Closed { .. } => None,
        }
    }

    /// Waits for a notification and its channel, or forever if the session is not open.
    async fn recv(&mut self) -> Result<(Channel, Notification), StoreError> {
        match self.listener() {
            Some(listener) => listener.recv().await,
            None => pending().await,
        }
    }
}

/// Probes on the listening session. An outbox that cannot be read only has an error among the results. The whole call
/// fails only if the session has failed.
async fn probe_on_session(
    database: &Database,
    listener: &mut Listener,
    targets: &[Target],
) -> Result<Vec<ProbeResult>, StoreError> {
    let server = listener.server;
    let connection = listener.connection().await?;

    let timed_probe = with_timeout(PROBE_TIMEOUT, probe(connection, targets));
    database.failover().abort_on_failover(server, timed_probe).await
}

/// Waits until a failover has replaced `server`, or forever if there is none.
async fn wait_for_failover(database: &Database, server: Option<ServerId>) {
    match server {
        Some(server) => database.failover().wait_for_failover(server).await,
        None => pending().await,
    }
}

/// Waits until `time`, or forever if there is none.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

/// Keeps checking whether the database's address leads to another server, as it does after a failover.
async fn follow_address(database: &Database) -> Infallible {
    loop {
        sleep(jittered(CHECK_INTERVAL, 1.0..1.25)).await;
        database.failover().check_address_if_due().await;
    }
}

/// Multiplies `delay` by a random one of the `factors`, which spreads out the timers of different databases.
fn jittered(delay: Duration, factors: Range<f64>) -> Duration {
    delay.mul_f64(factors.start + fastrand::f64() * (factors.end - factors.start))
}

fn warn_of_listen_failure(error: &StoreError) {
    tracing::warn!(%error, "commit notifications are unavailable; polling");
}
