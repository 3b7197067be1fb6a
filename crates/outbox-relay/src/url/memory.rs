//! `memory:` URLs, which join publishers to subscribers within one Tokio runtime.
//!
//! Publishers and subscribers with the same URL share a [`Channel`]. A publisher sends each batch to every subscriber
//! of the channel, and waits. A subscriber hands the batch out in parts through `receive`, and confirms it to the
//! publisher once all parts are acknowledged.
//!
//! No event depends on memory alone: the publisher reports success only after every subscriber has confirmed the batch.
//! Until then the events stay in the outbox, and the relay sends them again after a failure.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use outbox_core::wire::{Format, Received};
use outbox_core::{
    Capabilities, Decoding, Delivery, Envelope, ErrorKind, MAX_RECEIVE_BYTES, NewEvent, PublishError, PublishReport,
    Publisher, Receipt, SubscribeError, Subscriber,
};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// How long a publisher waits for the subscribers. It is below a route's default `publish_timeout`.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `receive` waits for a message. It is short, because a test waits this long to learn that none is left.
const RECEIVE_WAIT: Duration = Duration::from_millis(25);

/// The channels of all runtimes in the process. A channel is dropped with its last publisher or subscriber.
static CHANNELS: Mutex<Vec<Weak<Channel>>> = Mutex::new(Vec::new());

/// Hands each batch to every subscriber of its URL.
#[derive(Debug)]
pub(super) struct MemoryPublisher {
    channel: Arc<Channel>,
    is_closed: AtomicBool,
}

impl MemoryPublisher {
    pub(super) fn new(name: &str) -> Self {
        Self { channel: Channel::open(name), is_closed: AtomicBool::new(false) }
    }

    /// Returns the senders to all subscribers, or the reason why events cannot be delivered now.
    fn ready_subscribers(&self) -> Result<Vec<mpsc::Sender<Batch>>, PublishError> {
        let senders = self.channel.subscribers.lock().clone();
        let url = self.describe();

        if self.is_closed.load(Relaxed) {
            Err(PublishError::new(ErrorKind::Unavailable, "the publisher is closed"))
        } else if senders.is_empty() {
            let detail = format!("{url} has no subscriber in this Tokio runtime; add a consumer, or use `stdout:`");
            Err(PublishError::new(ErrorKind::Misconfigured, detail))
        } else if senders.iter().any(mpsc::Sender::is_closed) {
            Err(PublishError::new(ErrorKind::Unavailable, format!("a subscriber of {url} has stopped")))
        } else {
            Ok(senders)
        }
    }

    async fn send(&self, events: &[Envelope]) -> Result<(), PublishError> {
        let events: VecDeque<Received> = events.iter().map(received).collect();
        let hand_overs = self.ready_subscribers()?.into_iter().map(|subscriber| hand_over(subscriber, &events));

        match timeout(CONFIRM_TIMEOUT, try_join_all(hand_overs)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(SubscriberStopped)) | Err(_) => {
                let detail = format!("a subscriber of {} has not stored the event", self.describe());
                Err(PublishError::new(ErrorKind::Unconfirmed, detail))
            }
        }
    }
}

struct SubscriberStopped;

/// Sends the events to one subscriber, and waits until it has acknowledged all of them.
async fn hand_over(subscriber: mpsc::Sender<Batch>, events: &VecDeque<Received>) -> Result<(), SubscriberStopped> {
    let (ack_tx, ack_rx) = oneshot::channel();
    subscriber.send(Batch { events: events.clone(), ack_tx }).await.map_err(|_| SubscriberStopped)?;
    ack_rx.await.map_err(|_| SubscriberStopped)
}

/// Converts a published event to the form in which a subscriber receives it.
fn received(event: &Envelope) -> Received {
    let Envelope { aggregate_type, aggregate_id, event_type, payload, .. } = event.clone();
    let mut received = Received::new(event.event_id, NewEvent::new(aggregate_type, aggregate_id, event_type, payload));
    received.headers.clone_from(&event.headers);
    received.created_at = Some(event.created_at);
    received
}

#[async_trait]
impl Publisher for MemoryPublisher {
    fn describe(&self) -> String {
        format!("`memory:{}`", self.channel.name)
    }

    fn address(&self) -> Option<String> {
        Some(format!("memory {}", self.channel.name))
    }

    fn capabilities(&self) -> Capabilities {
        // It promises nothing, such as deduplication, except that a batch arrives in order.
        Capabilities::CAUTIOUS.keeping_order_in_batch()
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("memory")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        // An empty batch needs no subscriber, and its report has no outcomes.
        if events.is_empty() {
            return PublishReport::unfilled(0);
        }

        match self.send(events).await {
            Ok(()) => events.iter().map(|_| Ok(Receipt::confirmed())).collect(),
            Err(error) => PublishReport::all_failed(events.len(), &error),
        }
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.ready_subscribers().map(drop)
    }

    async fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }
}

/// Receives every event that is published to its URL.
#[derive(Debug)]
pub(super) struct MemorySubscriber {
    /// Keeps the channel registered, so that a later publisher finds this subscriber.
    _channel: Arc<Channel>,
    batches: mpsc::Receiver<Batch>,
    /// The batch that is being handed out. `acknowledge` removes events from its front.
    current: Option<Batch>,
    /// How many events of the current batch the last `receive` returned.
    returned: usize,
}

impl MemorySubscriber {
    pub(super) fn new(name: &str) -> Self {
        let channel = Channel::open(name);
        let (sender, batches) = mpsc::channel(1);
        channel.add_subscriber(sender);

        Self { _channel: channel, batches, current: None, returned: 0 }
    }
}

