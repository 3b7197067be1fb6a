//! A publisher wrapper that lets a tracer see each publish call.

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, Outcome, PublishReport, Publisher};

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

#[async_trait]
impl<T: Tracer> Publisher for Traced<T> {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.inner)
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let Some(end) = self.tracer.begin(&*self.inner, events) else { return self.inner.publish(events).await };

        let mut report = self.inner.publish(events).await;
        let splits = report.take_splits();
        let outcomes = report.into_outcomes(events.len());

        end(&outcomes);
        PublishReport::from_iter(outcomes).with_splits(splits)
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.inner.accepts_ordered_batches(event)
    }
}
