//! Gives a consumer's undecodable messages a second try, after an operator has fixed the cause.
//!
//! 1. A message that the consumer cannot decode becomes a dead letter.
//! 2. An operator fixes the mapping and redrives the dead letter. That puts the raw message back into the local queue,
//!    inside a *placeholder* event.
//! 3. The relay offers the placeholder to its route's publisher, like any event.
//! 4. [`Redecoder`] intercepts it, and replaces it in the queue with the decoded event.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{
    Capabilities, Delivery, Envelope, ErrorKind, PublishError, PublishReport, Publisher, Receipt, StoreError,
    Undecodable,
};
use outbox_pg::inbox::{HandledType, Incoming, LocalQueue};
use sqlx::PgConnection;
use tokio::sync::Mutex;

use super::admission::Gate;
use super::clash;
use super::decoder::Decoded;
use super::gate_choice::{AmbiguousSource, choose_gate};
use super::health::IntakeHealth;
use super::inserter::commit;
use super::pool::Pool;
use crate::publishers::method::Method;

/// Asks the operator to configure only the source that received the message, and then to redrive it again.
const AMBIGUOUS: &str = "the message's source is unknown, and several sources read it differently; redrive it while \
                         the consumer has only its source";

/// Wraps a route's publisher and intercepts placeholders.
#[derive(Debug)]
pub(super) struct Redecoder {
    inner: Arc<dyn Publisher>,
    /// One for each source, and at least one.
    gates: Vec<Arc<Gate>>,
    health: Arc<IntakeHealth>,
    pool: Arc<Pool>,
    queue: LocalQueue,
    /// The pool has one connection, and a long wait for it would count as an outage. Concurrent calls therefore wait
    /// for this lock instead.
    connection_lock: Mutex<()>,
}

impl Redecoder {
    pub(super) fn new(
        inner: Arc<dyn Publisher>,
        gates: Vec<Arc<Gate>>,
        health: Arc<IntakeHealth>,
        pool: Arc<Pool>,
        queue: LocalQueue,
    ) -> Self {
        // The connection may lead through a transaction pooler, which rules out named prepared statements.
        let queue = queue.without_named_statements();
        Self { inner, gates, health, pool, queue, connection_lock: Mutex::default() }
    }

    /// Replaces the queue's placeholders with their events, oldest first, until `placeholder` is gone.
    ///
    /// A placeholder's true aggregate is unknown until it is decoded, so any earlier one could be its predecessor.
    async fn replace_up_to(&self, placeholder: &Envelope) -> Result<(), StoreError> {
        let _guard = self.connection_lock.lock().await;
        loop {
            match self.replace_oldest(placeholder).await? {
                Step::ReplacedSome => {}
                Step::PlaceholderGone => return Ok(()),
            }
        }
    }

    /// Replaces the oldest placeholders with their events in one transaction, unless `placeholder` is already gone.
    async fn replace_oldest(&self, placeholder: &Envelope) -> Result<Step, StoreError> {
        let mut conn = self.pool.acquire().await?;
        let handled_types = self.read_handled_types(&mut conn).await?;

        let mut tx = self.queue.begin(&mut conn).await?;
        let messages = self.take_oldest_while_present(&mut tx, placeholder).await?;
        let step = if messages.is_empty() { Step::PlaceholderGone } else { Step::ReplacedSome };
        self.decode_and_store(&mut tx, messages, &handled_types).await?;

        commit(tx).await?;
        Ok(step)
    }

    /// Reads the event types that any deployed version of the consumer handles. Every gate gives the same answer.
    async fn read_handled_types(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError> {
        self.gates[0].types_of_all_versions(conn).await
    }

    /// Deletes the oldest placeholders and returns their messages. Takes none if `placeholder` has left the queue.
    async fn take_oldest_while_present(
        &self,
        tx: &mut PgConnection,
        placeholder: &Envelope,
    ) -> Result<Vec<Undecodable>, StoreError> {
        self.queue.take_redriven(tx, placeholder).await
    }

    /// Decodes the messages of deleted placeholders, and stores the results in the queue.
    async fn decode_and_store(
        &self,
        tx: &mut PgConnection,
        messages: Vec<Undecodable>,
        handled_types: &[HandledType],
    ) -> Result<(), StoreError> {
        let mut decoded: Vec<Decoded> =
            messages.into_iter().filter_map(|message| decode_or_skip(&self.gates, message, handled_types)).collect();

        // As on receipt, different events that have the same ID get distinct ones. Operators hear of the first case.
        let first_clash = clash::deduplicate(&self.queue, tx, &mut decoded).await?;
        if let Some(clash) = first_clash {
            self.health.report_clash_in_redrive(clash);
        }

        let incoming: Vec<Incoming<'_>> = decoded.iter().map(Decoded::incoming).collect();
        self.queue.store_redriven(tx, &incoming).await?;
        Ok(())
    }

    /// Replaces the placeholders of a batch, and publishes its other events.
    ///
    /// Each placeholder is an aggregate of its own, so taking them out of a batch reorders nothing.
    async fn replace_placeholders_and_publish_rest(&self, events: &[Envelope], method: Method) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let mut others = Vec::new();
        let mut other_indexes = Vec::new();

        for (index, event) in events.iter().enumerate() {
            if is_placeholder(event) {
                // A placeholder is done once it is replaced. Its event is a new row, which the relay publishes later.
                // The future is large, so it is kept on the heap, here and in the callers.
                let replaced = Box::pin(self.replace_up_to(event)).await;
                report.set(index, replaced.map(|()| Receipt::confirmed()).map_err(unavailable));
            } else {
                others.push(event.clone());
                other_indexes.push(index);
            }
        }

        report.merge(&other_indexes, method.call(&*self.inner, &others).await);
        report
    }
}

