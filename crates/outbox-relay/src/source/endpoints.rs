//! The broker and the database between which a subscription's messages move, and the reaction to a database outage.
//!
//! A replica that cannot reach its database for some time withdraws from the subscription, so that the broker delivers
//! to the other replicas. It rejoins by receiving again.
//!
//! A replica also starts withdrawn. A broker may limit how often it delivers a message, and each start of a replica
//! that cannot store would use up one delivery.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Subscriber;
use tokio::time::Instant;

use super::database::{Database, DatabaseError};
use super::subscription::SubscriptionHealth;

/// A replica that cannot store for this long leaves its share of the subscription to the others.
const OUTAGE_TOO_LONG: Duration = Duration::from_secs(30);

/// One subscription's subscriber and database, and the health that reports on them.
#[derive(Debug)]
pub(super) struct Endpoints {
    pub(super) subscriber: Box<dyn Subscriber>,
    pub(super) database: Box<dyn Database>,
    /// Logs, and holds what readiness, `status` and the metrics show.
    pub(super) health: Arc<SubscriptionHealth>,
    /// When the current run of failed database calls began.
    failing_since: Option<Instant>,
    has_withdrawn: bool,
}

impl Endpoints {
    pub(super) fn new(
        subscriber: Box<dyn Subscriber>,
        database: Box<dyn Database>,
        health: Arc<SubscriptionHealth>,
    ) -> Self {
        Self { subscriber, database, health, failing_since: None, has_withdrawn: true }
    }

    /// Whether this replica has left the subscription, or has yet to join it. Leaving discards an unacknowledged batch.
    pub(super) const fn has_withdrawn(&self) -> bool {
        self.has_withdrawn
    }

    /// Ends a withdrawal, so that the caller may receive again. Fails if this replica still cannot store.
    pub(super) async fn probe_database_to_rejoin(&mut self) -> Result<(), DatabaseError> {
        self.database.probe().await?;
        self.has_withdrawn = false;
        Ok(())
    }

    /// Records that the database works, so that earlier failures no longer count towards a withdrawal.
    pub(super) const fn on_database_success(&mut self) {
        self.failing_since = None;
    }

    /// Records the failure of a database call that began at `started`, and withdraws if calls have failed for too long.
    pub(super) async fn on_database_failure(&mut self, started: Instant) {
        let failing_since = self.failing_since.get_or_insert(started);

        if failing_since.elapsed() >= OUTAGE_TOO_LONG {
            // Restart the timer, so that withdrawing is considered at most once per `OUTAGE_TOO_LONG`.
            self.failing_since = None;
            self.withdraw_if_useful().await;
        }
    }

    async fn withdraw_if_useful(&mut self) {
        // If the database works and only one batch fails, that would fail on the other replicas too. Withdrawing would
        // just use up the deliveries that the broker allows for its messages.
        if self.database.probe().await.is_ok() {
            return;
        }

        // `withdraw` returns `false` and stays subscribed if that holds no messages back from the other replicas.
        self.has_withdrawn = self.subscriber.withdraw().await;
        if self.has_withdrawn {
            self.health.on_withdrawal();
        }
    }
}
