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
//! # Which relays decide
//!
//! A *fingerprint* is a hash of a relay's routes and queues. Relays with different fingerprints never run side by
//! side: one configuration is *in force*, and relays with another are on standby.
//!
//! A relay learns which applies to it in each *acquisition*, the transaction in which it takes its share of the outbox.
//! If its configuration is in force, that transaction also applies the table above. A relay therefore never overtakes
//! what its predecessor has queued.
//!
//! This file runs the transactions. `RecordUpdate` makes the decisions and writes them to the database's `Record` of
//! the queues. `Tracker` remembers them in this process.

use std::collections::BTreeSet;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Publisher, StoreError, StoreErrorKind};
use sqlx::PgConnection;

use super::copier::Copier;
use super::leftover::{FormerQueue, Leftover};
use super::queue::Queue;
use super::record::{Configured, Record};
use super::record_update::{Occasion, RecordUpdate, Updated};
use super::recount::Recount;
use super::tracker::{Standing, Tracker};
use crate::SchemaName;
use crate::db::lock_wait::LockWait;
use crate::db::session::{Begin, CallError, Pool, Session, Sessions};

/// The timeout for a transaction that counts or closes the leftovers.
const TIMEOUT: Duration = Duration::from_secs(10);

const NOT_SET_UP: &str = "the outbox is not set up for queued destinations; run `outbox-relay migrate up`";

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

    /// Returns the names of the queues that would become leftovers, because this relay's configuration has renamed
    /// their destinations. There are none unless this relay is on standby.
    ///
    /// If it took over, the routes to those destinations would be held until the queues are empty. Reporting the names
    /// while the old relays still run lets the rollout be halted before that.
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

    /// Returns a handle to the *former queue* of the destination `name`, which is now configured without a queue.
    ///
    /// It is not known yet whether the destination ever had one. The handle starts to receive copies only if an
    /// acquisition finds a leftover of that name with events.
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

    /// Returns the text that the queues add to a configuration before it is hashed into its fingerprint. Relays that
    /// queue therefore never have the same fingerprint as relays that send directly.
    pub(crate) fn fingerprint_suffix(&self) -> String {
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
        let Updated { fingerprint_to_store, leftovers } =
            self.update_record(tx, fingerprint, Occasion::Acquisition).await?;

        self.tracker.record_acquisition(Standing::InForce { fingerprint: fingerprint.to_owned(), leftovers });
        Ok(fingerprint_to_store)
    }

    /// Handles an acquisition that puts this relay on standby. The relay forgets its leftovers, which the running
    /// relays take care of, and looks for the queues that [`renamed`](Self::renamed) reports.
    pub(crate) async fn stand_by(&self, tx: &mut PgConnection) -> Result<(), CallError> {
        let record = self.read_record(tx).await?.unwrap_or_default();
        let renamed_queues = record.names().filter(|name| self.is_renamed(&record, name)).map(str::to_owned).collect();

        self.tracker.record_acquisition(Standing::Standby { renamed_queues });
        Ok(())
    }

    /// Whether the queue `name` is in use, and this relay has its destination only under another name.
    fn is_renamed(&self, record: &Record, name: &str) -> bool {
        let is_still_queued = self.queued.iter().any(|queued| queued.name == name);
        let is_now_direct = self.tracker.former_queue(name).is_some();
        if is_still_queued || is_now_direct {
            return false;
        }

        let is_in_use = record.is_active(name);
        let has_same_destination = !record.routes_to(name, &self.destinations).is_empty();
        is_in_use && has_same_destination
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
        // An acquisition may change the leftovers during the count. With `version`, the tracker then ignores the count.
        let (version, leftovers) = self.tracker.versioned_leftovers();
        if leftovers.is_empty() {
            return Ok(());
        }

        let counting = self.count_leftovers(leftovers);
        let recount = self.sessions.within("counting the events in an unused queue", TIMEOUT, counting).await?;
        self.tracker.record_recount(version, recount.leftovers);

        if recount.is_worth_closing {
            // The future is large, so it is boxed.
            Box::pin(self.close_empty()).await?;
        }
        Ok(())
    }

    async fn count_leftovers(&self, leftovers: Vec<Leftover>) -> Result<Recount, CallError> {
        let mut session = self.begin().await?;
        let recount = Recount::take(session.connection(), leftovers).await?;
        session.commit().await?;
        Ok(recount)
    }

    /// Closes the leftovers that still receive copies, if they are empty or become so within moments. Their
    /// destinations then get their events directly.
    pub(super) async fn close_empty(&self) -> Result<(), StoreError> {
        // A queue must not count as empty only because a failover has lost this relay's copies.
        for former in self.tracker.former_queues() {
            former.copier.restore_lost_copies().await?;
        }

        self.sessions.within("closing an unused queue", TIMEOUT, self.run_closing_transaction()).await
    }

    /// Changes nothing unless this relay's configuration is in force.
    async fn run_closing_transaction(&self) -> Result<(), CallError> {
        let mut session = self.begin().await?;

        let Some(fingerprint) = self.lock_record(session.connection()).await? else {
            return session.commit().await;
        };

        // Read the version under the lock. If an acquisition follows the commit below and reaches the tracker first,
        // the version is out of date, and `record_closing` does nothing.
        let version = self.tracker.version();
        let Updated { leftovers, .. } =
            self.update_record(session.connection(), &fingerprint, Occasion::Closing).await?;
        session.commit().await?;

        // The relay may stop copying into the closed queues only now that the closing has committed.
        self.tracker.record_closing(version, Standing::InForce { fingerprint, leftovers });
        Ok(())
    }

    /// Locks out the acquisitions and closings of all relays until `tx` ends. Returns this relay's fingerprint, or
    /// `None` if its configuration is not in force.
    async fn lock_record(&self, tx: &mut PgConnection) -> sqlx::Result<Option<String>> {
        let fingerprint = self.tracker.fingerprint();
        let is_in_force = Record::lock_and_compare(tx, &self.outbox, fingerprint.as_deref()).await?;
        Ok(if is_in_force { fingerprint } else { None })
    }

    /// Decides what happens to each leftover, and records in the database which queues accept copies.
    async fn update_record(
        &self,
        tx: &mut PgConnection,
        fingerprint: &str,
        occasion: Occasion,
    ) -> Result<Updated, CallError> {
        let Some(current) = self.read_record(tx).await? else {
            return Ok(Updated { fingerprint_to_store: fingerprint.to_owned(), leftovers: Vec::new() });
        };

        let update =
            RecordUpdate { outbox: &self.outbox, destinations: &self.destinations, tracker: &self.tracker, occasion };
        Ok(update.run(tx, &current, fingerprint).await?)
    }

    /// Reads the database's record of the queues. Returns `None` if no queue has been set up and this relay needs none.
    async fn read_record(&self, tx: &mut PgConnection) -> Result<Option<Record>, CallError> {
        let record = Record::read(tx, &self.outbox).await?;
        if record.is_none() && !self.queued.is_empty() {
            return Err(StoreError::new(StoreErrorKind::Unprepared, NOT_SET_UP).into());
        }
        Ok(record)
    }

    async fn begin(&self) -> Result<Session<'_>, CallError> {
        let mut session = self.sessions.open().await?;
        session.begin(&Begin::new(&self.outbox, LockWait::Unlimited), TIMEOUT).await?;
        Ok(session)
    }
}

/// A destination that is configured with a queue.
#[derive(Debug)]
struct QueuedDestination {
    name: String,
    route: String,
    copier: Arc<Copier>,
}
