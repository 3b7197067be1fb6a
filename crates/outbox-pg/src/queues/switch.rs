//! The publisher of a destination that is configured without a queue, but may have had one.
//!
//! An event that is published directly could overtake those in the leftover queue. While it has events, the relay
//! therefore copies new events into it too. `Queues` closes it once it is empty.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher};

use super::copier::{CopyOutcome, report};
use super::handover::Queues;
use super::leftover::LeftoverHandle;

/// Copies events into the destination's leftover until that is empty, and then publishes directly. It must be one
/// of the destinations of a fan-out.
#[derive(Debug)]
pub struct Switch {
    name: String,
    direct: Arc<dyn Publisher>,
    /// Set by [`attach`](Self::attach).
    attached: OnceLock<(Arc<Queues>, Arc<LeftoverHandle>)>,
}

impl Switch {
    /// Wraps the publisher of the destination `name`. It publishes directly unless it is [attached](Self::attach).
    #[must_use]
    pub fn new(name: &str, direct: Arc<dyn Publisher>) -> Self {
        Self { name: name.to_owned(), direct, attached: OnceLock::new() }
    }

    /// Registers with `queues` for the destination's leftover. The caller must arrange for that to be delivered.
    pub fn attach(&self, queues: &Arc<Queues>) {
        if let Some(handle) = queues.register_leftover_handle(&self.name) {
            self.attached.get_or_init(|| (Arc::clone(queues), handle));
        }
    }

    /// Copies the events into the leftover, if that still receives copies.
    async fn try_enqueue(&self, events: &[Envelope]) -> Routing {
        let Some((queues, handle)) = self.attached.get() else { return Routing::Direct };
        if !handle.receives_copies() {
            return Routing::Direct;
        }

        let copied = Box::pin(handle.copier.copy(events)).await;
        if !matches!(copied, Ok(CopyOutcome::QueueInactive)) {
            return Routing::Queue(report(copied, events.len()));
        }

        // Another relay has probably found the queue empty and closed it. If `close_empty` confirms that, it stops
        // the copies here too. Otherwise the events fail, and are retried.
        match Box::pin(queues.close_empty()).await {
            Ok(()) if !handle.receives_copies() => Routing::Direct,
            Ok(()) => Routing::Queue(report(copied, events.len())),
            Err(error) => {
                let error = PublishError::new(ErrorKind::Unavailable, error.to_string());
                Routing::Queue(report(Err(error), events.len()))
            }
        }
    }
}

/// Where a batch of events goes.
enum Routing {
    /// To the destination itself. The caller has yet to publish it.
    Direct,
    /// To the leftover, with this result.
    Queue(PublishReport),
}

#[async_trait]
impl Publisher for Switch {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.direct)
    }

    fn capabilities(&self) -> Capabilities {
        self.direct.capabilities()
    }

    fn destination_topics(&self, event: &Envelope) -> Vec<String> {
        self.direct.destination_topics(event)
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.direct.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        match self.try_enqueue(events).await {
            Routing::Queue(report) => report,
            Routing::Direct => self.direct.publish(events).await,
        }
    }

    fn can_batch_in_order(&self, event: &Envelope) -> bool {
        self.direct.can_batch_in_order(event)
    }

    async fn publish_in_order(&self, events: &[Envelope]) -> PublishReport {
        match self.try_enqueue(events).await {
            Routing::Queue(report) => report,
            Routing::Direct => self.direct.publish_in_order(events).await,
        }
    }

    async fn check(&self) -> Result<(), PublishError> {
        match self.attached.get() {
            Some((_, handle)) if handle.receives_copies() => handle.copier.check().await,
            _ => self.direct.check().await,
        }
    }

    async fn close(&self) {
        self.direct.close().await;
    }
}
