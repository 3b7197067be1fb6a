//! Shows an embedded relay's publish calls in the application's own traces, as `tracing` spans.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, Capabilities, DestinationStats, Envelope, Provision, ProvisionError, PublishError, PublishReport,
    Publisher,
};
use outbox_pg::EventTrace;
use tracing::Span;
use tracing::field::Empty;

/// Adds a span for each event with a `traceparent`, if the application propagates traces.
pub(super) fn with_spans(inner: Arc<dyn Publisher>, route: &str) -> Arc<dyn Publisher> {
    if EventTrace::IS_ENABLED { Arc::new(Spanned { inner, route: route.to_owned() }) } else { inner }
}

#[derive(Debug)]
struct Spanned {
    inner: Arc<dyn Publisher>,
    route: String,
}

impl Spanned {
    async fn traced(&self, events: &[Envelope], publish: impl Future<Output = PublishReport>) -> PublishReport {
        let mut spans = Vec::new();
        for (index, event) in events.iter().enumerate() {
            if event.header("traceparent").is_some() {
                spans.push((index, EventTrace::of(event).in_scope(|| self.span(event))));
            }
        }
        if spans.is_empty() {
            return publish.await;
        }
        let outcomes = publish.await.into_outcomes(events.len());
        for (index, span) in spans {
            if let Err(error) = &outcomes[index]
                && !error.is_deferred()
            {
                span.record("otel.status_code", "error").record("error.kind", error.kind().as_str());
            }
        }
        outcomes.into_iter().collect()
    }

    fn span(&self, event: &Envelope) -> Span {
        tracing::info_span!(
            "publish",
            route = self.route.as_str(),
            event_id = %event.event_id,
            event_type = event.event_type.as_str(),
            otel.kind = "producer",
            otel.status_code = Empty,
            error.kind = Empty,
        )
    }
}

#[async_trait]
impl Publisher for Spanned {
    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn destination_stats(&self) -> Vec<Arc<DestinationStats>> {
        self.inner.destination_stats()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn destination_topics(&self, event: &Envelope) -> Vec<String> {
        self.inner.destination_topics(event)
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.inner.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.traced(events, self.inner.publish(events)).await
    }

    fn can_batch_in_order(&self, event: &Envelope) -> bool {
        self.inner.can_batch_in_order(event)
    }

    async fn publish_in_order(&self, events: &[Envelope]) -> PublishReport {
        self.traced(events, self.inner.publish_in_order(events)).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.inner.check().await
    }

    async fn shortage(&self) -> Option<String> {
        self.inner.shortage().await
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.inner.provision(mode).await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
