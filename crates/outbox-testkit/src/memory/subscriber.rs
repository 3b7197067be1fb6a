//! An in-memory subscription, for testing consumers without a broker.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outbox_core::wire::Format;
use outbox_core::{
    Decoding, Delivery, Envelope, Event, EventId, Headers, MAX_RECEIVE_BYTES, NewEvent, Origin, SubscribeError,
    Subscriber, Undecodable,
};
use tokio::sync::Notify;

use super::lock;

const IDLE_WAIT: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct State {
    messages: VecDeque<(Headers, Bytes, Origin)>,
    /// A subscriber holds the first messages, so no other may receive any.
    is_held: bool,
    is_down: bool,
}

/// An ordered queue of messages that any number of [`MemorySubscriber`]s share. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct MemoryQueue {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

impl MemoryQueue {
    /// Creates an empty queue.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a new subscriber.
    #[must_use]
    pub fn subscriber(&self) -> MemorySubscriber {
        MemorySubscriber { queue: self.clone(), held: 0, format: Format::Plain, keeps_originals: false }
    }

    /// Adds an event, and returns its envelope, which [`send_envelope`](Self::send_envelope) can send as a duplicate.
    ///
    /// # Panics
    /// If the event's payload cannot be serialized.
    pub fn send(&self, event: &impl Event) -> Envelope {
        let id = event.event_id().unwrap_or_else(|| EventId::from_uuid(uuid::Uuid::now_v7()));
        let envelope = Envelope::new(0, id, NewEvent::copy_of(event).expect("the payload can be serialized"));
        let envelope = envelope.with_created_at(std::time::SystemTime::now());
        self.send_envelope(&envelope);
        envelope
    }

    /// Adds an event as a relay would publish it.
    pub fn send_envelope(&self, event: &Envelope) {
        let message = Format::Plain.render(event, "");
        let system = message.system.iter().map(|(name, value)| (&**name, &**value));
        let headers = system.chain(message.event_headers()).chain([("content-type", &*message.content_type)]);
        self.send_raw(headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), message.body.clone());
    }

    /// Adds any message.
    pub fn send_raw(&self, headers: Headers, body: impl Into<Bytes>) {
        let origin = Origin::new("memory", uuid::Uuid::now_v7().to_string());
        lock(&self.state).messages.push_back((headers, body.into(), origin));
        self.changed.notify_waiters();
    }

    /// Returns the number of messages that have not been acknowledged.
    #[must_use]
    pub fn unacknowledged(&self) -> usize {
        lock(&self.state).messages.len()
    }

    /// Starts or ends an outage, during which receiving and acknowledging fail.
    pub fn set_down(&self, is_down: bool) {
        lock(&self.state).is_down = is_down;
    }
}

/// A [`Subscriber`] of a [`MemoryQueue`]. Dropping it returns its unacknowledged messages to the queue.
#[derive(Debug)]
pub struct MemorySubscriber {
    queue: MemoryQueue,
    held: usize,
    format: Format,
    keeps_originals: bool,
}

impl MemorySubscriber {
    /// Sets the format of the messages. Default [`Format::Plain`], which [`MemoryQueue::send`] writes. CloudEvents
    /// headers start with `ce-`.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    fn decode(&self, (headers, body, origin): (Headers, Bytes, Origin)) -> Delivery {
        let decoded = self.format.read(headers.clone(), body.clone(), "ce-");
        Delivery::keeping(self.keeps_originals, decoded, || Undecodable::new("", headers, body)).with_origin(|| origin)
    }

    fn end_batch(&mut self, acknowledges: bool) -> Result<(), SubscribeError> {
        let (mut state, held) = (lock(&self.queue.state), std::mem::take(&mut self.held));
        state.is_held &= held == 0;
        self.queue.changed.notify_waiters();
        if state.is_down {
            return Err(SubscribeError::new("the in-memory queue is down"));
        }
        state.messages.drain(..if acknowledges { held } else { 0 });
        Ok(())
    }
}

#[async_trait]
impl Subscriber for MemorySubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        if self.held > 0 || lock(&self.queue.state).is_down {
            self.end_batch(false)?;
        }
        let changed = self.queue.changed.notified();
        let is_available = |state: &State| !state.is_held && !state.messages.is_empty();
        if !is_available(&lock(&self.queue.state)) {
            let _ = tokio::time::timeout(IDLE_WAIT, changed).await; // either way, look again
        }
        let mut state = lock(&self.queue.state);
        let mut bytes = 0;
        let fitting = state.messages.iter().take_while(|(_, body, _)| {
            let has_room = bytes < MAX_RECEIVE_BYTES;
            bytes += body.len();
            has_room
        });
        let batch: Vec<_> = fitting.take(if state.is_held { 0 } else { max }).cloned().collect();
        self.held = batch.len();
        state.is_held |= self.held > 0;
        Ok(batch.into_iter().map(|message| self.decode(message)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        if self.held == 0 { Ok(()) } else { self.end_batch(true) }
    }

    async fn close(&mut self) {
        let _ = self.end_batch(false); // closing works during an outage too
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(self.format.clone()))
    }
}

impl Drop for MemorySubscriber {
    fn drop(&mut self) {
        let _ = self.end_batch(false); // as in `close`
    }
}
