//! Keeps one subscription's rows in the table `positions`.
//!
//! The statement that inserts a batch advances the positions too. A checkpoint corrects them as the tracker proposes.

use outbox_core::{Coverage, StoreError};
use outbox_pg::unstable::{Advance, LocalQueue, Positions, SubscriptionKey};
use sqlx::PgConnection;

use super::database::Checkpoint;
use super::tracker::{Proposal, Tracker};

/// What one subscription knows about the table of positions.
#[derive(Debug)]
pub(super) struct PositionTable {
    subscription: SubscriptionKey,
}

impl PositionTable {
    pub(super) const fn new(subscription: SubscriptionKey) -> Self {
        Self { subscription }
    }

    /// Returns how a batch advances the positions, or `None` if the subscriber reports none.
    pub(super) fn advance_over<'a>(&'a self, coverage: &'a Coverage) -> Option<Advance<'a>> {
        if coverage.spans.is_empty() {
            return None;
        }
        Some(Advance { subscription: &self.subscription, spans: &coverage.spans, logs: &coverage.identities })
    }

    pub(super) async fn checkpoint(
        &self,
        queue: &LocalQueue,
        connection: &mut PgConnection,
        tracker: &Tracker,
    ) -> Result<Checkpoint, StoreError> {
        let positions = queue.positions();
        let proposal = self.commit_proposal(&positions, connection, tracker).await?;
        let gaps = positions.gaps(connection).await?;
        Ok(Checkpoint { proposal, gaps })
    }

    /// Reads the positions and writes the tracker's corrections, in one transaction. Returns the committed proposal.
    async fn commit_proposal(
        &self,
        positions: &Positions,
        connection: &mut PgConnection,
        tracker: &Tracker,
    ) -> Result<Proposal, StoreError> {
        // `Positions::revise` calls `decide` between its read and its write, but returns nothing of the result.
        let mut saved_proposal = None;
        let decide = |stored_positions| {
            let proposal = tracker.propose(stored_positions);
            let revision = proposal.revision();
            saved_proposal = Some(proposal);
            revision
        };
        positions.revise(connection, &self.subscription, decide).await?;

        // `Positions::revise` cannot succeed without calling `decide`.
        Ok(saved_proposal.expect("the positions were revised"))
    }
}
