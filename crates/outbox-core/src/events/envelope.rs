//! Committed events, as seen by the relay.

use std::time::SystemTime;

use crate::events::headers::find_header;
use crate::events::send_key::{Parts, SendScope};
use crate::{EventId, Headers, NewEvent, Payload, SendKey};

/// An estimate of the memory that a header takes in addition to its name and value.
const HEADER_OVERHEAD_BYTES: usize = 64;

/// A committed event on its way to a broker.
///
/// Stores build envelopes from rows. To test a publisher or handler, build one directly:
///
/// ```
/// use outbox_core::{Envelope, EventId, NewEvent, Payload};
///
/// let placed = NewEvent::new("order", "42", "order.placed", Payload::raw_json("{}"));
/// let id: EventId = "0190a6e4-0000-7000-8000-000000000001".parse()?;
/// assert_eq!(Envelope::new(1, id, placed).event_type, "order.placed");
/// # Ok::<(), uuid::Error>(())
/// ```
#[derive(Debug, Clone, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The row ID, which increases with each insert and determines order. Not exposed to consumers as an ID.
    pub id: i64,
    /// The event ID, identical in every delivery.
    pub event_id: EventId,
    /// The entity type.
    pub aggregate_type: String,
    /// The entity ID, used as the message key on partitioned brokers.
    pub aggregate_id: String,
    /// The event type.
    pub event_type: String,
    /// The body, byte for byte as it was written.
    pub payload: Payload,
    /// The event's own headers.
    pub headers: Headers,
    /// Start time of the inserting transaction, by the database clock. Do not use it for ordering.
    pub created_at: SystemTime,
    /// The number of this attempt, from 1. A failure that uses no attempt, such as an outage, does not raise it.
    pub attempt: u32,
    /// What the publish call that has this event requires. The relay sets it; read it with [`BatchOrder::of`].
    pub batch_order: BatchOrder,
    /// The names of the headers that a message template has set. Empty in a stored event.
    pub(crate) route_headers: Vec<String>,
    pub(crate) send_scope: SendScope,
}

impl Envelope {
    /// Creates an envelope. `event_id` overrides any ID set on the event. The creation time is the Unix epoch unless
    /// set with [`with_created_at`](Self::with_created_at). Use [`NewEvent::copy_of`] to convert other event types.
    #[must_use]
    pub fn new(id: i64, event_id: EventId, event: NewEvent) -> Self {
        let NewEvent { aggregate_type, aggregate_id, event_type, payload, headers, event_id: _ } = event;

        Self {
            id,
            event_id,
            aggregate_type,
            aggregate_id,
            event_type,
            payload,
            headers,
            created_at: SystemTime::UNIX_EPOCH,
            attempt: 1,
            batch_order: BatchOrder::Any,
            route_headers: Vec::new(),
            send_scope: SendScope::default(),
        }
    }

    /// Replaces the payload.
    #[must_use]
    pub fn with_payload(mut self, payload: Payload) -> Self {
        self.payload = payload;
        self
    }

    /// Replaces the headers.
    #[must_use]
    pub fn with_headers(mut self, headers: Headers) -> Self {
        self.headers = headers;
        self
    }

    /// Sets when the inserting transaction began.
    #[must_use]
    pub const fn with_created_at(mut self, time: SystemTime) -> Self {
        self.created_at = time;
        self
    }

    /// Returns the key by which a broker may deduplicate this event. `topic` is the subject, stream, queue or topic that
    /// it is sent to.
    #[must_use]
    pub fn send_key(&self, topic: &str) -> SendKey {
        SendKey::new(&Parts {
            scope: self.send_scope,
            row_id: self.id,
            event_id: self.event_id.as_uuid(),
            created_at: self.created_at,
            names: [&self.aggregate_type, &self.aggregate_id, &self.event_type, topic],
        })
    }

    /// Makes the event's [send keys](Self::send_key) depend on `name` too, which must be the same in every attempt.
    ///
    /// A store adds the name of its outbox. A publisher that sends one event several times, as a fan-out does, adds a
    /// different name to each copy.
    pub fn add_send_scope(&mut self, name: &str) {
        self.send_scope = self.send_scope.with(name);
    }

