//! Decodes a consumer's undecodable messages again, so that a corrected mapping or format reads them.
//!
//! Such a message is stored as it arrived, inside a placeholder event, which the `Interceptor` passes here.
//!
//! - If its aggregate is known, the placeholder waits there like any failed event. It is decoded for each attempt, and
//!   the result is published in its place.
//! - Otherwise it becomes a dead letter. Once an operator has redriven that, it is replaced in the local queue with the
//!   decoded event.

use std::sync::Arc;

use outbox_core::wire::Received;
use outbox_core::{Delivery, Envelope, ErrorKind, NewEvent, Payload, PublishError, StoreError, Undecodable};
use outbox_pg::inbox::HandledType;
use outbox_pg::unstable::{Incoming, LocalQueue};
use serde::de::IgnoredAny;
use sqlx::PgConnection;
use tokio::sync::Mutex;

use super::admission::Gate;
use super::clash::{self, rename};
use super::decoder::Decoded;
use super::decoder::id::derived_id;
use super::gate_choice::{AmbiguousSource, choose_gate};
use super::health::IntakeHealth;
use super::inserter::commit;
use super::pool::Pool;

/// Asks the operator to configure only the source that received the message, and then to redrive it again.
const AMBIGUOUS: &str = "the message's source is unknown, and several sources read it differently; redrive it while \
                         the consumer has only its source";

#[derive(Debug)]
pub(super) struct Redecoder {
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
    pub(super) fn new(gates: Vec<Arc<Gate>>, health: Arc<IntakeHealth>, pool: Arc<Pool>, queue: LocalQueue) -> Self {
        // The connection may lead through a transaction pooler, which rules out named prepared statements.
        let queue = queue.without_named_statements();
        Self { gates, health, pool, queue, connection_lock: Mutex::default() }
    }

    /// Returns the event in a waiting placeholder, or `None` if the source now skips its message.
    pub(super) async fn decode_waiting(&self, placeholder: &Envelope) -> Result<Option<Envelope>, PublishError> {
        let handled_types = {
            let _guard = self.connection_lock.lock().await;
            let mut conn = self.pool.acquire().await.map_err(unavailable)?;
            self.read_handled_types(&mut conn).await.map_err(unavailable)?
        };

        let message = LocalQueue::waiting_message(placeholder);
        match decode_or_skip(&self.gates, message, &handled_types).map(|decoded| decoded.delivery) {
            None => Ok(None),
            Some(Delivery::Undecodable(message)) => Err(PublishError::new(ErrorKind::Rejected, message.reason)),
            Some(Delivery::Event(event)) => Ok(Some(in_place_of(placeholder, event))),
        }
    }

    /// Appends an event that [`decode_waiting`](Self::decode_waiting) has returned to the queue, for another route. The
    /// inbox already has its ID, so it gets a derived one, which also makes a repeated call a duplicate.
    pub(super) async fn queue_again(&self, event: &Envelope) -> Result<(), PublishError> {
        let content =
            NewEvent::new(&event.aggregate_type, &event.aggregate_id, &event.event_type, event.payload.clone());
        let mut received = Received::new(event.event_id, content);
        received.headers.clone_from(&event.headers);
        received.created_at = Some(event.created_at);
        rename(&mut received, derived_id("queued again", &event.event_id.to_string()));
        let decoded = Decoded::from(Delivery::Event(received));

        let _guard = self.connection_lock.lock().await;
        let mut conn = self.pool.acquire().await.map_err(unavailable)?;
        let mut tx = self.queue.begin(&mut conn).await.map_err(unavailable)?;
        self.queue.store_redriven(&mut tx, &[decoded.incoming()]).await.map_err(unavailable)?;
        commit(tx).await.map_err(unavailable)
    }

    /// Replaces the queue's redriven placeholders with their events, oldest first, until `placeholder` is gone.
    ///
    /// A placeholder's true aggregate is unknown until it is decoded, so any earlier one could be its predecessor.
    pub(super) async fn replace_up_to(&self, placeholder: &Envelope) -> Result<(), PublishError> {
        let _guard = self.connection_lock.lock().await;
        loop {
            let mut conn = self.pool.acquire().await.map_err(unavailable)?;
            let handled_types = self.read_handled_types(&mut conn).await.map_err(unavailable)?;

            // This deletes the oldest placeholders, or none if `placeholder` has left the queue.
            let mut tx = self.queue.begin(&mut conn).await.map_err(unavailable)?;
            let messages = self.queue.take_redriven(&mut tx, placeholder).await.map_err(unavailable)?;
            let is_gone = messages.is_empty();
            self.decode_and_store(&mut tx, messages, &handled_types).await.map_err(unavailable)?;
            commit(tx).await.map_err(unavailable)?;

            if is_gone {
                return Ok(());
            }
        }
    }

    /// Reads the event types that any deployed version of the consumer handles. Every gate gives the same answer.
    async fn read_handled_types(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError> {
        self.gates[0].types_of_all_versions(conn).await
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

/// Gives a decoded event the row and the ID of its placeholder, under which the inbox has recorded it.
fn in_place_of(placeholder: &Envelope, mut event: Received) -> Envelope {
    if event.event_id != placeholder.event_id {
        rename(&mut event, placeholder.event_id);
    }

    // As in a row of the queue, valid JSON is marked as such.
    let is_json =
        event.content_type == "application/json" && serde_json::from_slice::<IgnoredAny>(&event.payload).is_ok();

    let mut envelope = placeholder.clone();
    envelope.aggregate_type = event.aggregate_type;
    envelope.aggregate_id = event.aggregate_id;
    envelope.event_type = event.event_type;
    envelope.payload =
        if is_json { Payload::raw_json(event.payload) } else { Payload::bytes(event.payload, event.content_type) };
    envelope.headers = event.headers;
    envelope.created_at = event.created_at.unwrap_or(placeholder.created_at);
    envelope
}

fn unavailable(error: StoreError) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, format!("the local queue is unavailable: {error}"))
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
