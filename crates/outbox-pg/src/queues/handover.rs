//! Keeps a destination's events in order when its queue is turned on or off.
//!
//! An event that is sent directly must never overtake one that is still in the queue.
//!
//! Suppose that a destination's queue is turned off while it still has events:
//!
//! 1. The queue is left over: it exists, but is no longer configured.
//! 2. The relay goes on copying the destination's events into it, behind the older ones.
//! 3. Once it is empty, the relay closes it to copies, and sends directly from then on.
//!
//! If the destination has been renamed too, the relay cannot copy into the leftover. It then holds the routes to that
//! destination, pausing them until the leftover is empty. If the destination is gone, no route has to wait.
//!
//! Relays with different routes or queues never run side by side: one configuration is in force, and relays with
//! another are on standby. A relay learns which applies to it in each acquisition of buckets. It finds the leftovers in
//! that same transaction, and so before it sends anything.

use std::collections::BTreeSet;
use std::sync::Arc;

use outbox_core::{ConfigError, Publisher, StoreError};
use sqlx::PgConnection;

use super::closer::Closer;
use super::copier::Copier;
use super::leftover::{Leftover, LeftoverHandle};
use super::queue::Queue;
use super::record::{Configured, Record};
use super::record_update::{Occasion, RecordUpdate, Updated};
use super::tracker::{Standing, Tracker};
use crate::SchemaName;
use crate::db::session::{CallError, Pool, Sessions};

/// The queues of one relay's outbox: the configured ones, and the leftovers.
///
/// The store calls `activate` or `stand_by` in each acquisition. A background task of the relay calls
/// [`recount`](Self::recount) periodically, which closes the leftovers that have become empty.
#[derive(Debug)]
pub struct Queues {
    outbox: SchemaName,
    /// All of the relay's destinations, with or without a queue.
    destinations: Vec<Configured>,
    queued: Vec<QueuedDestination>,
    pool: Arc<Pool>,
    sessions: Arc<Sessions>,
    /// Remembers the leftovers that were last found.
    tracker: Tracker,
}

impl Queues {
    pub(crate) fn new(
        outbox: &SchemaName,
        pool: &Arc<Pool>,
        destinations: Vec<Configured>,
    ) -> Result<Self, ConfigError> {
        let mut queued = Vec::new();
        for destination in destinations.iter().filter(|destination| destination.is_queued) {
            let copier = Copier::new(Queue::new(outbox, &destination.name)?, pool);
            queued.push(QueuedDestination {
                name: destination.name.clone(),
                route: destination.route.clone(),
                copier: Arc::new(copier),
            });
        }

        Ok(Self {
            outbox: outbox.clone(),
            destinations,
            queued,
            pool: Arc::clone(pool),
            sessions: Sessions::of_reader(pool),
            tracker: Tracker::default(),
        })
    }

    /// Returns the publisher that copies events into a destination's queue, if it has one.
    #[must_use]
    pub fn copier(&self, name: &str) -> Option<Arc<dyn Publisher>> {
        let queued = self.queued.iter().find(|queued| queued.name == name)?;
        Some(Arc::<Copier>::clone(&queued.copier))
    }

    /// Returns the queues of earlier configurations. There are none while this relay is on standby.
    #[must_use]
    pub fn leftovers(&self) -> Vec<Leftover> {
        self.tracker.leftovers()
    }

    /// Returns the names of the running relays' queues whose destinations have another name in this relay. The list is
    /// empty unless this relay is on standby.
    ///
    /// Once this relay takes over, its routes to those destinations are held until the queues are empty. The names let
    /// an operator halt the rollout before that, while the old relays still run.
    #[must_use]
    pub fn renamed(&self) -> Vec<String> {
        self.tracker.renamed_queues()
    }

