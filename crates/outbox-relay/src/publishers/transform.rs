//! A publisher that changes payloads and headers on their way to another.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::unstable::mark_route_headers;
use outbox_core::{
    BatchOrder, Capabilities, Envelope, Headers, IntoPublisher, MessageTemplate, Payload, PublishError, PublishReport,
    Publisher,
};

use super::handler::{HandlerError, classify};

/// Receives the stored event and the copy that is sent.
type Change = dyn Fn(&Envelope, &mut Envelope) -> Result<(), PublishError> + Send + Sync;

/// Passes each event's payload and headers through a function, and publishes the result. The inner publisher keeps its
/// ordered batches, topics, health check and statistics. Its size limit applies to the stored event and the result.
///
/// An error from the function counts as a failed attempt, and the aggregate's later events wait. A [`PublishError`]
/// keeps its kind instead: `Rejected` blocks the event at once, and `Unavailable` uses no attempt. The outbox,
/// dead letters and history keep the original event.
///
/// The function must not block, and can run several times for one event. If a topic template uses a header that the
/// function sets, the function must give that header the same value each time.
///
/// ```
/// use std::sync::Arc;
///
/// use outbox_core::{Payload, Publisher};
/// use outbox_relay::Transform;
///
/// fn without_email(inner: Arc<dyn Publisher>) -> Transform {
///     Transform::new(inner, |event, payload, headers| {
///         let mut fields: serde_json::Map<_, _> = event.json()?;
///         fields.remove("email");
///         *payload = Payload::raw_json(serde_json::to_vec(&fields)?);
///         headers.insert("redacted".into(), "true".into());
///         Ok(())
///     })
/// }
/// ```
pub struct Transform {
    inner: Arc<dyn Publisher>,
    change: Box<Change>,
    /// Whether the inner publisher's size limit applies to the stored event as well as to the changed one.
    limits_stored_size: bool,
}

impl Transform {
    /// Wraps a publisher. `change` receives the stored event, and the copies of its payload and headers that are sent.
    pub fn new(
        inner: Arc<dyn Publisher>,
        change: impl Fn(&Envelope, &mut Payload, &mut Headers) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            inner,
            change: Box::new(move |event, sent| {
                change(event, &mut sent.payload, &mut sent.headers).map_err(|error| classify("transform", error))
            }),
            limits_stored_size: true,
        }
    }

    /// Wraps a publisher, and gives each message the template's headers and body. An event that cannot be rendered
    /// is rejected.
    pub fn from_template(inner: impl IntoPublisher, template: MessageTemplate) -> Self {
        Self {
            inner: inner.into_publisher(),
            // If the body leaves out the payload, the stored event's size says nothing about the message's.
            limits_stored_size: template.has_payload(),
            change: Box::new(move |event, sent| {
                template.apply(event, &mut sent.payload, &mut sent.headers)?;
                // A publisher that has room for only some headers needs to know which are the template's.
                mark_route_headers(sent, &template);
                Ok(())
            }),
        }
    }

    /// Applies the size limit only to the result, for a function that compresses. The relay then reads events of any
    /// size into memory.
    #[must_use]
    pub const fn shrinking(mut self) -> Self {
        self.limits_stored_size = false;
        self
    }

    pub(super) fn apply(&self, event: &Envelope) -> Result<Envelope, PublishError> {
        let mut changed = event.clone();
        (self.change)(event, &mut changed)?;
        Ok(changed)
    }
}

impl fmt::Debug for Transform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transform").field("inner", &self.inner).finish_non_exhaustive()
    }
}

#[async_trait]
impl Publisher for Transform {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.inner)
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        if !self.limits_stored_size {
            capabilities.max_event_bytes = None;
        }
        capabilities
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        let changed = self.apply(event);
        // If the change fails, publishing reports that. Until then, the stored event's topic stands in.
        let topic = self.inner.topic(changed.as_ref().unwrap_or(event));
        Cow::Owned(topic.into_owned())
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let is_ordered =
            BatchOrder::of(events) == BatchOrder::PerAggregate || self.inner.capabilities().keeps_order_in_batch;
        let mut report = PublishReport::unfilled(events.len());

        // The events to publish, and the index of each in `events`.
        let mut changed = Vec::new();
        let mut changed_indexes = Vec::new();
        let mut failed_aggregates = HashSet::new();
        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            if failed_aggregates.contains(&aggregate) {
                report.set(index, Err(PublishError::deferred()));
                continue;
            }

            match self.apply(event) {
                Ok(event) => {
                    changed.push(event);
                    changed_indexes.push(index);
                }
                Err(error) => {
                    report.set(index, Err(error));
                    // The aggregate's later events must not overtake this one.
                    if is_ordered {
                        failed_aggregates.insert(aggregate);
                    }
                }
            }
        }

        report.merge(&changed_indexes, self.inner.publish(&changed).await);
        report
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.apply(event).is_ok_and(|event| self.inner.accepts_ordered_batches(&event))
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::NewEvent;
    use outbox_core::unstable::route_headers;

    use super::*;
    use crate::StdoutPublisher;

    #[tokio::test]
    async fn publisher_learns_which_headers_are_the_routes() {
        let template = MessageTemplate::default().with_header("type", "{event_type}").unwrap();
        let transform = Transform::from_template(StdoutPublisher::new().unwrap(), template);
        let event = NewEvent::new("order", "7", "placed", Payload::raw_json("1")).with_header("tenant", "blue");

        let sent = transform.apply(&Envelope::new(1, uuid::Uuid::nil().into(), event)).unwrap();

        assert_eq!(route_headers(&sent), ["type"]);
    }
}
