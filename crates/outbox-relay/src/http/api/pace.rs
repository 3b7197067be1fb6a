//! How many requests are let through to the database, so that the relay's own calls never wait for an operator's.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::refusal::Refusal;

/// Between two requests, on average. Each logs in to the database, which costs the server some milliseconds.
const INTERVAL: Duration = Duration::from_millis(100);

/// So many may come at once after a pause: a program that looks at everything.
const BURST: u32 = 20;

/// Requests that are with the database at a time, each with a connection of its own. Operators' changes take turns there
/// anyway; one more can look meanwhile.
const AT_ONCE: usize = 2;

/// How long a request waits for one of these places.
const WAIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Pace {
    /// When the requests that were let through are paid off.
    paid: Mutex<Option<Instant>>,
    places: Semaphore,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self { paid: Mutex::default(), places: Semaphore::new(AT_ONCE) }
    }

    /// A place at the database, for as long as it is held.
    pub(super) async fn place(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        let refused = |text: &str| Refusal::new(StatusCode::TOO_MANY_REQUESTS, text);
        if !self.is_paid(Instant::now()) {
            return Err(refused("too many requests: the limit is 10 per second; retry in 1 second"));
        }
        match tokio::time::timeout(WAIT, self.places.acquire()).await {
            Ok(Ok(place)) => Ok(place),
            _ => Err(refused("too many requests: concurrency limit reached; retry in 1 second")),
        }
    }

    fn is_paid(&self, now: Instant) -> bool {
        // One value, whole at any time.
        let mut paid = self.paid.lock().unwrap_or_else(PoisonError::into_inner);
        let from = paid.map_or(now, |paid| paid.max(now));
        let is_paid = from.duration_since(now) + INTERVAL <= INTERVAL * BURST;
        if is_paid {
            *paid = Some(from + INTERVAL);
        }
        is_paid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_and_then_one_each_interval() {
        let (pace, begun) = (Pace::new(), Instant::now());
        let passed = |at: Duration| (0..100).filter(|_| pace.is_paid(begun + at)).count();
        assert_eq!(passed(Duration::ZERO), 20);
        assert_eq!(passed(INTERVAL / 2), 0);
        assert_eq!(passed(INTERVAL), 1);
        assert_eq!(passed(INTERVAL * 4), 3);
        assert_eq!(passed(Duration::from_secs(3600)), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn who_finds_no_place_is_told_to_come_again() {
        let pace = Pace::new();
        let (first, _second) = (pace.place().await.unwrap(), pace.place().await.unwrap());
        assert_eq!(pace.place().await.unwrap_err().status, StatusCode::TOO_MANY_REQUESTS);
        drop(first);
        assert!(pace.place().await.is_ok());
    }
}
