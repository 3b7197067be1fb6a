//! The conformance suite for [`Subscriber`]s. Implement [`Subscription`], then run each check on a new, empty one.

use std::collections::{BTreeMap, HashSet};
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::wire::Received;
use outbox_core::{
    Coverage, Delivery, Envelope, EventId, Headers, MAX_RECEIVE_BYTES, NewEvent, Payload, Position, Progress,
    Subscriber, Undecodable,
};
use outbox_services::process::HANG_GUARD;
use tokio::time::{sleep, timeout};

use crate::history::History;
use crate::memory::{MemoryLog, MemoryQueue};

/// The pause before a check repeats a call.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

const AGGREGATES: i64 = 4;

/// An empty, order-preserving subscription on the broker under test.
#[async_trait]
pub trait Subscription: Send + Sync {
    /// Publishes events of different aggregates in the plain format, and returns once the broker has them.
    async fn publish(&self, events: &[Envelope]);

    /// Publishes a message without the outbox's headers.
    async fn publish_raw(&self, body: &str);

    /// Publishes a message with exactly these headers, in this order, as another client would.
    async fn publish_with_headers(&self, headers: &[(&str, &[u8])], body: &str);

    /// Whether a message can have several headers of one name. Default `true`.
    fn has_repeated_headers(&self) -> bool {
        true
    }

    /// Whether a header's value can be any bytes. Default `true`.
    fn has_binary_headers(&self) -> bool {
        true
    }

    /// Publishes messages with the body `odd`, each with bytes that another client can send and this one may not expect,
    /// such as a header that is not UTF-8. Returns their number. The default publishes one plain message.
    async fn publish_odd(&self) -> usize {
        self.publish_raw("odd").await;
        1
    }

    /// Deletes every message, as the broker's retention would. Returns `false`, the default, if the subscriber cannot
    /// notice that.
    async fn delete_all(&self) -> bool {
        false
    }

    /// Deletes the stream, topic or queue, and creates an empty one. Returns `false`, the default, if it cannot.
    async fn recreate(&self) -> bool {
        false
    }

    /// Returns another subscriber, with a short takeover time.
    fn subscriber(&self) -> Box<dyn Subscriber>;
}

#[async_trait]
impl Subscription for MemoryQueue {
    async fn publish(&self, events: &[Envelope]) {
        events.iter().for_each(|event| self.send_envelope(event));
    }

    async fn publish_raw(&self, body: &str) {
        self.send_raw(Headers::new(), body.to_owned());
    }

    async fn publish_with_headers(&self, headers: &[(&str, &[u8])], body: &str) {
        let text = headers.iter().map(|&(name, value)| (name.to_owned(), String::from_utf8_lossy(value).into_owned()));
        self.send_raw(text.collect(), body.to_owned());
    }

    fn has_repeated_headers(&self) -> bool {
        false
    }

    fn has_binary_headers(&self) -> bool {
        false
    }

    fn subscriber(&self) -> Box<dyn Subscriber> {
        Box::new(Self::subscriber(self))
    }
}

#[async_trait]
impl Subscription for MemoryLog {
    async fn publish(&self, events: &[Envelope]) {
        for event in events {
            let new =
                NewEvent::new(&*event.aggregate_type, &*event.aggregate_id, &*event.event_type, event.payload.clone());
            self.append(0, Delivery::Event(Received::new(event.event_id, new)));
        }
    }

    async fn publish_raw(&self, body: &str) {
        self.append(0, Delivery::Undecodable(Undecodable::new("raw", BTreeMap::new(), body.to_owned().into())));
    }

    async fn publish_with_headers(&self, headers: &[(&str, &[u8])], body: &str) {
        self.append(0, Delivery::Undecodable(Undecodable::from_raw(headers.iter().copied(), body.to_owned().into())));
    }

    async fn delete_all(&self) -> bool {
        self.retain(0);
        true
    }

    async fn recreate(&self) -> bool {
        Self::recreate(self);
        true
    }

    fn subscriber(&self) -> Box<dyn Subscriber> {
        Self::subscriber(self, false)
    }
}

