//! Reports events that match no route and therefore stay in the outbox.
//!
//! A slow scan looks for the first such event, through a lane that returns only unrouted events. The scan then stays at
//! that event and checks periodically that it still exists. Once the event is gone, the scan goes on to the next.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Lane, ReadRequest, ReadScope, Routes, Store, StoreError, StoreErrorKind, Unwanted, rfc3339_micros};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::engine::task::pause;
use crate::telemetry::{LogLimit, RouteStatus, Unrouted};

/// The delay between reads until the scan reaches the end of the outbox. It keeps the database load low.
const SCAN_DELAY: Duration = Duration::from_secs(1);

/// The delay before checking again for new unrouted events, or whether the reported event still exists.
const RECHECK_DELAY: Duration = Duration::from_secs(5);

/// The interval between warnings about an unrouted event.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Scans for unrouted events, but only while this relay owns buckets. Without any, its route configuration may not be
/// the active one.
#[derive(Debug)]
pub(crate) struct Watcher {
    store: Arc<dyn Store>,
    routes: Routes,
    /// The status of each route, which shows whether it owns buckets.
    statuses: Vec<watch::Receiver<RouteStatus>>,
    /// The event that is currently reported.
    reported: watch::Sender<Option<Unrouted>>,
    log: LogLimit,
}

impl Watcher {
    pub(crate) fn new(store: Arc<dyn Store>, routes: Routes, statuses: Vec<watch::Receiver<RouteStatus>>) -> Self {
        Self { store, routes, statuses, reported: watch::Sender::new(None), log: LogLimit::once_per(LOG_INTERVAL) }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Unrouted>> {
        self.reported.subscribe()
    }

    /// Runs until shutdown. Waits through database outages, which the routes report.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        while !shutdown.is_cancelled() {
            if self.owns_buckets() {
                let Some(ended) = shutdown.run_until_cancelled(self.search()).await else { return };

                if let Err(error) = ended {
                    tracing::debug!(%error, "restarting the scan for unrouted events");
                }

                // Withdraw the reported event, because the database or the active routes may have changed.
                self.reported.send_replace(None);
            }

            pause(SCAN_DELAY, &shutdown).await;
        }
    }

    fn owns_buckets(&self) -> bool {
        self.statuses.iter().any(|status| status.borrow().owner)
    }

    /// Scans from ID zero until an error occurs or no route is owned.
    async fn search(&mut self) -> Result<(), StoreError> {
        let mut lane = self.store.open_unrouted_lane(&self.routes).await?;
        // Only the event's identity is reported, so the lane need not load payloads.
        lane.limit_event_bytes(0);

        let mut found = None;
        while self.owns_buckets() {
            let delay = match self.read_next(&mut *lane, &mut found).await {
                Ok(delay) => delay,
                // A lane stays usable after a read fails in an outage, so the scan continues later.
                Err(error) if error.kind() == StoreErrorKind::Unavailable => RECHECK_DELAY,
                Err(error) => return Err(error),
            };

            self.log_reported(Instant::now());
            tokio::time::sleep(delay).await;
        }

        Ok(())
    }

    /// Reads the next event or rechecks the `found` one, and updates `found`. Returns the delay before the next read.
    async fn read_next(&self, lane: &mut dyn Lane, found: &mut Option<Found>) -> Result<Duration, StoreError> {
        let is_recheck = found.is_some();
        let batch = lane.read(request(found.as_ref())).await?;

        let Some(event) = batch.events.first() else {
            *found = None;
            self.reported.send_replace(None);

            // If the rechecked event is gone, the rows after it have yet to be scanned.
            let has_more_to_scan = is_recheck || !batch.complete;
            return Ok(if has_more_to_scan { SCAN_DELAY } else { RECHECK_DELAY });
        };

        *found = Some(Found { id: event.envelope.id, key: event.key });
        self.reported.send_replace(Some(Unrouted::new(&event.envelope)));
        Ok(RECHECK_DELAY)
    }

    fn log_reported(&mut self, now: Instant) {
        let reported = self.reported.borrow();
        let Some(Unrouted { id, event_id, aggregate_type, event_type, created_at }) = &*reported else { return };
        if !self.log.permit(now) {
            return;
        }

        let created_at = rfc3339_micros(*created_at);
        tracing::warn!(
            id,
            event_id = %event_id,
            aggregate_type,
            event_type,
            created_at,
            "no route matches this event, and possibly others; they stay pending until you add a route or remove them"
        );
    }
}

/// The row ID and ordering key of the found event.
struct Found {
    id: i64,
    key: u64,
}

/// Returns a request for the found event, to check that it still exists, or else for the next unrouted event.
fn request(found: Option<&Found>) -> ReadRequest {
    let mut request = ReadRequest {
        scope: ReadScope::Forward,
        max_events: 1,
        // A read returns its first event regardless of size, so the one-byte limit avoids loading further payloads.
        max_bytes: 1,
        forget: Vec::new(),
        dropped: Vec::new(),
        unwanted: Unwanted::default(),
    };

    if let Some(&Found { id, key }) = found {
        request.scope = ReadScope::Keys { keys: vec![key], after: id.saturating_sub(1), through: id };
        // The lane returns a row a second time only if the request lists its ID in `dropped`.
        request.dropped = vec![id];
    }
    request
}
