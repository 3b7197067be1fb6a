//! Exports spans for traced events to an OpenTelemetry collector over OTLP/HTTP (feature `traces`).
//!
//! An event belongs to a trace if its `traceparent` header is a valid, sampled W3C trace context. Each publish of such
//! an event produces one span with its destination, duration and outcome. Messages are unchanged. A slow or unavailable
//! collector loses spans, never events.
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
//!
//! The span lasts from the submission to the broker until the whole batch completes. `traceparent` is forwarded
//! unchanged, so the consumers' spans are its siblings.
//!
//! | Attribute | Value |
//! |---|---|
//! | `messaging.system`, `messaging.operation.name`, `messaging.operation.type` | Broker and operation |
//! | `messaging.destination.name` | Rendered routing key, subject, queue, topic or redacted URL |
//! | `messaging.message.id` | Event ID |
//! | `outbox.route`, `outbox.event_type` | Route and event type |
//! | `error.type` | Error kind, on failed spans |
//!
//! The exporter buffers 8,192 spans, and logs how many it drops. It waits up to an hour for a collector's
//! `Retry-After`, and flushes for up to 2 s at shutdown.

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

pub use config::TracesConfig;

use self::exporter::SpanQueue;
use self::publisher::Recorder;
use self::span::SharedAttributes;
use crate::publishers::traced::Traced;
use crate::{ConfigError, Errors};

/// How long [`Traces::finish`] waits for the collector. It is short so that spans do not delay shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the spans of watched publishers to a collector.
#[derive(Debug)]
pub struct Traces {
    spans: Arc<SpanQueue>,
}

impl Traces {
    /// Starts the export, which connects when it has a span to send. Only `config` applies: the process's `OTEL_*`
    /// variables do not choose the collector or its headers, and its global tracer provider is left alone.
    ///
    /// # Errors
    /// Returns all validation errors.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn start(config: &TracesConfig) -> Result<Self, Errors<ConfigError>> {
        Ok(Self { spans: Arc::new(SpanQueue::start(config)?) })
    }

    /// Wraps a publisher to record a span for each traced event.
    ///
    /// `route` and `system` become span attributes. `system` is `messaging.system`: `rabbitmq`, `kafka`, `aws_sqs` or
    /// another short name.
    #[must_use]
    pub fn watch(&self, publisher: Arc<dyn Publisher>, route: &str, system: &'static str) -> Arc<dyn Publisher> {
        let watched = SharedAttributes { route: route.into(), system };
        Arc::new(Traced { inner: publisher, tracer: Recorder { watched, spans: Arc::clone(&self.spans) } })
    }

    /// Flushes pending spans for at most two seconds. Later spans are dropped.
    ///
    /// # Cancel safety
    /// If the future is dropped, pending spans may still be sent while the runtime is running.
    pub async fn finish(self) {
        // This fails only if the runtime is shutting down.
        let _ = tokio::task::spawn_blocking(move || self.spans.finish(FLUSH_TIMEOUT)).await;
    }
}
