//! The publisher of a destination that is configured without a queue, but may have had one.
//!
//! An event that is published directly could overtake those in the leftover queue. While it has events, the relay
//! therefore copies new events into it too. `Queues` closes it once it is empty.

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

    /// Copies the events into the leftover. Returns `None` if that no longer receives copies.
    async fn try_enqueue(&self, events: &[Envelope]) -> Option<PublishReport> {
        let (queues, handle) = self.attached.get()?;
        if !handle.receives_copies() {
            return None;
        }

        let copied = Box::pin(handle.copier.copy(events)).await;
        if !matches!(copied, Ok(CopyOutcome::QueueInactive)) {
            return Some(report(copied, events.len()));
        }

        // Another relay has probably found the queue empty and closed it. If `close_empty` confirms that, it stops
        // the copies here too. Otherwise the events fail, and are retried.
        match Box::pin(queues.close_empty()).await {
            Ok(()) if !handle.receives_copies() => None,
            Ok(()) => Some(report(copied, events.len())),
            Err(error) => {
                let error = PublishError::new(ErrorKind::Unavailable, error.to_string());
                Some(report(Err(error), events.len()))
            }
        }
    }
}

#[async_trait]
impl Publisher for Switch {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.direct)
    }

    fn capabilities(&self) -> Capabilities {
        self.direct.capabilities()
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        match self.try_enqueue(events).await {
            Some(report) => report,
            None => self.direct.publish(events).await,
        }
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.direct.accepts_ordered_batches(event)
    }

    async fn check(&self) -> Result<(), PublishError> {
        match self.attached.get() {
            Some((_, handle)) if handle.receives_copies() => handle.copier.check().await,
            _ => self.direct.check().await,
        }
    }
}
