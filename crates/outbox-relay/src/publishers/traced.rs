//! A publisher wrapper that lets a tracer see each publish call.

use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, Outcome, PublishError, PublishReport, Publisher};

/// Publishes through `inner`, within the spans of `tracer`.
#[derive(Debug)]
pub(crate) struct Traced<T> {
    pub(crate) inner: Arc<dyn Publisher>,
    pub(crate) tracer: T,
}

pub(crate) trait Tracer: Debug + Send + Sync + 'static {
    /// Starts the spans of a call, and returns the function that ends them. Returns `None` if no event is traced.
    fn begin(&self, inner: &dyn Publisher, events: &[Envelope]) -> Option<impl FnOnce(&[Outcome]) + Send>;
}

impl<T: Tracer> Traced<T> {
    async fn traced(&self, events: &[Envelope], publish: impl Future<Output = PublishReport>) -> PublishReport {
        let Some(end) = self.tracer.begin(&*self.inner, events) else { return publish.await };

        let mut report = publish.await;
        let splits = report.take_splits();
        let outcomes = report.into_outcomes(events.len());

        end(&outcomes);
        PublishReport::from_iter(outcomes).with_splits(splits)
    }
}

#[async_trait]
impl<T: Tracer> Publisher for Traced<T> {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.inner)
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

    async fn close(&self) {
        self.inner.close().await;
    }
}
