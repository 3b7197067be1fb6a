//! Exports spans for traced events to an OpenTelemetry collector over OTLP/HTTP (feature `traces`).
//!
//! An event belongs to a trace if its `traceparent` header is a valid, *sampled* W3C trace context. Each publish of
//! such an event produces one span with its destination, duration and outcome. Messages are unchanged. A slow or
//! unavailable collector loses spans, never events.
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use outbox_relay::traces::{Traces, TracesConfig};
//! # use outbox_relay::{ConfigError, Errors};
//! # async fn example(publisher: Arc<dyn outbox_core::Publisher>) -> Result<(), Errors<ConfigError>> {
//! let traces = Traces::start(&TracesConfig::new("http://127.0.0.1:4318"))?;
//! let publisher = traces.watch(publisher, "orders", "rabbitmq");
//! // Pass the publisher to a route. After the relay has stopped:
//! traces.finish().await;
//! # Ok(())
//! # }
//! ```

mod collector;
mod config;
mod context;
mod exporter;
mod outage;
mod publisher;
mod span;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Publisher;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use config::TracesConfig;

use self::collector::Collector;
use self::exporter::{Exporter, SpanSender};
use self::publisher::Recorder;
use self::span::SharedAttributes;
use crate::publishers::traced::Traced;
use crate::{ConfigError, Errors};

/// How long [`Traces::finish`] waits for the collector. It is short so that spans do not delay shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the spans of watched publishers to a collector.
#[derive(Debug)]
pub struct Traces {
    spans: SpanSender,
    stop: CancellationToken,
    exporter: JoinHandle<()>,
}

impl Traces {
    /// Starts the export task, which connects when it has a span to send.
    ///
    /// # Errors
    /// Returns all validation errors.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn start(config: &TracesConfig) -> Result<Self, Errors<ConfigError>> {
        let collector = Collector::new(config)?;
        let (spans, exporter) = Exporter::new(collector, config.resource());

        let stop = CancellationToken::new();
        let exporter = tokio::spawn(exporter.run(stop.clone()));
        Ok(Self { spans, stop, exporter })
    }

    /// Wraps a publisher to record a span for each traced event.
    ///
    /// `route` and `system` become span attributes. `system` is `messaging.system`: `rabbitmq`, `kafka`, `aws_sqs` or
    /// another short name.
    #[must_use]
    pub fn watch(&self, publisher: Arc<dyn Publisher>, route: &str, system: &'static str) -> Arc<dyn Publisher> {
        let watched = Arc::new(SharedAttributes { route: route.to_owned(), system });
        Arc::new(Traced { inner: publisher, tracer: Recorder { watched, spans: self.spans.clone() } })
    }

    /// Flushes pending spans for at most two seconds. Later spans are dropped.
    ///
    /// # Cancel safety
    /// If the future is dropped, pending spans may still be sent while the runtime is running.
    pub async fn finish(mut self) {
        self.stop.cancel();

        if timeout(FLUSH_TIMEOUT, &mut self.exporter).await.is_err() {
            self.exporter.abort();
            tracing::info!("final trace export timed out after {FLUSH_TIMEOUT:?}");
        }
    }
}