    /// Resolves at the next acquisition, which may change the leftovers.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        self.tracker.next_acquisition()
    }

    /// Whether `route` is held, because it could overtake the events of a leftover.
    pub(crate) fn is_route_held(&self, route: &str) -> bool {
        self.tracker.is_route_held(route)
    }

    /// Registers and returns a handle for the destination `name`, which has no queue but may have a leftover. That is
    /// not yet known at startup, so the handle receives copies only once an acquisition finds a leftover with events.
    ///
    /// Returns `None` if the name is not valid for a queue, or several destinations have it.
    pub(super) fn register_leftover_handle(&self, name: &str) -> Option<Arc<LeftoverHandle>> {
        let destination = self.only_destination_named(name)?;
        let queue = Queue::new(&self.outbox, name).ok()?;

        let copier = Copier::for_leftover(queue, &self.pool);
        let handle = Arc::new(LeftoverHandle::new(destination.route.clone(), copier));
        self.tracker.add_leftover_handle(name, Arc::clone(&handle));
        Some(handle)
    }

    /// Returns `None` unless exactly one destination has this name.
    fn only_destination_named(&self, name: &str) -> Option<&Configured> {
        let named: Vec<_> = self.destinations.iter().filter(|destination| destination.name == name).collect();
        match named[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// Returns the queues' part of the configuration's fingerprint. A relay that queues therefore never runs beside one
    /// that sends directly.
    pub(crate) fn fingerprint_input(&self) -> String {
        let sorted: BTreeSet<String> =
            self.queued.iter().map(|queued| format!("\n{} {}", queued.name, queued.route)).collect();
        sorted.into_iter().collect()
    }

    /// Handles an acquisition that puts or keeps this relay's configuration in force. It lets the configured queues
    /// accept copies, and finds the routes to hold.
    ///
    /// The transaction must have locked the row of `config_in_force`, and found that no relay with another
    /// configuration owns part of the outbox.
    ///
    /// Returns the text to store in that row. It is `fingerprint`, with a suffix while a leftover receives copies or
    /// holds routes. The suffix keeps out relays of releases that know nothing of queues.
    pub(crate) async fn activate(&self, tx: &mut PgConnection, fingerprint: &str) -> Result<String, CallError> {
        // The database's `Record` lists all queues, and says which of them accept copies.
        let update = RecordUpdate {
            outbox: &self.outbox,
            destinations: &self.destinations,
            tracker: &self.tracker,
            occasion: Occasion::Acquisition,
        };
        let Updated { fingerprint_to_store, leftovers } = update.reconcile_queues(tx, fingerprint).await?;

        self.tracker.on_acquisition(Standing::InForce { fingerprint: fingerprint.to_owned(), leftovers });
        Ok(fingerprint_to_store)
    }

    /// Handles an acquisition that puts this relay on standby. The relay forgets its leftovers, which the running
    /// relays take care of, and looks for the queues that [`renamed`](Self::renamed) reports.
    pub(crate) async fn stand_by(&self, tx: &mut PgConnection) -> Result<(), CallError> {
        let record = Record::read_for(tx, &self.outbox, &self.destinations).await?.unwrap_or_default();
        let renamed_queues = record.names().filter(|name| self.is_renamed(&record, name)).map(str::to_owned).collect();

        self.tracker.on_acquisition(Standing::Standby { renamed_queues });
        Ok(())
    }

    /// Whether the queue accepts copies, and this relay has its destination only under another name.
    fn is_renamed(&self, record: &Record, queue_name: &str) -> bool {
        // A queue has the name of its destination.
        if self.is_still_configured(queue_name) {
            return false;
        }

        let accepts_copies = record.is_active(queue_name);
        accepts_copies && record.has_same_name_or_address_as_any(queue_name, &self.destinations)
    }

    /// Whether this relay has a destination of this name, with either a queue or a handle for its leftover.
    fn is_still_configured(&self, destination_name: &str) -> bool {
        let has_queue = self.queued.iter().any(|queued| queued.name == destination_name);
        has_queue || self.tracker.leftover_handle(destination_name).is_some()
    }

    /// Copies the route's events into their queues again if the database has failed over.
    ///
    /// A copy commits later than its original, so a lagging replica can have the original alone. The store therefore
    /// calls this before it deletes originals from the outbox.
    pub(crate) async fn restore_lost_copies(&self, route: &str) -> Result<(), StoreError> {
        for queued in self.queued.iter().filter(|queued| queued.route == route) {
            queued.copier.restore_lost_copies().await?;
        }

        for handle in self.tracker.handles_receiving_from(route) {
            handle.copier.restore_lost_copies().await?;
        }
        Ok(())
    }

    /// Counts the leftovers again without blocking copies, and resumes the routes that an empty one has held. If one
    /// that still receives copies is nearly empty, this goes on to close it.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn recount(&self) -> Result<(), StoreError> {
        self.closer().recount_and_close().await
    }

    /// Does only the closing step of [`recount`](Self::recount): blocks new copies, waits briefly for the leftovers to
    /// empty, and closes those that have.
    pub(super) async fn close_empty(&self) -> Result<(), StoreError> {
        self.closer().close_empty().await
    }

    fn closer(&self) -> Closer<'_> {
        Closer {
            outbox: &self.outbox,
            destinations: &self.destinations,
            sessions: &self.sessions,
            tracker: &self.tracker,
        }
    }
}

/// A destination that is configured with a queue.
#[derive(Debug)]
struct QueuedDestination {
    name: String,
    route: String,
    copier: Arc<Copier>,
}
