//! Keeps a destination's events in order when its queue is turned on or off.
//!
//! A queued destination gets its events through a second outbox, its *queue*, into which the relay copies them. An
//! event that is sent directly must never overtake one that is still in the queue. What matters is therefore each
//! *leftover*: a queue that still exists, but is no longer configured.
//!
//! | The leftover's destination | While the leftover has events | Once it is empty |
//! |---|---|---|
//! | Is configured without a queue | It still receives copies | A relay *closes* it to copies, then sends directly |
//! | Has been renamed | The routes to that destination are *held*, as if paused | The routes resume |
//! | Is gone | No route sends there, so none has to wait | Nothing changes |
//!
//! At startup, the relay does not know which leftovers exist. It therefore registers a *former queue* for each
//! destination without a queue: a handle to the leftover that this destination may turn out to have.
//!
//! # Which relays decide
//!
//! A *fingerprint* is a hash of a relay's routes and queues. Relays with different fingerprints never run side by
//! side: one configuration is *in force*, and relays with another are on standby.
//!
//! A relay learns which applies to it in each *acquisition*, the transaction in which it takes its share of the outbox.
//! If its configuration is in force, that transaction also applies the table above. A relay therefore never overtakes
//! what its predecessor has queued.
//!
//! `RecordUpdate` makes the decisions and writes them to the database's `Record` of the queues. `Tracker` remembers
//! them in this process, and `Closer` closes the empty leftovers.

use std::collections::BTreeSet;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use outbox_core::{ConfigError, Publisher, StoreError};
use sqlx::PgConnection;

use super::closer::Closer;
use super::copier::Copier;
use super::leftover::{FormerQueue, Leftover};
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
    tracker: Tracker,
}

// `PgStore` contains this type, and its unwind safety is part of the public API. A panic leaves no field here
// inconsistent.
impl RefUnwindSafe for Queues {}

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

    /// On standby only: returns the names of the queues whose destinations this relay's configuration renames.
    ///
    /// Once this relay takes over, its routes to those destinations are held until the queues are empty. The names let
    /// an operator halt the rollout before that, while the old relays still run.
    #[must_use]
    pub fn renamed(&self) -> Vec<String> {
        self.tracker.renamed_queues()
    }

    /// Waits until the leftovers may have changed, which is at the first acquisition after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        self.tracker.next_acquisition()
    }

    /// Whether `route` is held, because it could overtake the events of a leftover.
    pub(crate) fn is_route_held(&self, route: &str) -> bool {
        self.tracker.is_route_held(route)
    }

    /// Registers and returns the former queue of the destination `name`, which is configured without a queue. It starts
    /// to receive copies only if an acquisition finds a leftover of that name with events.
    ///
    /// Returns `None` if the name is not valid for a queue, or several destinations have it.
    pub(super) fn register_former_queue(&self, name: &str) -> Option<Arc<FormerQueue>> {
        let destination = self.only_destination_named(name)?;
        let queue = Queue::new(&self.outbox, name).ok()?;

        let copier = Copier::for_former_queue(queue, &self.pool);
        let former = Arc::new(FormerQueue::new(destination.route.clone(), copier));
        self.tracker.add_former_queue(name, Arc::clone(&former));
        Some(former)
    }

    /// Returns `None` unless exactly one destination has this name.
    fn only_destination_named(&self, name: &str) -> Option<&Configured> {
        let named: Vec<_> = self.destinations.iter().filter(|destination| destination.name == name).collect();
        match named[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// Returns what the queues contribute to the text that is hashed into the fingerprint. Relays that queue therefore
    /// never have the same fingerprint as relays that send directly.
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
        let update = RecordUpdate {
            outbox: &self.outbox,
            destinations: &self.destinations,
            tracker: &self.tracker,
            occasion: Occasion::Acquisition,
        };
        let Updated { fingerprint_to_store, leftovers } = update.run(tx, fingerprint).await?;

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

    /// Whether the queue `name` accepts copies, and this relay has its destination only under another name.
    fn is_renamed(&self, record: &Record, name: &str) -> bool {
        if self.has_queue_or_former_queue(name) {
            return false;
        }

        // The record recognizes a destination by its description, such as its address, whatever its name is now.
        record.is_active(name) && record.has_destination_among(name, &self.destinations)
    }

    /// Whether this relay still has a destination `name`: with a queue, or without one and so with a former queue.
    fn has_queue_or_former_queue(&self, name: &str) -> bool {
        self.queued.iter().any(|queued| queued.name == name) || self.tracker.former_queue(name).is_some()
    }

    /// Copies the route's events again if a failover may have lost their copies. The store calls this before it deletes
    /// the originals from the outbox.
    pub(crate) async fn restore_lost_copies(&self, route: &str) -> Result<(), StoreError> {
        for queued in self.queued.iter().filter(|queued| queued.route == route) {
            queued.copier.restore_lost_copies().await?;
        }

        for former in self.tracker.former_queues_receiving_from(route) {
            former.copier.restore_lost_copies().await?;
        }
        Ok(())
    }

    /// Counts the leftovers again. Resumes the routes that an empty one has held, and tries to close those that still
    /// receive copies but are nearly empty.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn recount(&self) -> Result<(), StoreError> {
        self.closer().recount_and_close().await
    }

    /// Closes the leftovers that still receive copies, if they are empty or become so within moments. Their
    /// destinations then get their events directly.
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
