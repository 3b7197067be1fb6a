//! Stands between a consumer's route and its publisher, for the events that the publisher must not get as they are.
//!
//! | Event | Result |
//! |---|---|
//! | A placeholder for an undecodable message | It is decoded again: see `redriven.rs` |
//! | One that no configured route matches | It is rejected, and so holds back its aggregate: see `routing.rs` |
//! | One of a discard route that does not run | It is dropped |

use std::collections::HashSet;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt};
use outbox_pg::unstable::LocalQueue;

use super::redriven::Redecoder;
use super::routing::Routing;

#[derive(Debug)]
pub(super) struct Interceptor {
    pub(super) inner: Arc<dyn Publisher>,
    /// The name of the route.
    pub(super) route: String,
    /// `None` if the route takes every event.
    pub(super) routing: Option<Routing>,
    pub(super) redecoder: Redecoder,
    /// Whether `inner` has a handler for redriven messages that are undecodable.
    pub(super) handles_undecodable: bool,
}

/// What becomes of an intercepted event that has not failed.
enum Resolved {
    Publish(Box<Envelope>),
    Done(Receipt),
}

impl Interceptor {
    fn intercepts(&self, event: &Envelope) -> bool {
        if LocalQueue::is_redriven_message(event) {
            return !self.handles_undecodable;
        }
        LocalQueue::is_waiting_message(event) || !self.is_own(event)
    }

    /// Whether the configuration gives the event to this route.
    fn is_own(&self, event: &Envelope) -> bool {
        let Some(routing) = &self.routing else { return true };
        routing.route_of(&event.aggregate_type, &event.event_type).is_some_and(|route| route.name == self.route)
    }

    async fn resolve(&self, event: &Envelope) -> Result<Resolved, PublishError> {
        // Its event is a new row, which the relay publishes later.
        if LocalQueue::is_redriven_message(event) {
            self.redecoder.replace_up_to(event).await?;
            return Ok(Resolved::Done(Receipt::confirmed()));
        }
        if !LocalQueue::is_waiting_message(event) {
            return self.conclude_foreign(event).await.map(Resolved::Done);
        }

        match self.redecoder.decode_waiting(event).await? {
            None => Ok(Resolved::Done(Receipt::dropped())),
            Some(decoded) if self.is_own(&decoded) => Ok(Resolved::Publish(Box::new(decoded))),
            Some(decoded) => self.conclude_foreign(&decoded).await.map(Resolved::Done),
        }
    }

    /// Returns the outcome of an event that the configuration does not give to this route.
    async fn conclude_foreign(&self, event: &Envelope) -> Outcome {
        let Envelope { aggregate_type, event_type, .. } = event;

        match self.routing.as_ref().and_then(|routing| routing.route_of(aggregate_type, event_type)) {
            Some(route) if route.discards => Ok(Receipt::dropped()),
            // The event has only just been decoded, and belongs to another handler.
            Some(_) => self.redecoder.queue_again(event).await.map(|()| Receipt::confirmed()),
            None => {
                // The number keeps the name apart from that of a route which this advice has added before.
                let number = self.routing.iter().flat_map(Routing::iter).count();
                let reason = format!(
                    "no route of the consumer matches this type; add it to the `match` of route `{}`, or add a \
                     `[[consumer.route]]` with `name = \"discard-{number}\"`, \
                     `match = {{ aggregate_type = [{aggregate_type:?}], event_type = [{event_type:?}] }}` and \
                     `discard = {{}}`",
                    self.route
                );
                Err(PublishError::new(ErrorKind::Rejected, reason))
            }
        }
    }

    /// An aggregate's successes must be a prefix of its events. An intercepted event is therefore resolved only if it is
    /// the first of its aggregate in the batch, and the events behind it are deferred.
    async fn resolve_and_send(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let mut to_send = Vec::new();
        let mut indexes = Vec::new();
        let mut seen = HashSet::new();
        let mut held = HashSet::new();

        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let is_first = seen.insert(aggregate);
            if self.intercepts(event) {
                held.insert(aggregate);
            }

            let resolved = if !held.contains(&aggregate) {
                Ok(Resolved::Publish(Box::new(event.clone())))
            } else if is_first {
                self.resolve(event).await
            } else {
                Err(PublishError::deferred())
            };
            match resolved {
                Ok(Resolved::Publish(event)) => {
                    to_send.push(*event);
                    indexes.push(index);
                }
                Ok(Resolved::Done(receipt)) => report.set(index, Ok(receipt)),
                Err(error) => report.set(index, Err(error)),
            }
        }

        report.merge(&indexes, self.inner.publish(&to_send).await);
        report
    }
}

#[async_trait]
impl Publisher for Interceptor {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.inner)
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if !events.iter().any(|event| self.intercepts(event)) {
            return self.inner.publish(events).await;
        }
        // The future is large, so it is kept on the heap.
        Box::pin(self.resolve_and_send(events)).await
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        !self.intercepts(event) && self.inner.accepts_ordered_batches(event)
    }
}
