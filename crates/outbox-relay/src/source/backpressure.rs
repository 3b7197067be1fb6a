//! Holds back receiving while the local queue is full.
//!
//! Counting its events takes a query, so `Room` estimates its free places in between.
//!
//! The count reads only the newest `max_backlog` + 100,000 events, which bounds its cost. If most of those wait behind
//! blocked events, the others can exceed the limit.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::database::DatabaseError;
use super::endpoints::Endpoints;
use super::error::IntakeError;
use super::room::Room;

/// How often a full local queue is counted again.
const FULL_INTERVAL: Duration = Duration::from_millis(250);

/// A local queue that has had no room for this long is reported as a problem. Shorter waits are ordinary backpressure.
const FULL_TOO_LONG: Duration = Duration::from_secs(30);

/// Updates `room`, which is used up. Fails if there still is none, and the wait has lasted too long.
pub(super) async fn recount_or_time_out(
    room: &mut Room,
    endpoints: &mut Endpoints,
    waiting_since: Instant,
) -> Result<(), IntakeError> {
    recount_and_pause(room, endpoints).await?;

    if room.is_used_up() && waiting_since.elapsed() > FULL_TOO_LONG {
        endpoints.health.is_full.store(true, Relaxed);
        release_prefetched_messages(room, endpoints).await;
        return Err(IntakeError::QueueFull { limit: room.limit() });
    }
    Ok(())
}

/// Counts the queue, and then pauses if it is full or nearly full.
///
/// Without the pause, a nearly full queue would be counted again after every few events. Handlers only free more places
/// meanwhile, so the count is still safe to use afterwards.
async fn recount_and_pause(room: &mut Room, endpoints: &mut Endpoints) -> Result<(), DatabaseError> {
    let started = Instant::now();
    match endpoints.database.count_queued(room.limit()).await {
        Ok(queued) => {
            endpoints.on_database_success();
            room.record_count(queued);
        }
        Err(error) => {
            endpoints.on_database_failure(started).await;
            return Err(error);
        }
    }

    if room.is_nearly_used_up() {
        sleep(FULL_INTERVAL).await;
    }
    Ok(())
}

/// Returns prefetched messages to the broker, because holding them for long could reorder them.
async fn release_prefetched_messages(room: &mut Room, endpoints: &mut Endpoints) {
    let has_released = endpoints.subscriber.release().await;
    if has_released {
        room.record_release();
    }
}
