//! Decides whether a stall is a problem.

use tokio::time::Instant;

use super::database::Database;
use super::error::IntakeError;
use super::tracker::{STALL_TIMEOUT, Stall, StallDetector};

/// Fails if there is a stall, unless the database shows a harmless cause. The local queue is full at `queue_limit`.
pub(super) async fn check_for_stall(
    stalls: &mut StallDetector,
    database: &mut dyn Database,
    queue_limit: u64,
) -> Result<(), IntakeError> {
    let now = Instant::now();
    let Some(stall) = stalls.find(now) else { return Ok(()) };

    if stalls.is_cause_check_due(now) {
        stalls.record_cause_check(now);

        let is_harmless = match stall {
            // Another replica may be receiving. If no positions are stored, only its recent events show that.
            Stall::Subscription => stalls.lacks_positions() && database.has_received(STALL_TIMEOUT).await?,
            // While the local queue is more than half full, the handlers limit receiving, and a partition may wait that
            // long for its turn.
            Stall::Partition(_) => database.count_queued(queue_limit).await? > queue_limit / 2,
        };
        if is_harmless {
            // The wait starts again, as if messages had been received.
            stalls.record_receiving_from_all(Instant::now());
            return Ok(());
        }
    }

    match stall {
        Stall::Subscription => Err(IntakeError::Stalled),
        Stall::Partition(partition) => Err(IntakeError::PartitionStalled { partition }),
    }
}
