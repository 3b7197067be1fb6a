//! Stops copying events into the leftovers once they are empty.
//!
//! A leftover's destination gets its events directly only after the leftover has been closed to copies. That takes two
//! transactions:
//!
//! 1. A recount refreshes the numbers of events, and blocks nobody.
//! 2. If a leftover is empty or nearly so, a closing transaction blocks new copies, counts again and closes it.
//!
//! Each reports to the `Tracker`. An acquisition can report newer leftovers in the meantime. A report therefore names
//! the version that it is based on, and is ignored if that is old.

use std::time::Duration;

use outbox_core::StoreError;
use sqlx::PgConnection;

use super::leftover::Leftover;
use super::record::{Configured, Record};
use super::record_update::{Occasion, RecordUpdate, Updated};
use super::recount::Recount;
use super::tracker::{Standing, Tracker};
use crate::SchemaName;
use crate::db::lock_wait::LockWait;
use crate::db::session::{Begin, CallError, Session, Sessions};

/// The timeout for a transaction that counts or closes the leftovers.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Counts and closes the leftovers of one relay's outbox.
pub(super) struct Closer<'a> {
    pub(super) outbox: &'a SchemaName,
    /// All of the relay's destinations, with or without a queue.
    pub(super) destinations: &'a [Configured],
    pub(super) sessions: &'a Sessions,
    pub(super) tracker: &'a Tracker,
}

impl Closer<'_> {
    pub(super) async fn recount_and_close(&self) -> Result<(), StoreError> {
        let (version, leftovers) = self.tracker.versioned_leftovers();
        if leftovers.is_empty() {
            return Ok(());
        }

        let counting = self.count_leftovers(leftovers);
        let recount = self.sessions.within("counting the events in an unused queue", TIMEOUT, counting).await?;

        // With its new count, an empty leftover no longer holds any route back.
        self.tracker.on_recount(version, recount.leftovers);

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
        for handle in self.tracker.leftover_handles() {
            handle.copier.restore_lost_copies().await?;
        }

        self.sessions.within("closing an unused queue", TIMEOUT, self.run_closing_transaction()).await
    }

    async fn run_closing_transaction(&self) -> Result<(), CallError> {
        let mut session = self.begin().await?;

        let Some(fingerprint) = self.lock_and_get_fingerprint_if_in_force(session.connection()).await? else {
            // The relays of the configuration that is in force take care of the leftovers.
            return session.commit().await;
        };

        // Read the version under the lock. If an acquisition follows the commit below and reaches the tracker first,
        // the version is out of date, and `on_closing` does nothing.
        let version = self.tracker.version();

        let update = RecordUpdate {
            outbox: self.outbox,
            destinations: self.destinations,
            tracker: self.tracker,
            occasion: Occasion::Closing,
        };
        let Updated { leftovers, .. } = update.reconcile_queues(session.connection(), &fingerprint).await?;
        session.commit().await?;

        // The relay may stop copying into the closed queues only now that the closing has committed.
        self.tracker.on_closing(version, Standing::InForce { fingerprint, leftovers });
        Ok(())
    }

    /// Locks out the acquisitions and closings of all relays until `tx` ends.
    ///
    /// Returns the fingerprint of this relay's configuration, unless relays with another one are running.
    async fn lock_and_get_fingerprint_if_in_force(&self, tx: &mut PgConnection) -> sqlx::Result<Option<String>> {
        let fingerprint = self.tracker.fingerprint();
        let is_in_force = Record::lock_and_compare(tx, self.outbox, fingerprint.as_deref()).await?;
        Ok(if is_in_force { fingerprint } else { None })
    }

    async fn begin(&self) -> Result<Session<'_>, CallError> {
        let mut session = self.sessions.open().await?;
        session.begin(&Begin::new(self.outbox, LockWait::Unlimited), TIMEOUT).await?;
        Ok(session)
    }
}