    /// Looks up a header case-insensitively, preferring an exact match.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name).map(|(_, value)| value.as_str())
    }

    /// Deserializes the payload as JSON, regardless of its content type.
    ///
    /// # Errors
    /// Fails if the payload is not JSON or does not match `T`. The error may quote values from the payload.
    pub fn json<'a, T: serde::Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.payload.data())
    }

    /// Returns the size in bytes counted against memory and batch limits: names, content type, headers, payload and the
    /// struct itself.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let names = self.aggregate_type.len() + self.aggregate_id.len() + self.event_type.len();
        let content_type = match &self.payload {
            Payload::Bytes { content_type: Some(text), .. } | Payload::TypedJson { content_type: text, .. } => {
                text.len()
            }
            _ => 0,
        };
        let headers: usize =
            self.headers.iter().map(|(name, value)| name.len() + value.len() + HEADER_OVERHEAD_BYTES).sum();

        size_of::<Self>() + names + content_type + headers + self.payload.data().len()
    }
}

/// Ignores [`attempt`](Envelope::attempt) and `batch_order`, so all deliveries of an event are equal.
impl PartialEq for Envelope {
    fn eq(&self, other: &Self) -> bool {
        // The pattern names every field, so that a new one cannot be forgotten here.
        let Self {
            id,
            event_id,
            aggregate_type,
            aggregate_id,
            event_type,
            payload,
            headers,
            created_at,
            attempt: _,
            batch_order: _,
            route_headers: _,
            send_scope: _,
        } = self;

        *id == other.id
            && *event_id == other.event_id
            && *created_at == other.created_at
            && *aggregate_type == other.aggregate_type
            && *aggregate_id == other.aggregate_id
            && *event_type == other.event_type
            && *payload == other.payload
            && *headers == other.headers
    }
}

/// The order in which the events of a batch must be stored.
///
/// It travels in [`Envelope::batch_order`], so it reaches the publisher through wrappers that copy or filter events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchOrder {
    /// No event depends on another.
    Any,
    /// The batch is ordered, and the broker must store a prefix of each aggregate's events: never a later one without
    /// all earlier ones, whatever fails. If the publisher cannot ensure that for an event, it
    /// [defers](crate::PublishError::deferred) it.
    PerAggregate,
}

impl BatchOrder {
    /// Returns the order that these events require.
    #[must_use]
    pub fn of(events: &[Envelope]) -> Self {
        let is_ordered = events.iter().any(|event| event.batch_order == Self::PerAggregate);
        if is_ordered { Self::PerAggregate } else { Self::Any }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::{Duration, SystemTime};

    use super::*;

    /// Returns the key of an event after a change.
    fn key_after(change: impl FnOnce(&mut Envelope)) -> SendKey {
        let placed = NewEvent::new("order", "42", "placed", Payload::raw_json("1"));
        let mut event = Envelope::new(7, uuid::Uuid::nil().into(), placed);
        event.add_send_scope("outbox");
        change(&mut event);
        event.send_key("orders")
    }

    #[test]
    fn send_key_is_the_same_in_every_attempt_and_version() {
        let retried = key_after(|event| {
            event.attempt = 2;
            event.payload = Payload::raw_json("2");
            event.headers.insert("traceparent".to_owned(), "new".to_owned());
        });
        assert_eq!(retried, key_after(|_| ()));
        assert_eq!(retried.to_string(), "ff139527-d5c8-8878-952c-44a168af15b2");
    }

    #[test]
    fn send_key_differs_for_any_other_send() {
        let keys = [
            key_after(|_| ()),
            key_after(|event| event.id += 1),
            key_after(|event| event.event_id = uuid::Uuid::max().into()),
            key_after(|event| event.created_at += Duration::from_micros(1)),
            key_after(|event| event.created_at -= Duration::from_micros(1)),
            key_after(|event| event.aggregate_type.push('4')),
            key_after(|event| event.aggregate_id.insert(0, '4')),
            key_after(|event| event.event_type.push('s')),
            key_after(|event| event.add_send_scope("a")),
            key_after(|event| event.add_send_scope("b")),
        ];
        assert_eq!(HashSet::from(keys).len(), keys.len());
    }

    #[test]
    fn size_counts_every_variable_length_field() {
        let envelope = |text: &str, payload: Payload| Envelope {
            id: 1,
            event_id: EventId::from_uuid(uuid::Uuid::nil()),
            aggregate_type: text.to_owned(),
            aggregate_id: text.to_owned(),
            event_type: text.to_owned(),
            payload,
            headers: [(text.to_owned(), text.to_owned())].into(),
            created_at: SystemTime::UNIX_EPOCH,
            attempt: 1,
            batch_order: BatchOrder::Any,
            route_headers: Vec::new(),
            send_scope: SendScope::default(),
        };
        let empty = envelope("", Payload::bytes("", "")).bytes();
        assert_eq!(envelope("x", Payload::bytes("y", "z")).bytes(), empty + 7);
        assert_eq!(envelope("x", Payload::raw_json("y")).bytes(), empty + 6);
    }
}
