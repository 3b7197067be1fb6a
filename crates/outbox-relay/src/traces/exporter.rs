//! Exports spans in batches. The queue drops spans when it is full, so a slow collector never blocks a publisher.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use outbox_core::Backoff;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::collector::{Collector, Refused};
use super::outage::Outage;
use super::span::{Sent, request};

/// Queue capacity in spans: a few MB, or several seconds of output from a fast relay.
const QUEUE: usize = 8192;

/// Maximum spans per request: about 200 KB, which every collector accepts.
const BATCH: usize = 512;

/// How long a partial batch waits for more spans.
const LINGER: Duration = Duration::from_secs(1);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The sending half of the span queue, used by publishers.
#[derive(Debug, Clone)]
pub(super) struct Spans {
    queue: mpsc::Sender<Sent>,
    /// Spans dropped since their number was last logged.
    lost: Arc<AtomicU64>,
}

/// Drains the span queue and sends batches to the collector.
#[derive(Debug)]
pub(super) struct Exporter {
    queue: mpsc::Receiver<Sent>,
    lost: Arc<AtomicU64>,
    collector: Collector,
    resource: BTreeMap<String, String>,
    outage: Outage,
}

impl Spans {
    pub(super) fn new() -> (Self, mpsc::Receiver<Sent>) {
        let (sender, queue) = mpsc::channel(QUEUE);
        (Self { queue: sender, lost: Arc::default() }, queue)
    }

    /// Queues a span without waiting, or drops it if the queue is full.
    pub(super) fn add(&self, sent: Sent) {
        if self.queue.try_send(sent).is_err() {
            self.lost.fetch_add(1, Relaxed);
        }
    }
}

impl Exporter {
    pub(super) fn new(collector: Collector, resource: BTreeMap<String, String>) -> (Spans, Self) {
        let (spans, queue) = Spans::new();
        let lost = Arc::clone(&spans.lost);
        (spans, Self { queue, lost, collector, resource, outage: Outage::default() })
    }

    /// Exports spans until `stop` is cancelled or all publishers are dropped, then flushes the queue.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut batch = Vec::new();
        while stop.run_until_cancelled(fill(&mut self.queue, &mut batch)).await == Some(true) {
            self.deliver(&mut batch, &stop).await;
        }
        self.queue.close();
        loop {
            let room = BATCH.saturating_sub(batch.len());
            self.queue.recv_many(&mut batch, room).await;
            if batch.is_empty() || !self.deliver(&mut batch, &stop).await {
                return;
            }
        }
    }

    /// Retries until the collector accepts or permanently rejects the batch. The queue may overflow meanwhile. Returns
    /// `false` if `stop` is cancelled first.
    async fn deliver(&mut self, batch: &mut Vec<Sent>, stop: &CancellationToken) -> bool {
        let spans = batch.len() as u64;
        let body = Bytes::from(request(&self.resource, batch.drain(..)).encode_to_vec());
        let mut attempts = 0_u32;
        loop {
            match self.collector.post(body.clone()).await {
                Ok(left_out) => {
                    self.lost.fetch_add(left_out, Relaxed);
                    self.works();
                    return true;
                }
                Err(Refused::ForGood(error)) => {
                    self.lost.fetch_add(spans, Relaxed);
                    self.fails(&error);
                    return true;
                }
                Err(Refused::ForNow(error)) => self.fails(&error),
            }
            attempts = attempts.saturating_add(1);
            if stop.run_until_cancelled(sleep(RETRY_BACKOFF.delay(attempts))).await.is_none() {
                return false;
            }
        }
    }

    fn fails(&mut self, error: &str) {
        if self.outage.fails(Instant::now()) {
            let collector = self.collector.name();
            tracing::warn!(collector, error, "trace export failed; event delivery is unaffected");
        }
    }

    fn works(&mut self) {
        if self.outage.works() {
            let lost = self.lost.swap(0, Relaxed);
            tracing::info!(lost, "trace export has recovered");
        } else if self.lost.load(Relaxed) > 0 && self.outage.may_tell(Instant::now()) {
            let lost = self.lost.swap(0, Relaxed);
            tracing::warn!(lost, "trace collector is too slow or rejecting spans; event delivery is unaffected");
        }
    }
}

/// Waits for a span, then up to [`LINGER`] for more. Returns `false` if the queue is closed and empty.
///
/// # Cancel safety
/// Spans taken from the queue are already in `batch`, so none is lost.
async fn fill(queue: &mut mpsc::Receiver<Sent>, batch: &mut Vec<Sent>) -> bool {
    if queue.recv_many(batch, BATCH).await == 0 {
        return false;
    }
    let more = async { while batch.len() < BATCH && queue.recv_many(batch, BATCH - batch.len()).await > 0 {} };
    // On timeout, the partial batch is sent.
    let _ = timeout(LINGER, more).await;
    true
}
