//! Decodes redriven undecodable messages again, so that no destination receives them raw.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, Capabilities, Delivery, DestinationStats, Envelope, ErrorKind, Provision, ProvisionError,
    PublishError, PublishReport, Publisher, Receipt, StoreError,
};
use outbox_pg::inbox::{HandlerPool, LocalQueue};
use tokio::sync::Mutex;

use super::admission::Gate;
use super::store::commit;

/// A route's publisher, except for redriven messages. It replaces those in the queue with their decoded events.
#[derive(Debug)]
pub(super) struct Redecoder {
    pub(super) inner: Arc<dyn Publisher>,
    pub(super) gate: Arc<Gate>,
    pub(super) pool: Arc<HandlerPool>,
    pub(super) queue: LocalQueue,
    /// Calls wait here for the pool's one connection, so that waiting is not taken for an outage.
    pub(super) turn: Mutex<()>,
}

impl Redecoder {
    /// A message's aggregate is unknown until it is decoded, so all earlier messages are decoded first.
    async fn decode(&self, event: &Envelope) -> Result<(), StoreError> {
        let _turn = self.turn.lock().await;
        loop {
            let mut conn = self.pool.acquire().await?;
            let recorded = self.gate.recorded(&mut conn).await?;
            let (mut tx, by_key) = self.queue.lock(&mut conn).await?;
            let decode =
                |message| Some(self.gate.admit(Delivery::Undecodable(message), &recorded)?.into_delivery(by_key));
            let has_more = self.queue.decode_redriven(&mut tx, event, decode).await?;
            commit(tx).await?;
            if !has_more {
                return Ok(());
            }
        }
    }

    /// Each redriven message is an aggregate of its own, so taking them out of a batch reorders nothing.
    async fn call(&self, events: &[Envelope], in_order: bool) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let mut places = Vec::new();
        let mut others = Vec::new();
        for (place, event) in events.iter().enumerate() {
            if LocalQueue::is_redriven_message(event) {
                let decoded = Box::pin(self.decode(event)).await;
                report.set(place, decoded.map(|()| Receipt::confirmed()).map_err(unavailable));
            } else {
                places.push(place);
                others.push(event.clone());
            }
        }
        let sent = if in_order { self.inner.publish_in_order(&others) } else { self.inner.publish(&others) };
        for (place, outcome) in places.into_iter().zip(sent.await.into_outcomes(others.len())) {
            report.set(place, outcome);
        }
        report
    }
}

fn unavailable(error: StoreError) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the local queue is unavailable: {error}"))
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner publisher's")]
impl Publisher for Redecoder {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn destination_stats(&self) -> Vec<Arc<DestinationStats>> {
        self.inner.destination_stats()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.inner.topic(event)
    }

    fn destination_topics(&self, event: &Envelope) -> Vec<String> {
        self.inner.destination_topics(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if events.iter().any(LocalQueue::is_redriven_message) {
            return Box::pin(self.call(events, false)).await;
        }
        self.inner.publish(events).await
    }

    fn can_batch_in_order(&self, event: &Envelope) -> bool {
        self.inner.can_batch_in_order(event)
    }

    async fn publish_in_order(&self, events: &[Envelope]) -> PublishReport {
        if events.iter().any(LocalQueue::is_redriven_message) {
            return Box::pin(self.call(events, true)).await;
        }
        self.inner.publish_in_order(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.inner.check().await
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.inner.provision(mode).await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