/// The published events, and the order in which consumers would have stored them.
#[derive(Debug, Default)]
struct Ledger {
    history: History,
    published: i64,
    stored: Vec<EventId>,
}

async fn publish(subscription: &dyn Subscription, ledger: &Mutex<Ledger>, rounds: usize) -> Vec<Envelope> {
    let mut all = Vec::new();
    for _ in 0..rounds {
        let next = |aggregate: i64| {
            let mut ledger = ledger.lock().expect("no check has panicked");
            ledger.published += 1;
            let (place, id) = (ledger.published, EventId::from_uuid(uuid::Uuid::now_v7()));
            ledger.history.committed(id, &aggregate.to_string(), place);
            let event =
                NewEvent::new("order", aggregate.to_string(), "changed", Payload::raw_json(format!("[{place}]")));
            Envelope::new(place, id, event.with_header("tenant", "zoë & co"))
        };
        let events: Vec<Envelope> = (0..AGGREGATES).map(next).collect();
        subscription.publish(&events).await;
        all.extend(events);
    }
    all
}

/// Receives until there is a batch. Errors are allowed, for example while a previous subscriber is still registered.
async fn next_batch(subscriber: &mut dyn Subscriber, max: usize) -> Vec<Delivery> {
    loop {
        match subscriber.receive(max).await {
            Ok(batch) if batch.is_empty() => {}
            Ok(batch) => {
                assert!(batch.len() <= max, "{} messages, but at most {max} were requested", batch.len());
                return batch;
            }
            Err(error) => {
                println!("receive: {error}");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Returns whether the batch is acknowledged. Otherwise it may be delivered again, as when a slow machine lets the
/// subscriber's short takeover time pass.
async fn acknowledge(subscriber: &mut dyn Subscriber) -> bool {
    subscriber.acknowledge().await.inspect_err(|error| println!("acknowledge: {error}")).is_ok()
}

/// Asks for the progress until the broker answers.
async fn progress(subscriber: &mut dyn Subscriber) -> Progress {
    loop {
        match subscriber.progress().await {
            Ok(progress) => return progress,
            Err(error) => println!("progress: {error}"),
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Stores and acknowledges batches until `events` distinct events are stored.
async fn consume(subscriber: &mut dyn Subscriber, ledger: &Mutex<Ledger>, events: usize) {
    while ledger.lock().expect("no check has panicked").stored.iter().collect::<HashSet<_>>().len() < events {
        let batch = next_batch(subscriber, 7).await;
        // A real consumer takes time to store a batch, during which another subscriber could overtake it.
        sleep(Duration::from_millis(5)).await;
        ledger.lock().expect("no check has panicked").stored.extend(batch.iter().map(|delivery| match delivery {
            Delivery::Event(event) => event.event_id,
            Delivery::Undecodable(message) => panic!("{message:?}"),
        }));
        acknowledge(subscriber).await;
    }
}

async fn judged(check: impl AsyncFnOnce(&Mutex<Ledger>)) {
    let ledger = Mutex::default();
    timeout(HANG_GUARD, check(&ledger)).await.expect("the check finishes in time");
    let Ledger { history, stored, .. } = ledger.into_inner().expect("no check has panicked");
    let verdict = history.judge(stored);
    assert!(verdict.holds(), "{verdict:?}");
}

/// Events arrive unchanged, an undecodable message is returned as such, and neither returns once acknowledged.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn acknowledged_messages_arrive_once_and_unchanged(subscription: &dyn Subscription) {
    judged(async |ledger| {
        let mut subscriber = subscription.subscriber();
        let mut receipts = Receipts::default();
        let mut sent = publish(subscription, ledger, 1).await;
        subscription.publish_raw("not an event").await;
        receipts.receive(&mut *subscriber, &sent, ledger).await;
        subscriber.close().await;
        subscriber.close().await;

        sent.extend(publish(subscription, ledger, 1).await);
        receipts.receive(&mut *subscription.subscriber(), &sent, ledger).await;
        assert!(!receipts.acknowledged.is_empty(), "every acknowledgement failed");
    })
    .await;
}

/// The IDs of the messages that subscribers have returned. `None` stands for the one message that is not an event.
#[derive(Debug, Default)]
struct Receipts {
    received: HashSet<Option<EventId>>,
    acknowledged: HashSet<Option<EventId>>,
}

impl Receipts {
    /// Receives until the `sent` events and the other message have arrived. None may return once it is acknowledged.
    async fn receive(&mut self, subscriber: &mut dyn Subscriber, sent: &[Envelope], ledger: &Mutex<Ledger>) {
        while self.received.len() <= sent.len() {
            let batch = next_batch(subscriber, 2).await;
            let is_acknowledged = acknowledge(subscriber).await;
            for delivery in batch {
                let id = assert_unchanged(delivery, sent);
                assert!(!self.acknowledged.contains(&id), "an acknowledged message has returned: {id:?}");

                self.received.insert(id);
                if is_acknowledged {
                    self.acknowledged.insert(id);
                }
                ledger.lock().expect("no check has panicked").stored.extend(id);
            }
        }
    }
}

/// Compares a message with the one that was published, and returns its ID if it is an event.
fn assert_unchanged(delivery: Delivery, sent: &[Envelope]) -> Option<EventId> {
    let event = match delivery {
        Delivery::Event(event) => event,
        Delivery::Undecodable(message) => {
            assert!(message.body == "not an event" && message.reason.contains("event-id"), "{message:?}");
            return None;
        }
    };

    let original = sent.iter().find(|sent| sent.event_id == event.event_id).expect("the event was published");
    assert_eq!((&event.payload, &event.aggregate_id), (original.payload.data(), &original.aggregate_id));
    assert_eq!((&*event.event_type, event.header("tenant")), ("changed", Some("zoë & co")));
    Some(event.event_id)
}

/// Returns the headers of the plain format, with a fixed event ID.
fn plain_headers(aggregate_id: &'static str, event_type: &'static str) -> Vec<(&'static str, &'static [u8])> {
    let headers = [
        ("event-id", "0190a6e4-0000-7000-8000-000000000001"),
        ("event-type", event_type),
        ("aggregate-type", "order"),
        ("aggregate-id", aggregate_id),
        ("created-at", "2024-02-29T23:59:59.999999Z"),
    ];
    headers.map(|(name, value)| (name, value.as_bytes())).to_vec()
}

/// Receives and acknowledges until messages with `count` different bodies have arrived. Returns them by their bodies.
async fn receive_by_body(subscription: &dyn Subscription, count: usize) -> BTreeMap<Vec<u8>, Delivery> {
    let receiving = async {
        let mut subscriber = subscription.subscriber();
        let mut arrived = BTreeMap::new();
        while arrived.len() < count {
            for delivery in next_batch(&mut *subscriber, count).await {
                let body = match &delivery {
                    Delivery::Event(event) => event.payload.to_vec(),
                    Delivery::Undecodable(message) => message.body.to_vec(),
                };
                arrived.insert(body, delivery);
            }
            acknowledge(&mut *subscriber).await;
        }
        arrived
    };
    timeout(HANG_GUARD, receiving).await.expect("every message arrives")
}

/// Messages that share an event ID are all returned. Only the consumer's inbox can tell which are duplicates.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn different_messages_with_one_event_id_all_arrive(subscription: &dyn Subscription) {
    let sent = [("1", "placed", "a"), ("2", "placed", "b"), ("1", "paid", "c"), ("1", "placed", "d")];
    for (aggregate_id, event_type, body) in sent {
        subscription.publish_with_headers(&plain_headers(aggregate_id, event_type), body).await;
    }

    let arrived = receive_by_body(subscription, sent.len()).await;
    let mut ids = HashSet::new();
    for (aggregate_id, event_type, body) in sent {
        let delivery = &arrived[body.as_bytes()];
        let Delivery::Event(event) = delivery else { panic!("{delivery:?}") };
        assert_eq!((&*event.aggregate_id, &*event.event_type), (aggregate_id, event_type));
        ids.insert(event.event_id);
    }
    assert_eq!(ids.len(), 1, "the event ID is unchanged");
}

/// Every value of awkward, large, repeated and binary headers arrives, in an event and in another producer's message.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn every_header_arrives_whole(subscription: &dyn Subscription) {
    let large = "x".repeat(20_000);
    let mut expected = vec![("Origin-nats-cluster", "zoë, \"a b\"; c=d"), ("app.large_one", large.as_str())];
    let mut headers: Vec<(&str, &[u8])> = expected.iter().map(|&(name, value)| (name, value.as_bytes())).collect();
    if subscription.has_repeated_headers() {
        headers.extend(["a", "b", "b", "c"].map(|value| ("tag", value.as_bytes())));
        expected.extend([("tag-1", "a"), ("tag-2", "b"), ("tag-3", "b"), ("tag", "c")]);
    }
    if subscription.has_binary_headers() {
        headers.push(("digest", b"\xff\0"));
        expected.push(("digest", "0xff00"));
    }

    subscription.publish_with_headers(&headers, "foreign").await;
    headers.extend(plain_headers("1", "placed"));
    subscription.publish_with_headers(&headers, "event").await;

    for (body, delivery) in receive_by_body(subscription, 2).await {
        assert_eq!(matches!(delivery, Delivery::Event(_)), body == b"event", "{delivery:?}");
        let arrived = match delivery {
            Delivery::Event(event) => event.headers,
            Delivery::Undecodable(message) => message.all_headers(),
        };
        for &(name, value) in &expected {
            assert!(arrived.get(name).is_some_and(|found| found == value), "{name} among {:?}", arrived.keys());
        }
    }
}

/// Odd messages are returned as undecodable, and the events before and after them arrive in order.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn no_message_stops_the_subscriber(subscription: &dyn Subscription) {
    judged(async |ledger| {
        let mut events = publish(subscription, ledger, 2).await.len();
        let odd = subscription.publish_odd().await;
        events += publish(subscription, ledger, 2).await.len();
        let (mut subscriber, mut stored, mut undecodable) = (subscription.subscriber(), HashSet::new(), HashSet::new());
        let mut is_all_acknowledged = true;
        while stored.len() < events || undecodable.len() < odd {
            for delivery in next_batch(&mut *subscriber, 5).await {
                match delivery {
                    Delivery::Event(event) => {
                        stored.insert(event.event_id);
                        ledger.lock().expect("no check has panicked").stored.push(event.event_id);
                    }
                    Delivery::Undecodable(message) => {
                        assert_eq!(message.body, "odd", "{message:?}");
                        undecodable.insert(message.origin.position);
                    }
                }
            }
            is_all_acknowledged &= acknowledge(&mut *subscriber).await;
        }
        if !is_all_acknowledged {
            return;
        }

        // `consume` fails if an odd message returns.
        events += publish(subscription, ledger, 1).await.len();
        subscriber.close().await;
        consume(&mut *subscription.subscriber(), ledger, events).await;
    })
    .await;
}

/// A subscriber is dropped while it holds a batch. Its successor gets those events before any later ones.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn successor_of_a_crashed_subscriber_leaves_no_gap(subscription: &dyn Subscription) {
    judged(async |ledger| {
        let mut crashing = subscription.subscriber();
        let mut events = publish(subscription, ledger, 8).await.len();
        consume(&mut *crashing, ledger, 1).await;
        next_batch(&mut *crashing, 5).await;
        drop(crashing);
        events += publish(subscription, ledger, 4).await.len();
        consume(&mut *subscription.subscriber(), ledger, events).await;
    })
    .await;
}

/// Two subscribers consume at once, while events are published.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn concurrent_subscribers_keep_each_aggregates_order(subscription: &dyn Subscription) {
    judged(async |ledger| {
        let (mut one, mut other) = (subscription.subscriber(), subscription.subscriber());
        let events = publish(subscription, ledger, 20).await.len();
        let consuming = async {
            tokio::select! {
                () = consume(&mut *one, ledger, 2 * events) => {}
                () = consume(&mut *other, ledger, 2 * events) => {}
            }
        };
        tokio::join!(publish(subscription, ledger, 20), consuming);
    })
    .await;
}

/// Receives and acknowledges batches until there are at least `count` messages, none of which may be an event.
///
/// # Panics
/// If the messages do not arrive in time, or one is decoded.
pub async fn receive_raw(subscriber: &mut dyn Subscriber, count: usize) -> Vec<Undecodable> {
    let receiving = async {
        let mut messages = Vec::new();
        let mut may_return = HashSet::new();
        while messages.len() < count {
            let batch = next_batch(subscriber, 500).await;
            let is_acknowledged = acknowledge(subscriber).await;
            for delivery in batch {
                let Delivery::Undecodable(message) = delivery else { panic!("{delivery:?}") };
                if may_return.contains(&message.origin.position) {
                    continue;
                }
                if !is_acknowledged {
                    may_return.insert(message.origin.position.clone());
                }
                messages.push(message);
            }
        }
        messages
    };
    timeout(HANG_GUARD, receiving).await.expect("the messages arrive in time")
}

/// Another producer's messages name their origin, which distinguishes equal ones, and unpacking keeps their bodies.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn equal_foreign_messages_have_different_origins(subscription: &dyn Subscription) {
    subscription.publish_raw("{}").await;
    subscription.publish_raw("{}").await;
    let mut subscriber = subscription.subscriber();
    let unpack = subscriber.decoding().expect("the subscriber describes its decoding").unpack;
    let messages = receive_raw(&mut *subscriber, 2).await;
    assert_ne!(messages[0].origin.position, messages[1].origin.position);
    for message in messages {
        assert!(message.origin.topic.is_some(), "{:?}", message.origin);
        assert_eq!(unpack(message.headers, message.body).expect("the message is plain").1, "{}");
    }
}