/// What one transaction has done for a placeholder.
enum Step {
    /// It has replaced the oldest placeholders, which may or may not include this one.
    ReplacedSome,
    /// It has found the placeholder gone, and replaced nothing.
    PlaceholderGone,
}

/// Decodes a message as its own source does. If that source is uncertain, the message stays undecodable. Returns `None`
/// if the source skips it.
fn decode_or_skip(gates: &[Arc<Gate>], mut message: Undecodable, handled_types: &[HandledType]) -> Option<Decoded> {
    match choose_gate(gates, &message) {
        Ok(gate) => gate.decode_raw_or_skip(message, handled_types),
        Err(AmbiguousSource) => {
            message.reason = AMBIGUOUS.to_owned();
            Some(Decoded::from(Delivery::Undecodable(message)))
        }
    }
}

fn is_placeholder(event: &Envelope) -> bool {
    LocalQueue::is_redriven_message(event)
}

fn unavailable(error: StoreError) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the local queue is unavailable: {error}"))
}

#[async_trait]
impl Publisher for Redecoder {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.inner)
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.inner.topic(event)
    }

    fn destination_topics(&self, event: &Envelope) -> Vec<String> {
        self.inner.destination_topics(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if events.iter().any(is_placeholder) {
            return Box::pin(self.replace_placeholders_and_publish_rest(events, Method::Publish)).await;
        }
        self.inner.publish(events).await
    }

    fn can_batch_in_order(&self, event: &Envelope) -> bool {
        self.inner.can_batch_in_order(event)
    }

    async fn publish_in_order(&self, events: &[Envelope]) -> PublishReport {
        if events.iter().any(is_placeholder) {
            return Box::pin(self.replace_placeholders_and_publish_rest(events, Method::PublishInOrder)).await;
        }
        self.inner.publish_in_order(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.inner.check().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::mapping::{Field, MessageMapping};
    use outbox_core::wire::Format;
    use outbox_core::{Decoding, Headers, Origin};

    use super::super::decoder::Decoder;
    use super::*;

    #[test]
    fn message_is_decoded_by_its_own_source_or_stays_dead() {
        let gates = ["a", "b"].map(|name| {
            let mapping = MessageMapping::default().with_event_type(Field::path([name])).with_unordered(true);
            let mut decoding = Decoding::new(Format::Plain);
            decoding.mapping = Some(Box::new(mapping));
            let decoder = Decoder::new(Some(format!("topic `{name}`")), Some(decoding), None);
            Arc::new(Gate { decoder, admission: None })
        });
        let both = r#"{"a": "first", "b": "second"}"#;
        for (subscription, topic, body, expected) in [
            (Some("topic `b`"), "a", both, "second"),
            (Some("topic `a`"), "c", r#"{"b": 1}"#, "`mapping.event_type` has no value: the body has no `a`"),
            (Some("topic `b,c`"), "b", both, "second"),
            (None, "a", both, "first"),
            (None, "c", r#"{"b": "second"}"#, "second"),
            (None, "c", both, AMBIGUOUS),
        ] {
            let mut message = Undecodable::new("", Headers::new(), body.into());
            message.origin = Origin::new(topic, "1");
            message.origin.subscription = subscription.map(str::to_owned);
            let outcome = match decode_or_skip(&gates, message, &[]).unwrap().delivery {
                Delivery::Event(event) => event.event_type,
                Delivery::Undecodable(message) => message.reason,
            };
            assert_eq!(outcome, expected, "{subscription:?} {topic} {body}");
        }
    }
}
