//! Keeps a destination's events in order when its queue is turned on or off.
//!
//! 1. The names of the queues are part of the route configuration, of which only one is active. Relays that send to a
//!    destination directly therefore never run beside relays that queue for it.
//! 2. A copy takes a shared lock and then checks that its queue is active. The acquisition that deactivates the queue
//!    takes the lock exclusively before it counts, so not even a stale relay adds to a queue that was found empty.
//! 3. While an inactive queue has events, the routes to its destination are *held*: they count as paused.

use std::collections::BTreeSet;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Publisher, StoreError, StoreErrorKind};
use sqlx::PgConnection;
use tokio::sync::watch;

use super::copier::Copier;
use super::queue::{Contents, Queue};
use super::record::{Configured, Record};
use crate::SchemaName;
use crate::db::lock_wait::LockWait;
use crate::db::session::{Begin, CallError, Pool, Sessions};

/// The timeout for counting what is left in the inactive queues.
const DEADLINE: Duration = Duration::from_secs(10);

const NOT_SET_UP: &str = "the outbox is not set up for queued destinations; run `outbox-relay migrate up`";

/// A queue that this relay's routes no longer fill.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leftover {
    /// The queue.
    pub queue: Queue,
    /// What it held at the last count.
    pub contents: Contents,
    /// The routes that wait until it has no events.
    pub held_routes: BTreeSet<String>,
}

#[derive(Debug, Clone, Default)]
struct Found {
    /// Counts the acquisitions, so that a slow recount does not overwrite what a later one found.
    version: u64,
    leftovers: Vec<Leftover>,
}

/// The queues of one relay's outbox: those that it fills, and those that earlier configurations left.
#[derive(Debug)]
pub struct Queues {
    outbox: SchemaName,
    destinations: Vec<Configured>,
    /// Each queued destination and its copier.
    copiers: Vec<(Configured, Arc<Copier>)>,
    sessions: Arc<Sessions>,
    found: watch::Sender<Found>,
}

// `PgStore` is unwind safe in released versions. A panic leaves no field here inconsistent.
impl RefUnwindSafe for Queues {}

impl Queues {
    pub(crate) fn new(outbox: &SchemaName, pool: &Arc<Pool>, all: Vec<Configured>) -> Result<Self, ConfigError> {
        let mut copiers = Vec::new();
        for destination in all.iter().filter(|destination| destination.is_queued) {
            let copier = Copier::new(Queue::new(outbox, &destination.name)?, pool);
            copiers.push((destination.clone(), Arc::new(copier)));
        }
        let (sessions, found) = (Sessions::of_reader(pool), watch::Sender::default());
        Ok(Self { outbox: outbox.clone(), destinations: all, copiers, sessions, found })
    }

    /// Returns the publisher that fills a destination's queue, if it has one.
    #[must_use]
    pub fn copier(&self, name: &str) -> Option<Arc<dyn Publisher>> {
        let (_, copier) = self.copiers.iter().find(|(destination, _)| destination.name == name)?;
        Some(Arc::<Copier>::clone(copier))
    }

    /// Returns the inactive queues. There are none while this relay is on standby.
    #[must_use]
    pub fn leftovers(&self) -> Vec<Leftover> {
        self.found.borrow().leftovers.clone()
    }

    /// Returns a future that completes once an acquisition after this call has changed the leftovers.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut found = self.found.subscribe();
        async move { drop(found.changed().await) }
    }

    /// Counts the leftovers again, and releases the routes of those that have no events.
    ///
    /// # Errors
    /// Returns the database error, and changes nothing.
    pub async fn recount(&self) -> Result<(), StoreError> {
        let Found { version, mut leftovers } = self.found.borrow().clone();
        if leftovers.is_empty() {
            return Ok(());
        }
        let count = async {
            let mut session = self.sessions.open().await?;
            session.begin(&Begin::new(&self.outbox, LockWait::Unlimited), DEADLINE).await?;
            for leftover in &mut leftovers {
                leftover.contents = leftover.queue.count(session.connection()).await?;
                if leftover.contents.events == 0 {
                    leftover.held_routes.clear();
                }
            }
            session.commit().await
        };
        self.sessions.within("counting the events in an unused queue", DEADLINE, count).await?;
        self.found.send_if_modified(|found| {
            if found.version == version {
                found.leftovers = leftovers;
            }
            false
        });
        Ok(())
    }

    /// Returns what the queues add to the text from which the routes' fingerprint is computed.
    pub(crate) fn fingerprint_suffix(&self) -> String {
        let entry = |(queued, _): &(Configured, _)| format!("\n{} {}", queued.name, queued.route);
        self.copiers.iter().map(entry).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Records this relay's queues as the active ones, and finds the routes to hold. The transaction must have locked
    /// `config_in_force`, and found no owner with other routes. Returns the fingerprint to store there.
    pub(crate) async fn activate(&self, tx: &mut PgConnection, fingerprint: &str) -> Result<String, CallError> {
        let Some(stored) = Record::read(tx, &self.outbox).await? else {
            if self.copiers.is_empty() {
                return Ok(fingerprint.to_owned());
            }
            return Err(StoreError::new(StoreErrorKind::Unprepared, NOT_SET_UP).into());
        };
        let mut record = stored.activated(&self.destinations);
        let (earlier, mut leftovers) = (self.leftovers(), Vec::new());
        let inactive = record.names().filter(|name| !record.is_active(name));
        for queue in inactive.filter_map(|name| Queue::new(&self.outbox, name).ok()) {
            let mut held_routes = record.routes_to(queue.name(), &self.destinations);
            // A queue that nothing can overtake is not read here, so that it cannot keep the relay from running.
            let contents = if held_routes.is_empty() {
                earlier.iter().find(|known| known.queue == queue).map(|known| known.contents).unwrap_or_default()
            } else {
                queue.exclude_copies(tx).await?;
                queue.count(tx).await?
            };
            if contents.events == 0 {
                held_routes.clear();
            }
            leftovers.push(Leftover { queue, contents, held_routes });
        }
        // An older relay with the same routes has the same fingerprint, and must not find it active while a route waits.
        let is_waiting = leftovers.iter().any(|leftover| !leftover.held_routes.is_empty());
        let fingerprint = if is_waiting { format!("{fingerprint} waiting") } else { fingerprint.to_owned() };
        if is_waiting || !self.copiers.is_empty() {
            record.guard(&fingerprint);
        }
        if record != stored {
            record.write(tx, &self.outbox, &fingerprint).await?;
        }
        self.replace(leftovers);
        Ok(fingerprint)
    }

    /// Leaves the queues to the relays with other routes.
    pub(crate) fn stand_by(&self) {
        self.replace(Vec::new());
    }

    pub(crate) fn holds(&self, route: &str) -> bool {
        self.found.borrow().leftovers.iter().any(|leftover| leftover.held_routes.contains(route))
    }

    /// Ensures that the route's acknowledged copies exist, before their originals are deleted.
    pub(crate) async fn secure_copies(&self, route: &str) -> Result<(), StoreError> {
        for (_, copier) in self.copiers.iter().filter(|(destination, _)| destination.route == route) {
            copier.secure().await?;
        }
        Ok(())
    }

    fn replace(&self, leftovers: Vec<Leftover>) {
        self.found.send_modify(|found| *found = Found { version: found.version + 1, leftovers });
    }
}
