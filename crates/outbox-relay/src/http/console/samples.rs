//! Recent values for the charts, recorded from the relay's in-memory counters and gauges.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use outbox_pg::LatestFigures;
use tokio::time::{Instant, sleep};

use crate::RelayHealth;

pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// Enough samples for 30 minutes.
const CAPACITY: usize = 361;

#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    /// Events per second that this relay published.
    pub(super) throughput: f64,
    /// `None` while the database is unavailable, like `oldest_seconds`.
    pub(super) backlog: Option<f64>,
    pub(super) oldest_seconds: Option<f64>,
}

#[derive(Debug, Default)]
pub(crate) struct Samples(Mutex<VecDeque<Sample>>);

impl Samples {
    /// The recorded samples, oldest first.
    pub(super) fn recent(&self) -> VecDeque<Sample> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) async fn record(&self, relay: &RelayHealth, figures: &LatestFigures) -> Infallible {
        let published = || relay.routes().iter().map(|route| route.counters().published.load(Relaxed)).sum::<u64>();
        loop {
            let (started, before) = (Instant::now(), published());
            sleep(INTERVAL).await;
            let pending = figures.get().pending;
            let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if samples.len() == CAPACITY {
                samples.pop_front();
            }
            samples.push_back(Sample {
                throughput: published().saturating_sub(before) as f64 / started.elapsed().as_secs_f64(),
                backlog: pending.map(|pending| pending.count.rows as f64),
                oldest_seconds: pending.map(|pending| pending.oldest_age.unwrap_or_default().as_secs_f64()),
            });
        }
    }
}
