//! Keeps the last 30 minutes of an outbox's throughput and backlog in memory, for the console's charts.
//!
//! A relay, or else a [`Sampler`], periodically queries the database and stores the result in [`LatestFigures`]. A
//! background task here copies those values every five seconds.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outbox_pg::{Figures, LatestFigures, Sampler};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// Enough samples for 30 minutes.
const CAPACITY: usize = 361;

/// Records samples in the background until it is dropped.
#[derive(Debug)]
pub(crate) struct Samples {
    recorded: Arc<Mutex<VecDeque<Sample>>>,
    /// Kept until a Tokio runtime is available to start recording.
    inputs: Mutex<Option<Inputs>>,
    /// Dropping the set aborts the background tasks.
    tasks: Mutex<JoinSet<()>>,
}

impl Samples {
    /// Starts recording `figures`. Pass a `sampler` if no relay updates them; it then runs in the background too.
    pub(crate) fn new(figures: LatestFigures, sampler: Option<Sampler>) -> Self {
        let samples = Self {
            recorded: Arc::default(),
            inputs: Mutex::new(Some(Inputs { figures, sampler })),
            tasks: Mutex::default(),
        };
        samples.start();
        samples
    }

    /// The recorded samples, oldest first.
    pub(super) fn recent(&self) -> VecDeque<Sample> {
        self.start();
        self.recorded.lock().clone()
    }

    /// Starts recording, once, if a Tokio runtime is available. For a router that was built outside a runtime, this
    /// happens on the first call to `recent`.
    fn start(&self) {
        if Handle::try_current().is_err() {
            return;
        }
        let Some(Inputs { figures, sampler }) = self.inputs.lock().take() else { return };

        let mut tasks = self.tasks.lock();
        tasks.spawn(record(figures, Arc::clone(&self.recorded)));
        if let Some(sampler) = sampler {
            // The sampler never returns. The empty `match` turns its uninhabited result into `()`.
            tasks.spawn(async { match sampler.run().await {} });
        }
    }
}

/// The arguments of [`Samples::new`].
#[derive(Debug)]
struct Inputs {
    figures: LatestFigures,
    sampler: Option<Sampler>,
}

/// The charts' values at one time. Each field is `None` while the database is unavailable.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    /// Events published per second by all relays.
    pub(super) throughput: Option<f64>,
    pub(super) backlog: Option<f64>,
    pub(super) oldest_seconds: Option<f64>,
}

impl Sample {
    fn of(figures: &Figures) -> Self {
        Self {
            throughput: figures.published_per_minute.map(|events| events as f64 / 60.0),
            backlog: figures.pending.map(|pending| pending.count.rows as f64),
            oldest_seconds: figures.pending.map(|pending| pending.oldest_age.unwrap_or_default().as_secs_f64()),
        }
    }
}

async fn record(figures: LatestFigures, recorded: Arc<Mutex<VecDeque<Sample>>>) {
    loop {
        sleep(INTERVAL).await;
        let sample = Sample::of(&figures.get());

        let mut samples = recorded.lock();
        if samples.len() == CAPACITY {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}