/// A backlog of large messages arrives completely, in batches that end at [`MAX_RECEIVE_BYTES`].
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn batches_are_bounded_by_bytes(subscription: &dyn Subscription) {
    const SIZE: usize = 250 * 1024;
    let (limit, padding) = (MAX_RECEIVE_BYTES.div_ceil(SIZE), "x".repeat(SIZE));
    let total = limit + 3;
    for number in 0..total {
        subscription.publish_raw(&format!("{number:02}{padding}")).await;
    }
    let (mut subscriber, mut numbers) = (subscription.subscriber(), HashSet::new());
    while numbers.len() < total {
        let batch = receive_raw(&mut *subscriber, 1).await;
        assert!(batch.len() <= limit, "{} messages in one batch", batch.len());
        numbers.extend(batch.iter().map(|message| message.body[..2].to_vec()));
    }
}

/// What a consumer would know about a subscription's positions.
#[derive(Debug, Default)]
struct Stored {
    positions: BTreeMap<String, Position>,
    /// The partitions in which unread messages were deleted.
    gaps: HashSet<String>,
    /// Whether each span must start within the stored positions.
    is_strict: bool,
}

impl Stored {
    fn add(&mut self, coverage: Coverage) {
        for deletion in coverage.deletions {
            if deletion.first_lost(self.positions.get(&deletion.partition).copied()).is_some() {
                self.gaps.insert(deletion.partition);
            }
        }
        for span in coverage.spans {
            let stored = self.positions.entry(span.partition.clone()).or_insert(span.from);
            assert!(!self.is_strict || span.from <= *stored, "{span:?} does not continue from {stored}");
            *stored = span.until.max(*stored);
        }
    }

