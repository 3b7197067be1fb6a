//! A publisher wrapper that records a span for each traced event.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, Capabilities, DestinationStats, Envelope, ErrorKind, Outcome, Provision, ProvisionError,
    PublishError, PublishReport, Publisher,
};
use tokio::time::Instant;

use super::context::Context;
use super::exporter::Spans;
use super::span::{Sent, SharedAttributes};

/// Topics and event types in spans are truncated to this many bytes. No broker allows longer names.
const MAX_TEXT_BYTES: usize = 1024;

/// Delegates to the wrapped publisher and records the outcomes as spans.
#[derive(Debug)]
pub(super) struct TracedPublisher {
    inner: Arc<dyn Publisher>,
    watched: Arc<SharedAttributes>,
    spans: Spans,
}

impl TracedPublisher {
    pub(super) fn new(inner: Arc<dyn Publisher>, watched: Arc<SharedAttributes>, spans: Spans) -> Self {
        Self { inner, watched, spans }
    }

    async fn traced(&self, events: &[Envelope], publish: impl Future<Output = PublishReport>) -> PublishReport {
        let mut call = Call::begin(self, events);
        if call.sent.is_empty() {
            return publish.await;
        }
        let outcomes = publish.await.into_outcomes(events.len());
        call.sent.retain(|(index, _)| !outcomes[*index].as_ref().is_err_and(PublishError::is_deferred));
        call.end(&outcomes);
        outcomes.into_iter().collect()
    }
}

#[async_trait]
impl Publisher for TracedPublisher {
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

/// The traced events of a publish call in progress.
struct Call<'a> {
    spans: &'a Spans,
    /// Each event's index in the call, and its span.
    sent: Vec<(usize, Sent)>,
    clock: Instant,
}

impl<'a> Call<'a> {
    fn begin(publisher: &'a TracedPublisher, events: &[Envelope]) -> Self {
        let begun = SystemTime::now();
        let sent = events.iter().enumerate().filter_map(|(index, event)| {
            let sent = Sent {
                context: Context::of(event)?,
                by: Arc::clone(&publisher.watched),
                topic: truncate(&publisher.inner.topic(event)),
                event_id: event.event_id,
                event_type: truncate(&event.event_type),
                begun,
                took: Duration::ZERO,
                error: Some(ErrorKind::Unconfirmed),
            };
            Some((index, sent))
        });
        Self { spans: &publisher.spans, sent: sent.collect(), clock: Instant::now() }
    }

    fn end(&mut self, outcomes: &[Outcome]) {
        let took = self.clock.elapsed();
        for (index, sent) in self.sent.drain(..) {
            let outcome = outcomes.get(index).map(|outcome| outcome.as_ref().err().map(PublishError::kind));
            self.spans.add(Sent { took, error: outcome.unwrap_or(sent.error), ..sent });
        }
    }
}

/// If the call was cancelled or the publisher panicked, the outcomes are unknown and are recorded as unconfirmed.
impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.end(&[]);
    }
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

#[cfg(test)]
mod tests;
