//! Divides a route's limits among its pipelines, when a process serves many outboxes and has a pipeline for each.
//!
//! A pipeline is *busy* if it has a backlog, or holds more than the minimum of events or bytes. The busy pipelines
//! divide each limit equally.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::shared::SharedRoute;

/// No quota is smaller than this, so that every pipeline makes progress. A pipeline that holds more is busy.
const MIN_EVENTS: usize = 16;
const MIN_BYTES: usize = 64 * 1024;

/// A pipeline that is not busy is not counted when the limits are divided, so it gets at most 1/64 of each.
const NOT_BUSY_DIVISOR: usize = 64;

/// One pipeline's part of its route's limits.
#[derive(Debug)]
pub(super) struct Quota {
    /// `None` if the process serves a single outbox, whose pipeline gets the full limits.
    route: Option<Arc<SharedRoute>>,
    is_busy: bool,
    /// The pipeline's requests in flight, as last recorded.
    requests: usize,
    /// Each limit is divided by this. It is at least 1.
    divisor: usize,
}

impl Quota {
    pub(super) fn new(route: Option<Arc<SharedRoute>>) -> Self {
        Self { route, is_busy: false, requests: 0, divisor: 1 }
    }

    pub(super) fn shared_route(&self) -> Option<&SharedRoute> {
        self.route.as_deref()
    }

    /// Recomputes the quota from the events and bytes that the pipeline holds. Returns whether the quota has changed.
    pub(super) fn update(&mut self, has_backlog: bool, events: usize, bytes: usize) -> bool {
        let Some(route) = &self.route else { return false };

        let is_busy = has_backlog || events > MIN_EVENTS || bytes > MIN_BYTES;
        let busy_pipelines = match (self.is_busy, is_busy) {
            (false, true) => route.busy_pipelines.fetch_add(1, Relaxed) + 1,
            (true, false) => route.busy_pipelines.fetch_sub(1, Relaxed) - 1,
            _ => route.busy_pipelines.load(Relaxed),
        };
        self.is_busy = is_busy;

        let divisor = if is_busy { busy_pipelines } else { busy_pipelines.max(NOT_BUSY_DIVISOR) };
        let has_changed = divisor != self.divisor;
        self.divisor = divisor;
        has_changed
    }

    pub(super) fn divisor(&self) -> usize {
        self.divisor
    }

    /// The pipeline's part of a limit on events.
    pub(super) fn event_limit(&self, limit: usize) -> usize {
        (limit / self.divisor).max(limit.min(MIN_EVENTS))
    }

    /// The pipeline's part of a limit on bytes.
    pub(super) fn byte_limit(&self, limit: usize) -> usize {
        (limit / self.divisor).max(limit.min(MIN_BYTES))
    }

    /// Tells the other outboxes how many requests this pipeline has in flight.
    pub(super) fn record_requests(&mut self, own: usize) {
        if let Some(route) = &self.route {
            // With wrapping arithmetic, one atomic addition can also subtract.
            route.requests.fetch_add(own.wrapping_sub(self.requests), Relaxed);
        }
        self.requests = own;
    }

    /// The requests in flight that all outboxes have recorded, or `None` if the process serves a single outbox.
    pub(super) fn requests_of_all_outboxes(&self) -> Option<usize> {
        Some(self.route.as_ref()?.requests.load(Relaxed))
    }
}

impl Drop for Quota {
    /// Withdraws the pipeline from the route's counts.
    fn drop(&mut self) {
        let Some(route) = &self.route else { return };

        if self.is_busy {
            route.busy_pipelines.fetch_sub(1, Relaxed);
        }
        route.requests.fetch_sub(self.requests, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_and_sum_requests(quota: &mut Quota, own: usize) -> usize {
        quota.record_requests(own);
        quota.requests_of_all_outboxes().unwrap()
    }

    #[test]
    fn busy_pipelines_divide_the_limits_and_all_keep_a_minimum() {
        let route = Arc::new(SharedRoute::default());
        let mut quotas: Vec<_> = (0..1_000).map(|_| Quota::new(Some(Arc::clone(&route)))).collect();
        let limit_with = |quotas: &mut [Quota], busy: usize| {
            for at in (0..quotas.len()).chain([0]) {
                quotas[at].update(at < busy, 0, 0);
            }
            quotas[0].event_limit(6_400)
        };
        assert_eq!([0, 1, 10, 1_000].map(|busy| limit_with(&mut quotas, busy)), [100, 6_400, 640, MIN_EVENTS]);
        assert_eq!(quotas[0].event_limit(1), 1);
        assert_eq!((record_and_sum_requests(&mut quotas[1], 3), record_and_sum_requests(&mut quotas[0], 2)), (3, 5));
        quotas.truncate(1);
        assert!(quotas[0].update(true, 0, 0));
        assert_eq!((quotas[0].event_limit(6_400), record_and_sum_requests(&mut quotas[0], 0)), (6_400, 0));
    }
}
