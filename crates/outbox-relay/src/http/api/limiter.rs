//! Rate and concurrency limits for requests that query the database.

use std::time::{Duration, Instant};

use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::ApiError;

/// The rate limit, as the average interval between requests. Each request opens a database connection, which costs
/// PostgreSQL a few milliseconds.
const INTERVAL: Duration = Duration::from_millis(100);

/// How many requests may arrive at once after a quiet period.
const BURST: u32 = 20;

/// The limit on concurrent requests. The database runs changes one at a time, so two allow one change and one read.
const MAX_CONCURRENT: usize = 2;

/// How long a request waits for a permit.
const WAIT: Duration = Duration::from_secs(5);

/// How long probes reuse a result.
const PROBE_MAX_AGE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Limiter {
    /// The time at which the full burst allowance is restored.
    refilled_at: Mutex<Option<Instant>>,
    permits: Semaphore,
}

impl Limiter {
    pub(super) fn new() -> Self {
        Self { refilled_at: Mutex::default(), permits: Semaphore::new(MAX_CONCURRENT) }
    }

    /// Rejects a request that exceeds the rate limit, and otherwise waits for a permit to run it.
    pub(super) async fn acquire(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        if !self.admit(Instant::now()) {
            return Err(too_many_requests("too many requests: the limit is 10 per second; retry in 1 second"));
        }

        match tokio::time::timeout(WAIT, self.permits.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(too_many_requests("too many requests: concurrency limit reached; retry in 1 second")),
        }
    }

    /// Applies the rate limit, as a token bucket: each request postpones the time at which the bucket is full again by
    /// one [`INTERVAL`], and that time may be at most [`BURST`] intervals away.
    fn admit(&self, now: Instant) -> bool {
        let mut refilled_at = self.refilled_at.lock();

        let postponed = refilled_at.unwrap_or(now).max(now) + INTERVAL;
        if postponed.duration_since(now) > INTERVAL * BURST {
            return false;
        }

        *refilled_at = Some(postponed);
        true
    }
}

/// The latest result of the readiness probe's query. Anyone can call a probe, so probes do not share the [`Limiter`].
/// They share a result instead, which bounds their load on the database without refusing any.
#[derive(Debug, Default)]
pub(super) struct ProbeCache(tokio::sync::Mutex<Option<ProbeResult>>);

#[derive(Debug)]
struct ProbeResult {
    result: Result<(), ApiError>,
    obtained_at: tokio::time::Instant,
}

impl ProbeCache {
    /// Returns the latest result if it is fresh, and otherwise runs `query`. Only one query runs at a time.
    pub(super) async fn get_or_run(&self, query: impl Future<Output = Result<(), ApiError>>) -> Result<(), ApiError> {
        let mut latest = self.0.lock().await;
        if let Some(latest) = &*latest
            && latest.obtained_at.elapsed() < PROBE_MAX_AGE
        {
            return latest.result.clone();
        }

        let result = query.await;
        *latest = Some(ProbeResult { result: result.clone(), obtained_at: tokio::time::Instant::now() });
        result
    }
}

fn too_many_requests(text: &str) -> ApiError {
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limiter_allows_a_burst_and_then_one_request_per_interval() {
        let (limiter, begun) = (Limiter::new(), Instant::now());
        let passed = |at: Duration| (0..100).filter(|_| limiter.admit(begun + at)).count();
        assert_eq!(passed(Duration::ZERO), 20);
        assert_eq!(passed(INTERVAL / 2), 0);
        assert_eq!(passed(INTERVAL), 1);
        assert_eq!(passed(INTERVAL * 4), 3);
        assert_eq!(passed(Duration::from_secs(3600)), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn probes_share_a_result_for_a_second() {
        let cache = ProbeCache::default();
        let down = || async { Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "down")) };

        assert!(cache.get_or_run(async { Ok(()) }).await.is_ok());
        assert!(cache.get_or_run(down()).await.is_ok());
        tokio::time::advance(PROBE_MAX_AGE).await;
        assert!(cache.get_or_run(down()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn request_beyond_the_concurrency_limit_gets_429() {
        let limiter = Limiter::new();
        let (first, _second) = (limiter.acquire().await.unwrap(), limiter.acquire().await.unwrap());
        assert_eq!(limiter.acquire().await.unwrap_err().status, StatusCode::TOO_MANY_REQUESTS);
        drop(first);
        assert!(limiter.acquire().await.is_ok());
    }
}