    /// Receives and acknowledges until `count` distinct events have arrived, and returns them in order.
    async fn consume(&mut self, subscriber: &mut dyn Subscriber, count: usize) -> Vec<EventId> {
        let mut events = Vec::new();
        while events.len() < count {
            for delivery in self.step(subscriber).await {
                let Delivery::Event(event) = delivery else { panic!("{delivery:?}") };
                if !events.contains(&event.event_id) {
                    events.push(event.event_id);
                }
            }
        }
        events
    }

    /// Returns the next batch, or nothing if it must be received again.
    async fn step(&mut self, subscriber: &mut dyn Subscriber) -> Vec<Delivery> {
        let batch = match subscriber.receive(3).await {
            Ok(batch) => batch,
            Err(error) => {
                println!("receive: {error}");
                sleep(RETRY_PAUSE).await;
                return Vec::new();
            }
        };
        self.add(subscriber.coverage());
        if acknowledge(subscriber).await { batch } else { Vec::new() }
    }

    /// Waits until the lag is unknown or `expected`. The broker may count with a delay.
    async fn expect_lag(&mut self, subscriber: &mut dyn Subscriber, expected: u64) -> Progress {
        loop {
            let progress = progress(subscriber).await;
            self.add(progress.coverage.clone());
            if progress.lag.is_none_or(|lag| lag == expected) {
                return progress;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// The lag counts unacknowledged messages. A subscriber that can rewind reports consecutive spans, returns acknowledged
/// messages again in order, and reports a deletion only if it affects unread messages.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn progress_and_rewind_agree_with_the_messages(subscription: &dyn Subscription) {
    judged(async |ledger| {
        let store = |events: Vec<EventId>| ledger.lock().expect("no check has panicked").stored.extend(events);
        let (mut subscriber, mut stored) = (subscription.subscriber(), Stored::default());
        let count = publish(subscription, ledger, 1).await.len();
        store(stored.consume(&mut *subscriber, count).await);
        stored.step(&mut *subscriber).await;
        let can_rewind = stored.expect_lag(&mut *subscriber, 0).await.can_rewind;
        let backup = stored.positions.clone();
        subscriber.close().await;

        let count = publish(subscription, ledger, 3).await.len();
        subscriber = subscription.subscriber();
        stored.expect_lag(&mut *subscriber, count as u64).await;
        let lost = stored.consume(&mut *subscriber, count).await;
        if !can_rewind {
            return store(lost);
        }

        // The caller loses those events, and notices that with the next batch.
        let later = publish(subscription, ledger, 1).await.len();
        next_batch(&mut *subscriber, 3).await;
        let positions: Vec<_> = backup.clone().into_iter().collect();
        while let Err(error) = subscriber.rewind(&positions).await {
            println!("rewind: {error}");
            sleep(RETRY_PAUSE).await;
            next_batch(&mut *subscriber, 3).await;
        }
        stored = Stored { positions: backup, is_strict: true, ..stored };
        store(stored.consume(&mut *subscriber, count + later).await);
        stored.expect_lag(&mut *subscriber, 0).await;
        stored.is_strict = false;

        if subscription.delete_all().await {
            let count = publish(subscription, ledger, 1).await.len();
            store(stored.consume(&mut *subscriber, count).await);
            stored.expect_lag(&mut *subscriber, 0).await;
            assert_eq!(stored.gaps, HashSet::new(), "only acknowledged messages were deleted");
            // The deletion happens between two batches, and no survey sees it first.
            for _ in 0..3 {
                subscription.publish_raw("unread").await;
            }
            subscription.delete_all().await;
            let count = publish(subscription, ledger, 1).await.len();
            store(stored.consume(&mut *subscriber, count).await);
            assert_eq!(stored.gaps.len(), 1, "{stored:?}");
        }
    })
    .await;
}

/// A subscriber that was not receiving when its stream, topic or queue was recreated reads the new one from its beginning.
///
/// # Panics
/// If the subscriber breaks the contract.
pub async fn recreated_destination_is_read_from_its_beginning(subscription: &dyn Subscription) {
    let mut subscriber = subscription.subscriber();
    subscription.publish_raw("old").await;
    receive_raw(&mut *subscriber, 1).await;
    let before = timeout(HANG_GUARD, progress(&mut *subscriber)).await.expect("the broker is healthy").logs;
    if !subscription.recreate().await {
        return;
    }
    for body in ["first", "second"] {
        subscription.publish_raw(body).await;
    }
    let resume = async {
        loop {
            if let Ok(progress) = subscriber.progress().await {
                let is_old = |identity| before.iter().any(|log| log.identity.as_ref() == Some(identity));
                assert!(!progress.logs.iter().filter_map(|log| log.identity.as_ref()).any(is_old), "{progress:?}");
            }
            match subscriber.receive(1).await.map(|mut batch| batch.pop()) {
                Ok(Some(delivery)) => return delivery,
                _ => sleep(RETRY_PAUSE).await,
            }
        }
    };
    let delivery = timeout(HANG_GUARD, resume).await.expect("receiving resumes");
    assert!(matches!(delivery, Delivery::Undecodable(message) if message.body == "first"));
}
