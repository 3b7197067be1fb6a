//! Connects OpenTelemetry's batch processor to its OTLP exporter.
//!
//! A full queue drops new spans, so a slow collector never blocks a publisher. Spans that the queue drops or the
//! collector rejects are lost. They are counted, and the count is logged after a later export has succeeded.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use opentelemetry_otlp::{Protocol, RetryPolicy, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor as _};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::collector::Collector;
use super::config::TracesConfig;
use crate::ConfigError;

/// Queue capacity in spans: a few MB, or several seconds of output from a fast relay.
const QUEUE_CAPACITY: usize = 8192;

/// Maximum spans per request: about 200 KB, which every collector accepts.
const MAX_BATCH: usize = 512;

/// How long a partial batch waits for more spans.
const LINGER: Duration = Duration::from_secs(1);

/// The spans that wait for export.
#[derive(Debug)]
pub(super) struct SpanQueue {
    processor: BatchSpanProcessor,
    /// The free places in the processor's queue. The processor does not report the spans that it drops.
    room: Arc<Semaphore>,
    lost: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl SpanQueue {
    /// Starts the export to a collector. A batch is retried until the collector accepts or rejects it.
    pub(super) fn start(config: &TracesConfig) -> Result<Self, Vec<ConfigError>> {
        let target = config.target()?;
        let endpoint = target.uri.to_string();
        let lost = Arc::default();
        let collector = Collector::new(target, Arc::clone(&lost))
            .map_err(|error| vec![ConfigError::new("endpoint", error.to_string())])?;

        let retries = RetryPolicy::recommended()
            .with_max_retries(usize::MAX)
            .with_initial_delay(Duration::from_secs(1))
            .with_max_delay(Duration::from_secs(30));
        let mut exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(endpoint)
            .with_http_client(collector)
            .with_retry_policy(retries)
            // This limits all attempts together. The client limits each one.
            .with_timeout(Duration::MAX)
            .build()
            .map_err(|error| vec![ConfigError::new("endpoint", error.to_string())])?;
        exporter.set_resource(&config.resource());

        Ok(Self::new(exporter, lost))
    }

    pub(super) fn new(exporter: impl SpanExporter + 'static, lost: Arc<AtomicU64>) -> Self {
        let room = Arc::new(Semaphore::new(QUEUE_CAPACITY));
        let stop = CancellationToken::new();
        let exporter = OnRuntime {
            exporter: Arc::new(exporter),
            runtime: Handle::current(),
            room: Arc::clone(&room),
            lost: Arc::clone(&lost),
            stop: stop.clone(),
        };

        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUE_CAPACITY)
            .with_max_export_batch_size(MAX_BATCH)
            .with_scheduled_delay(LINGER)
            .build();
        Self { processor: BatchSpanProcessor::new(exporter, batches), room, lost, stop }
    }

    /// Queues a span without waiting, or drops it if the queue is full.
    pub(super) fn add(&self, span: SpanData) {
        if let Ok(place) = self.room.try_acquire() {
            place.forget();
            self.processor.on_end(span);
        } else {
            self.lost.fetch_add(1, Relaxed);
        }
    }

    /// Blocks until the queued spans are exported, or abandons them after `timeout`.
    pub(super) fn finish(&self, timeout: Duration) {
        if self.processor.shutdown_with_timeout(timeout).is_err() {
            tracing::info!("final trace export timed out after {timeout:?}");
        }
        self.stop.cancel();
    }
}

/// Runs each export as a Tokio task, because the processor calls it from a thread without a runtime.
#[derive(Debug)]
struct OnRuntime<E> {
    exporter: Arc<E>,
    runtime: Handle,
    room: Arc<Semaphore>,
    lost: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl<E: SpanExporter + 'static> SpanExporter for OnRuntime<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let span_count = batch.len();
        self.room.add_permits(span_count);

        let exporter = Arc::clone(&self.exporter);
        let export = self.stop.clone().run_until_cancelled_owned(async move { exporter.export(batch).await });
        if !matches!(self.runtime.spawn(export).await, Ok(Some(Ok(())))) {
            self.lost.fetch_add(span_count as u64, Relaxed);
        }

        // The collector's client has logged any failure.
        Ok(())
    }
}
