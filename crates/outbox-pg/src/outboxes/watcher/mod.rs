//! Watches the outboxes of one database, with one listening connection or by polling, and reports those that have work.
//!
//! The process then starts a relay for such an outbox and calls [`Watcher::attach`]. When the relay has stopped, it
//! calls [`Watcher::resume`], and the watcher reports that outbox again when it has new work.
//!
//! The `Scheduler` in `sleepers` makes the decisions, and `task` does the I/O. `listener` is the database session, and
//! `bell` passes notifications on to a running relay.

mod bell;
mod closed_on_drop;
mod listener;
mod sleepers;
mod task;

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

pub use self::bell::Bell;
pub use self::sleepers::Notice;
use self::sleepers::{Mode, RelayEnd, Scheduler};
use self::task::{Command, Task};
use super::database::Database;
use super::pollers::PollerCount;
use crate::SchemaName;

/// Shorter intervals are rounded up to this one.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// The interval of a watcher that only observes.
const OBSERVER_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the task that watches one database. The task closes its connections and ends when this is dropped.
#[derive(Debug)]
pub struct Watcher {
    /// Unbounded, because there are at most a few commands per outbox at a time.
    commands: mpsc::UnboundedSender<Command>,
    /// Each [`Bell`] gets it.
    pollers: PollerCount,
    interval: Duration,
}

impl Watcher {
    /// Returns a handle and the task to spawn, which passes what it learns to `notify`.
    pub fn new(
        database: Database,
        options: WatcherOptions,
        notify: impl Fn(SchemaName, Notice) + Send + 'static,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let now = Instant::now();
        let interval = match options {
            WatcherOptions::Listen(interval) | WatcherOptions::Poll(interval) => interval,
            WatcherOptions::Observe => OBSERVER_INTERVAL,
        };
        let listen_at = if matches!(options, WatcherOptions::Listen(_)) { Some(now) } else { None };
        let mode = if options == WatcherOptions::Observe { Mode::Observe } else { Mode::Wake };

        let (commands, received) = mpsc::unbounded_channel();
        let watcher = Self { commands, pollers: database.budget.pollers.clone(), interval };

        let scheduler = Scheduler::new(interval.max(MIN_INTERVAL), mode, now);
        let task = Task::new(database, scheduler, listen_at);
        (watcher, task.run(received, notify))
    }

    /// Starts watching an outbox.
    pub fn add(&self, schema: SchemaName) {
        self.send(Command::Add(schema));
    }

    /// Stops watching an outbox.
    pub fn remove(&self, schema: SchemaName) {
        self.send(Command::Remove(schema));
    }

    /// Returns the wakeup sources for an outbox's relay. They work until [`resume`](Self::resume) is called.
    #[must_use]
    pub fn attach(&self, schema: SchemaName) -> Bell {
        let bell = Bell::new(self.pollers.clone(), self.interval);
        self.send(Command::RelayStarted { schema, bell: bell.clone() });
        bell
    }

    /// Reports that an outbox's relay has stopped, and probes it after `delay`. `is_complete` means that the relay
    /// published everything that it could, so the remaining events need no relay until something changes.
    pub fn resume(&self, schema: SchemaName, is_complete: bool, delay: Duration) {
        let end = if is_complete { RelayEnd::Complete } else { RelayEnd::Interrupted };
        self.send(Command::RelayStopped { schema, end, probe_at: Instant::now() + delay });
    }

    /// Sets whether an outbox is also reported as ready while its owner in another process cannot deliver.
    #[doc(hidden)]
    pub fn replace_failing_owners(&self, replaces: bool) {
        self.send(Command::AllowTakeover(replaces));
    }

    fn send(&self, command: Command) {
        let _ = self.commands.send(command); // fails only if the task has panicked, which its owner sees
    }
}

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
