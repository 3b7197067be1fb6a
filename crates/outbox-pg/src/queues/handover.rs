//! Keeps a destination's events in order when its queue is turned on or off.
//!
//! A queued destination gets its events through a second outbox, its *queue*, into which the relay copies them. An
//! event that is sent directly must never overtake one that is still in the queue.
//!
//! Relays with different routes or queues never run side by side. One configuration is *in force*, and relays with
//! another are on standby. A relay learns which applies to it in each *acquisition*, the transaction in which it takes
//! its share of the outbox. That transaction also looks at each *leftover*, a queue that is no longer configured:
//!
//! | The leftover's destination | While the leftover has events | Once it is empty |
//! |---|---|---|
//! | Is configured without a queue | It still receives copies | A relay closes it, and then sends directly |
//! | Has been renamed | The routes to that destination are *held*, as if paused | The routes resume |
//! | Is gone | Nothing can overtake them | Nothing changes |
//!
//! A queue is *closed* when it stops accepting copies. The database's *record* of the queues says which ones are open.
//! Every acquisition counts the leftovers again, so a relay never overtakes what its predecessor has queued.
//!
//! This file runs the transactions. `RecordUpdate` makes the decisions in the table and writes them to the record, and
//! `Tracker` remembers them in this process.

use std::collections::BTreeSet;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Publisher, StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, PgConnection};

use super::copier::Copier;
use super::leftover::{FormerQueue, Leftover};
use super::queue::{Lag, Queue};
use super::record::{Configured, Record};
use super::record_update::{MAX_LAG, Occasion, RecordUpdate, Updated};
use super::tracker::{Standing, Tracker};
use crate::SchemaName;
use crate::db::lock_wait::LockWait;
use crate::db::session::{Begin, CallError, Pool, Session, Sessions};
use crate::db::statement;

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

    /// On standby, returns the names of the queues in use whose destinations this relay's configuration renames.
    ///
    /// If this relay took over, the routes to those destinations would be held until the queues are empty. Reporting
    /// the names while the old relays still run lets the rollout be halted before that.
    #[must_use]
    pub fn renamed(&self) -> Vec<String> {
        self.tracker.renamed_queues()
    }

    /// Returns a future that completes at the first acquisition after this call, which may have changed the leftovers.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        self.tracker.next_acquisition()
    }

    /// Whether `route` is held, because it could overtake the events of a leftover.
    pub(crate) fn is_route_held(&self, route: &str) -> bool {
        self.tracker.is_route_held(route)
    }

    /// Registers the *former queue* of the destination `name`, which has no queue now but may have had one. If an
    /// acquisition finds that queue as a leftover with events, the returned handle copies into it.
    ///
    /// Returns `None` if the name is not valid for a queue, or does not identify exactly one destination.
    pub(super) fn add_possible_former_queue(&self, name: &str) -> Option<Arc<FormerQueue>> {
        let copier = Copier::of_former(Queue::new(&self.outbox, name).ok()?, &self.pool);

        let mut named = self.destinations.iter().filter(|destination| destination.name == name);
        let route = named.next()?.route.clone();
        // If several destinations have the name, it is not known which of them had the queue.
        if named.next().is_some() {
            return None;
        }

        let former = Arc::new(FormerQueue::new(route, copier));
        self.tracker.add_former_queue(name, Arc::clone(&former));
        Some(former)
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
    /// configuration owns part of the outbox. Returns the fingerprint to store in that row.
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

    /// Whether the queue `name` accepts copies, and this relay has its destination only under another name.
    fn is_renamed(&self, record: &Record, name: &str) -> bool {
        let keeps_its_name = self.copier(name).is_some() || self.tracker.former_queue(name).is_some();
        if keeps_its_name {
            return false;
        }

        record.is_active(name) && !record.routes_to(name, &self.destinations).is_empty()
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

    /// Counts the leftovers again, and acts on those that are empty: it resumes the routes that they held, and closes
    /// those that still receive copies.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn recount(&self) -> Result<(), StoreError> {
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

    /// Counts the events in each leftover. Relays go on copying meanwhile, so a count of zero does not prove that a
    /// queue can be closed. `close_empty` therefore counts again.
    async fn count_leftovers(&self, mut leftovers: Vec<Leftover>) -> Result<Recount, CallError> {
        let mut session = self.begin().await?;

        let mut is_worth_closing = false;
        for leftover in &mut leftovers {
            let contents = leftover.queue.contents_in(session.connection()).await?;
            leftover.record_count(contents);

            if leftover.receives_copies() {
                let is_nearly_empty =
                    contents.events == 0 || leftover.queue.lag(session.connection(), MAX_LAG).await? == Lag::Short;
                is_worth_closing |= is_nearly_empty;
            }
        }

        session.commit().await?;
        Ok(Recount { leftovers, is_worth_closing })
    }

    /// Closes the empty leftovers that still receive copies. Their destinations then get their events directly.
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

        // On standby, the fingerprint is empty, and so is never the one in force.
        let fingerprint = self.tracker.fingerprint();

        // This statement also locks out the acquisitions and closings of all relays.
        let lock_record = AssertSqlSafe(self.outbox.sql(include_str!("sql/lock_record.sql")));
        let is_in_force: bool =
            statement::query_scalar(lock_record).bind(fingerprint.as_str()).fetch_one(session.connection()).await?;
        if !is_in_force {
            return session.commit().await;
        }

        // An acquisition may follow the commit and reach the tracker before this closing does. The tracker then has a
        // newer version than this one, which is read under the lock, and keeps the acquisition's decision.
        let version = self.tracker.version();
        let Updated { leftovers, .. } =
            self.update_record(session.connection(), &fingerprint, Occasion::Closing).await?;
        session.commit().await?;

        // The relay may stop copying into the closed queues only now that the closing has committed.
        self.tracker.record_closing(version, Standing::InForce { fingerprint, leftovers });
        Ok(())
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

/// The result of [`Queues::count_leftovers`].
struct Recount {
    leftovers: Vec<Leftover>,
    /// Whether a leftover that receives copies is empty or nearly so. A closing blocks new copies and waits for it to
    /// empty, which must not take long.
    is_worth_closing: bool,
}