#[async_trait]
impl Subscriber for MemorySubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        let batch = match &mut self.current {
            Some(batch) => batch,
            None => {
                let Ok(next) = timeout(RECEIVE_WAIT, self.batches.recv()).await else { return Ok(Vec::new()) };
                self.current.insert(next.ok_or_else(|| SubscribeError::new("the subscriber is closed"))?)
            }
        };

        let mut deliveries = Vec::new();
        let mut bytes = 0;
        for event in batch.events.iter().take(max) {
            if bytes >= MAX_RECEIVE_BYTES {
                break;
            }
            bytes += event.payload.len();
            deliveries.push(Delivery::Event(event.clone()));
        }

        self.returned = deliveries.len();
        Ok(deliveries)
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        if let Some(batch) = &mut self.current {
            let returned = std::mem::take(&mut self.returned);
            batch.events.drain(..returned);
        }

        if let Some(batch) = self.current.take_if(|batch| batch.events.is_empty()) {
            // This fails if the publisher has stopped waiting. That is harmless, because it then sends the events
            // again.
            let _ = batch.ack_tx.send(());
        }
        Ok(())
    }

    async fn close(&mut self) {
        self.batches.close();
        self.current = None;
        // Drop the waiting batches, so that their publishers fail at once.
        while self.batches.try_recv().is_ok() {}
    }

    fn decoding(&self) -> Option<Decoding> {
        Some(Decoding::new(Format::Plain))
    }
}

/// The subscribers of one URL. It exists as long as any of its publishers or subscribers does.
#[derive(Debug)]
struct Channel {
    /// Tests that run in parallel each have their own runtime, and must not receive each other's events.
    runtime: Option<Id>,
    name: String,
    /// The sender to each subscriber. A stopped subscriber's sender stays in the list, which makes publishing fail
    /// until a new subscriber replaces it. If it were removed, a restarting consumer would miss events.
    subscribers: Mutex<Vec<mpsc::Sender<Batch>>>,
}

impl Channel {
    /// Returns the current runtime's channel with this name, which is created if it does not exist.
    fn open(name: &str) -> Arc<Self> {
        let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
        let mut channels = CHANNELS.lock();
        channels.retain(|channel| channel.strong_count() > 0);

        for channel in channels.iter().filter_map(Weak::upgrade) {
            if channel.runtime == runtime && channel.name == name {
                return channel;
            }
        }

        let channel = Arc::new(Self { runtime, name: name.to_owned(), subscribers: Mutex::default() });
        channels.push(Arc::downgrade(&channel));
        channel
    }

    /// Adds a subscriber, in place of a stopped one if there is any.
    fn add_subscriber(&self, sender: mpsc::Sender<Batch>) {
        let mut subscribers = self.subscribers.lock();
        match subscribers.iter_mut().find(|subscriber| subscriber.is_closed()) {
            Some(stopped) => *stopped = sender,
            None => subscribers.push(sender),
        }
    }
}

/// The events of one publish call that a subscriber has not acknowledged yet.
#[derive(Debug)]
struct Batch {
    events: VecDeque<Received>,
    /// Tells the publisher that all events are acknowledged.
    ack_tx: oneshot::Sender<()>,
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use outbox_core::Payload;

    use super::*;
    use crate::url::{publisher, subscriber};

    fn events(count: i64) -> Vec<Envelope> {
        let event = NewEvent::new("order", "1", "placed", Payload::raw_json("{}")).with_header("tenant", "acme");
        (0..count).map(|id| Envelope::new(id, uuid::Uuid::now_v7().into(), event.clone())).collect()
    }

    fn kind(report: PublishReport) -> Result<(), ErrorKind> {
        let events = report.len();
        report.into_outcomes(events).remove(0).map(drop).map_err(|error| error.kind())
    }

    #[tokio::test(start_paused = true)]
    async fn batch_is_confirmed_once_every_subscriber_has_acknowledged_it() {
        let (publisher, events) = (publisher("memory:").unwrap(), events(3));
        let mut subscribers = [subscriber("memory:").unwrap(), subscriber("memory://").unwrap()];
        let mut other = subscriber("memory:other").unwrap();
        let mut publishing = publisher.publish(&events);
        for subscriber in &mut subscribers {
            for part in events.chunks(2) {
                assert!((&mut publishing).now_or_never().is_none());
                let expected: Vec<_> = part.iter().map(received).map(Delivery::Event).collect();
                assert_eq!(subscriber.receive(2).await.unwrap(), expected);
                assert_eq!(subscriber.receive(2).await.unwrap(), expected, "they are not acknowledged yet");
                subscriber.acknowledge().await.unwrap();
            }
        }
        assert_eq!(kind(publishing.await), Ok(()));
        assert_eq!(other.receive(10).await.unwrap(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn missing_stopped_or_stuck_subscriber_is_never_a_success() {
        let (publisher, events) = (publisher("memory:").unwrap(), events(1));
        assert_eq!(kind(publisher.publish(&events).await), Err(ErrorKind::Misconfigured));
        let (_first, second) = (subscriber("memory:").unwrap(), subscriber("memory:").unwrap());
        assert_eq!(kind(publisher.publish(&events).await), Err(ErrorKind::Unconfirmed));
        drop(second);
        assert_eq!(kind(publisher.publish(&events).await), Err(ErrorKind::Unavailable));
        let _replacement = subscriber("memory:").unwrap();
        publisher.check().await.unwrap();
    }

    #[test]
    fn runtimes_do_not_share_a_url() {
        let [one, other] = [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        let _subscriber = one.block_on(async { subscriber("memory:").unwrap() });
        let has_subscriber = async || publisher("memory:").unwrap().check().await.is_ok();
        assert!(one.block_on(has_subscriber()) && !other.block_on(has_subscriber()));
    }
}
